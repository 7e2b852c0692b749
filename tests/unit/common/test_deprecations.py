"""Old names of modules, functions, classes and methods still work, with a DeprecationWarning."""

import json
import pickle
import subprocess
import sys
import warnings
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

import lmray
from lmray.cli.evaluate import evaluate
from lmray.common.deprecations import read_table
from lmray.common.heartbeat import Heartbeat
from lmray.config import Document
from lmray.context import Result
from lmray.evaluate.command import EvaluateCommand
from lmray.job import decode_job
from lmray.launcher.tracker import reporting_to
from lmray.scheduling.queue import ResourceRequest, parse_request

TABLE = read_table()


def is_importable(module):
    return "flower" not in module or find_spec("flwr") is not None


def test_every_old_name_resolves_to_its_new_one():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        for old, new in TABLE["modules"].items():
            assert import_module(old) and find_spec(new) and new not in TABLE["modules"], old
            path = Path(lmray.__file__).parents[1].joinpath(*old.split("."))
            assert not path.with_suffix(".py").exists() and not (path / "__init__.py").exists(), f"{old} is hidden"
        for module in filter(is_importable, TABLE["names"]):
            for old, target in TABLE["names"][module].items():
                home, _, new = target.partition(":")
                assert getattr(import_module(module), old) is vars(import_module(home))[new], f"{module}.{old}"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("old", "new"), TABLE["packages"].items())
def test_a_moved_package_is_the_same_module(old, new):
    module = import_module(new)

    assert import_module(old) is module
    assert module.__spec__.name == new
    with pytest.raises(ModuleNotFoundError, match=f"{old}.nothing"):
        import_module(f"{old}.nothing")


def test_a_script_uses_the_old_paths_of_moved_packages(tmp_path):
    lines = [
        "import lmray.storage.files",
        "from lmray.store.storage import files",
        "assert lmray.storage.files is files",
        "from lmray.artifacts import files as older",
        "assert older.write_atomic is files.write_atomic",
        "assert lmray.units.__name__ == 'lmray.common.units'",
        "from lmray.components import METHODS",
        "assert METHODS.group == 'lmray.methods'",
        "import pickle",
        r"assert pickle.loads(b'clmray.methods.sft\nSft\n.') is METHODS.load('sft')",
    ]
    script = tmp_path / "old.py"
    script.write_text("\n".join(lines))

    done = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert f"{script}:1: DeprecationWarning: lmray.storage was renamed to lmray.store.storage" in done.stderr


def test_every_old_member_has_a_successor():
    for module in filter(is_importable, TABLE["members"]):
        for name, members in TABLE["members"][module].items():
            cls = vars(import_module(module))[name]
            stored = {word for base in cls.__mro__ for value in vars(base).values() for word in _list_names(value)}
            declared = {word for base in cls.__mro__ for word in (*vars(base), *vars(base).get("__annotations__", ()))}
            assert set(members.values()) <= stored | declared, f"{module}.{name}"


def _list_names(value):
    return value.__code__.co_names if type(value).__name__ == "function" else ()


def test_a_script_is_warned_at_its_own_line(tmp_path):
    script = tmp_path / "old.py"
    script.write_text("from lmray.pulse import Pulse\nprint(Pulse().beats)\nfrom lmray.errors import NoRoomError\n")
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, check=True)
    assert done.stdout == "0\n"
    assert f"{script}:1: DeprecationWarning: lmray.pulse was renamed to lmray.common.heartbeat" in done.stderr
    assert f"{script}:2: DeprecationWarning: Heartbeat.beats was renamed to num_beats" in done.stderr
    assert f"{script}:3: DeprecationWarning: lmray.errors.NoRoomError was renamed to" in done.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "options"), [("preview", {}), ("sheet", {"reading": {}, "roles": {"prompt": "prompt"}})]
)
def test_a_moved_module_runs_as_a_program(program, options, tmp_path):
    """A gateway of an earlier release that still runs starts these by their old names."""
    path = tmp_path / "rows.csv"
    path.write_text("prompt,completion\nHello,Hi\n")
    arguments = json.dumps([str(path), path.name, options])

    def run(package):
        command = [sys.executable, "-m", f"{package}.{program}"]
        return json.loads(subprocess.check_output(command, input=arguments, text=True))

    result = run("lmray.serve.http.console")
    assert "error" not in result
    assert result == run("lmray.teams.console")


def test_an_override_under_an_old_name_takes_effect():
    with pytest.warns(DeprecationWarning, match="is_suspended"):

        class Suspended(Heartbeat):
            waits = True

    assert Suspended().is_suspended is True


def test_a_pickle_with_an_old_class_name_loads():
    with pytest.warns(DeprecationWarning):
        assert pickle.loads(b"clmray.pulse\nPulse\n.") is Heartbeat


def test_a_resource_request_takes_its_old_keyword():
    request = ResourceRequest(workers=1, max_workers=4)

    with pytest.warns(DeprecationWarning, match="max_workers"):
        assert ResourceRequest(workers=1, most=4) == request
    with pytest.warns(DeprecationWarning, match="max_workers"):
        assert replace(request, most=2).max_workers == 2
    with pytest.warns(DeprecationWarning, match="max_workers"):
        assert request.most == 4


def test_a_resource_request_keeps_its_stored_keys():
    request = ResourceRequest(workers=1, max_workers=4, cpus=2)
    stored = {"lmray.workers": "1", "lmray.most": "4", "lmray.cpus": "2", "lmray.gpus": "0", "lmray.parts": "0"}

    assert request.to_metadata().items() >= stored.items()
    assert parse_request(stored) == request


@pytest.mark.parametrize("keyword", ["reload_job", "again"])
def test_run_takes_the_job_reloader_under_both_names(keyword, monkeypatch):
    received = []

    def launch(job, *, reload_job):
        received.append(reload_job())
        return Result("stopped", run="")

    monkeypatch.setattr(import_module("lmray.api.runner.run"), "load_launcher", lambda job: launch)
    tree = {"kind": "serve", "name": "endpoint", "model": {"source": "owner/model"}, "engine": "native"}
    job = decode_job(Document("serve.yaml", tree))

    with reporting_to(lambda event: None):
        lmray.run(job, **{keyword: lambda: "reloaded"})

    assert received == ["reloaded"]


def test_unknown_names_still_fail():
    with pytest.raises(ModuleNotFoundError):
        import_module("lmray.nothing")
    with pytest.raises(AttributeError, match="nothing"):
        _ = import_module("lmray.common.units").nothing


@pytest.mark.parametrize(
    "statement",
    [
        "from lmray.serve.teams.service import Teams",
        "from lmray.serve.fine_tuning.plan import FineTuningPlan",
        "from lmray.serve.http.batches import lines, record",
        "from lmray.serve.http.console.guard import LoopbackGuard, find_foreign_header",
        "from lmray.serve.http.build import ModelReplicas, build_endpoint_app",
        "from lmray.api_jobs.limits import limit_resources",
    ],
)
def test_the_team_service_is_found_at_its_old_paths(statement):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        exec(statement, {})


@pytest.mark.parametrize(("values", "stratify"), [((5, 64), False), ((True, 5, 64), True)], ids=["0.3.0", "0.4.0"])
def test_evaluate_takes_the_positional_arguments_of_both_releases(values, stratify, monkeypatch):
    commands = []

    def keep_command(function, arguments, *rest, **named):
        commands.append(EvaluateCommand(*arguments[0]))

    monkeypatch.setattr("lmray.cli.run.run_supervised", keep_command)
    evaluate(["base"], "loss", ["rows.jsonl"], None, None, 0.5, None, False, *values)
    (command,) = commands
    assert (command.max_examples, command.max_new_tokens, command.stratify) == (5, 64, stratify)
