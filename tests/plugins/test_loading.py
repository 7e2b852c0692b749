"""How a job finds a plug-in, and what it says of a wrong one."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from importlib.metadata import version

import pytest

import lmray
import lmray.plugins
from lmray.component_types import PLUGIN_TYPES
from lmray.config import dump, dump_for_run_key
from lmray.errors import ConfigError
from tests.architecture.source import ROOT
from tests.plugins.fixtures import forget_plugins, write_distribution

REWARD = "from lmray.plugins import Reward\n{}\nclass Mine(Reward):\n    {}\n"


def test_every_public_name_exists():
    assert all(getattr(lmray.plugins, name).__name__ == name for name in lmray.plugins.__all__)
    assert all(kind.is_base_of(getattr(lmray.plugins, kind.base.rpartition(".")[2])) for kind in PLUGIN_TYPES.values())
    assert not hasattr(lmray.plugins, "Nothing")


def test_a_class_has_one_name_however_it_is_reached(load, site):
    job = load("method={name: 'acme.training:Scaled', factor: 2}")
    assert job == load("method={name: scaled, factor: 2}") and job.method.name == "scaled"
    dumped = dump(job)
    forget_plugins(site)
    built = __import__("acme.training").training.Scaled(factor=2)
    assert dump(load().changed({"method": built})) == dumped
    assert load("method=focal:Focal").method.name == "focal:Focal"


def test_a_plain_subclass_from_python_has_the_name_of_its_module(load, workdir):
    source = "from lmray.components.methods.sft import Sft\nfrom lmray.components.tasks.base import Task\n"
    (workdir / "mine.py").write_text(f"{source}class Loss(Sft): ...\nclass Polite(Task): ...\n", encoding="utf-8")
    (workdir / "sharper.py").write_text("import focal\nclass Sharper(focal.Focal): ...\n", encoding="utf-8")
    sys.path.append(str(workdir))
    mine, plain = __import__("mine"), load()
    job = type(plain)(**dict(plain) | {"method": mine.Loss(), "evaluate": {"tasks": [mine.Polite()]}})
    key, expected = dump_for_run_key(job), dump_for_run_key(plain)
    assert key["method"] == expected["method"] | {"name": "mine"} and key["evaluate"]["tasks"] == [{"name": "mine"}]
    assert not job.list_plugins() and pickle.loads(pickle.dumps(job)) == job
    assert "plugin_digest" in dump(__import__("sharper").Sharper()), "its base class imports lmray.plugins"
    assert "plugin_digest" in dump(load("method=mine:Loss").method), "a job names it"


def test_a_module_is_found_beside_the_job_file(load, workdir, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    job = lmray.load(workdir / "job.yaml", "method=focal:Focal")
    assert job.changed({"method.gamma": 3}).method.gamma == 3 and job.list_plugins()[0].is_local


def test_fields_are_validated(load, site):
    with pytest.raises(ConfigError) as caught:
        load("method={name: scaled, factor: 0}", "callbacks=[{name: 'stop:StopAtLoss', targe: 1}]")
    factor, target = caught.value.problems
    assert "method.factor" in factor.where and factor.allowed == "greater than 0"
    assert "callbacks.0.targe" in target.where and target.hint == "did you mean `target`?"


def test_wrong_plugins_are_named_with_the_reason(load, site, workdir):
    modules = {
        "exits": "import sys\nsys.exit(2)\n",
        "needs": "\nimport not_installed_anywhere\n",
        "syntax": "def (",
        "reserved": REWARD.format("", "source: str = ''"),
        "made": "from lmray.plugins import Reward\nMine = type('Other', (Reward,), {'__module__': __name__})\n",
        "json": REWARD.format("", "pass"),
        "unlisted": "from lmray.plugins import Task\nclass Mine(Task):\n    needs = 'answers'\n",
        "twice": "from lmray.plugins import Task\nclass Mine(Task):\n    metrics = ('perplexity',)\n",
    }
    for name, code in modules.items():
        (workdir / f"{name}.py").write_text(code, encoding="utf-8")
    # Once imported, importlib_metadata 8 makes every listing of entry points fail on a malformed one.
    is_strict = "importlib_metadata" in sys.modules and version("importlib_metadata").startswith("8.")
    odd = "rival.qa" if is_strict else "rival/qa.py"
    write_distribution(site, "rival", {"lmray.mappings": {"qa": "rival:Qa", "odd": odd}})
    reward = "method={{name: grpo, rewards: ['{}']}}".format
    cases = {
        "method=broken": (
            "`broken` failed to import",
            "broken.py:3: RuntimeError: needs a {license}",
            "import acme.br",
        ),
        "method=scalde": ("unknown method `scalde`", "simpo, broken, scaled", "did you mean `scaled`"),
        "method=exits:Mine": ("exits.py:2: SystemExit",),
        "method=needs:Mine": ("needs.py:2", "not_installed_anywhere"),
        "method=syntax:Mine": ("SyntaxError", "syntax.py, line 1"),
        "method=absent:Mine": ("No module named 'absent'", f"put `absent.py` into {workdir}"),
        "method=focal:Focl": ("focal.py has no `Focl`", "did you mean `Focal`"),
        "method=os:getcwd": ("not a subclass of `lmray.plugins.Method`",),
        "method=lmray.plugins:Method": ("does not implement `objective`",),
        "method=brevity:Brevity": ("not a subclass of `lmray.plugins.Method`", "its type is: reward"),
        "method=focal.py:Focal": ("focal.py:Focal", "without `.py`"),
        "adapter=focal:Focal": ("unknown adapter",),
        reward("misplaced"): ("not a subclass of `lmray.plugins.Reward`", "data mapping"),
        reward("reserved:Mine"): ("has the field `source`",),
        reward("made:Mine"): ("cannot be imported by workers",),
        reward("json:Mine"): ("`import json` finds another module", "rename"),
        "evaluate.tasks=[unlisted:Mine]": ("does not list its scores",),
        "evaluate.tasks=[loss, twice:Mine]": ("another task report `perplexity`",),
        "data.train.0.mapping=qa": ("`acme-plugins` and the package `rival`", "`acme.text:Qa` or `rival:Qa`"),
        "data.train.0.mapping=odd": ("`odd` failed to import",),
        "method={name: scaled, plugin_digest: old}": ("not old", "remove `plugin_digest`"),
    }
    odd = {}
    for override, facts in cases.items():
        with pytest.raises(ConfigError) as caught:
            load(override)
        if not all(fact in str(caught.value) for fact in (override.partition("=")[0], *facts)):
            odd[override] = str(caught.value)
    assert odd == {}
    assert load("data.train.0.mapping=acme.text:Qa").data.train[0].mapping.name == "acme.text:Qa"
    with pytest.raises(ConfigError, match="expected a callback"):
        load().changed({"callbacks": [load().method]})


def test_a_built_in_name_stays_built_in_and_other_jobs_import_no_plugin(load, site, capsys):
    job = load()
    assert type(job.method).__module__ == "lmray.components.methods.sft" and "acme" not in sys.modules
    assert dump(job.method) == {"name": "sft", "kl_to_base": 0.0}
    warning = capsys.readouterr().err
    assert warning.count("`acme-plugins` takes the name of the built-in method `sft`") == 1
    assert "`name: acme.training:OtherSft`" in warning
    assert load("method=acme.training:OtherSft").method.name == "acme.training:OtherSft"


def test_the_digest_covers_what_a_module_imports_from_the_working_directory(load, workdir):
    files = {
        "lab/mine.py": REWARD.format("import yaml\nfrom . import near", "def score(self, one):\n        import late"),
        "lab/near.py": "from tools.words import LIMIT\n",
        "lab/unrelated.py": "",
        "tools/__init__.py": "",
        "tools/words.py": "LIMIT = 1\n",
        "tools/more.py": "",
        "tools/notes.txt": "",
        "late.py": "",
        "yaml/data.py": "",
    }
    for name, code in files.items():
        (workdir / name).parent.mkdir(exist_ok=True)
        (workdir / name).write_text(code, encoding="utf-8")

    def hash_after_edit(name: str) -> str:
        (workdir / name).write_text(files[name] + "\n", encoding="utf-8")
        forget_plugins(workdir)
        (plugin,) = load("method={name: grpo, rewards: ['lab.mine:Mine']}").list_plugins()
        (workdir / name).write_text(files[name], encoding="utf-8")
        return plugin.digest

    digests = {name: hash_after_edit(name) for name in files}
    unchanged = {name for name, digest in digests.items() if digest == digests["lab/unrelated.py"]}
    assert unchanged == {"lab/unrelated.py", "tools/notes.txt", "yaml/data.py"}


def test_another_process_unpickles_plugins_from_anywhere_and_a_mapping_needs_no_torch(load, site, tmp_path):
    job = load("data.train.0.mapping=qa", "callbacks=[stop:StopAtLoss]")
    code = "import pickle, sys; data, callbacks = pickle.load(sys.stdin.buffer)\n"
    code += "print(data.train[0].mapping.name, callbacks[0].name, 'torch' in sys.modules)"
    options = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(ROOT)}, "capture_output": True}
    done = subprocess.run([sys.executable, "-c", code], input=pickle.dumps((job.data, job.callbacks)), **options)
    assert done.stdout.split() == [b"qa", b"stop:StopAtLoss", b"False"], done.stderr


def test_a_worker_refuses_other_source(load, workdir):
    pickled, path = pickle.dumps(load("method=focal:Focal")), workdir / "focal.py"
    source = path.read_text(encoding="utf-8")
    path.write_text(source.replace("2.0", "3.0"), encoding="utf-8")
    forget_plugins(workdir)
    with pytest.raises(ConfigError, match=r"`focal:Focal`: its source .* is not the one that the job was loaded with"):
        pickle.loads(pickled)
    load("method=focal:Focal")
    path.write_text(source, encoding="utf-8")
    with pytest.raises(ConfigError, match="has changed since this process imported it"):
        pickle.loads(pickled)
    path.unlink()
    forget_plugins(workdir)
    with pytest.raises(ConfigError, match="No module named 'focal'"):
        pickle.loads(pickled)
