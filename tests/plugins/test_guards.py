"""What is not the user's own job imports no plug-in."""

from __future__ import annotations

import sys

import pytest
import yaml

from lmray.config import Document, dump
from lmray.config.plugins import allow_plugins
from lmray.errors import ConfigError
from lmray.federate.flower.policy import read_policy
from lmray.job import SweepJob, decode_job
from lmray.sweep.jobs import check_sweep
from tests.plugins.fixtures import forget_plugins

NAMED = [
    {"method": "focal:Focal"},
    {"method": "scaled"},
    {"method": {"name": "grpo", "rewards": ["brevity:Brevity"]}},
    {"callbacks": [{"name": "stop:StopAtLoss", "unknown": 1}]},
    {"evaluate": {"tasks": ["same_length"]}},
    {"report_to": ["lines"]},
]
MODULES = {"acme", "focal", "brevity", "stop"}


def test_decoding_imports_nothing(load, site, workdir):
    sys.path.append(str(workdir))
    job = dump(load())
    sweep = {"kind": "sweep", "name": "s", "job": job, "objectives": {"eval.loss": "min"}}
    trees = [job | change for change in NAMED]
    trees += [{"kind": "pipeline", "name": "p", "steps": {"one": {"job": tree}}} for tree in trees]
    for tree in (*trees, sweep | {"space": {"method.name": {"choice": ["sft", "focal:Focal"]}}}):
        with pytest.raises(ConfigError, match="is a plug-in, which is not allowed here"):
            decode_job(Document("stored", tree))
    assert not MODULES & sys.modules.keys()
    loaded = load("method=scaled")
    assert decode_job(Document("stored", dump(loaded))) == loaded


def test_a_template_keeps_its_plugins_and_gains_none(load, site):
    template = load("method=focal:Focal")
    load("report_to=[lines]")  # loaded, but not the template's
    with allow_plugins(plugin.name for plugin in template.list_plugins()):
        assert template.changed({"method.gamma": 3}).method.gamma == 3
        for change in NAMED[1:]:
            with pytest.raises(ConfigError, match="not allowed here"):
                template.changed(change)
    with allow_plugins([]), pytest.raises(ConfigError, match="not allowed here"):
        load("callbacks=[stop:StopAtLoss]")
    assert not {"acme.training", "brevity", "stop"} & sys.modules.keys()


def test_a_site_imports_only_what_its_policy_lists(load, site, workdir, tiny_data):
    federation = {"kind": "federate", "name": "f", "sites": [{"name": "north"}], "job": dump(load("method=scaled"))}
    forget_plugins(site)

    def read(*plugins: str, mapping: str = "columns"):
        own = {"name": "north", "data": [{"source": str(tiny_data), "mapping": mapping}]}
        fields = {
            "site": own,
            "superlink": {"address": "127.0.0.1:9092"},
            "agrees": {"models": [federation["job"]["model"]["source"]], "plugins": plugins},
        }
        (workdir / "north.yaml").write_text(yaml.safe_dump(fields), encoding="utf-8")
        return read_policy("north.yaml")

    with pytest.raises(ConfigError, match=r"site `north`: job.method: `scaled` is a plug-in, which is not allowed"):
        read("mean").decode_job(federation)
    assert "acme" not in sys.modules
    assert read("scaled", mapping="qa").decode_job(federation).job.method.name == "scaled"
    federation["job"]["method"]["plugin_digest"] = "sha256:0"
    with pytest.raises(ConfigError, match="not sha256:0"):
        read("scaled").decode_job(federation)


def test_a_stored_sweep_imports_nothing_and_resumes_only_with_the_same_source(load, site, workdir):
    def make_sweep(*overrides: str, methods=()) -> SweepJob:
        space = {"method.name": {"choice": methods}} if methods else {"adapter.r": {"choice": [2, 4]}}
        fields = {"name": "s", "job": load(*overrides), "space": space, "objectives": {"eval.loss": "min"}}
        return SweepJob.model_validate(fields)

    def store(sweep: SweepJob) -> None:
        (folder / "job.yaml").write_text(yaml.safe_dump(dump(sweep)), encoding="utf-8")
        forget_plugins(workdir.parent)

    (folder := workdir / "run").mkdir()
    store(make_sweep("method=focal:Focal", "report_to=[lines]"))
    with pytest.raises(ConfigError, match="was started with the plug-in `focal:Focal`"):
        check_sweep(make_sweep(), folder)
    assert not MODULES & sys.modules.keys()
    check_sweep(make_sweep("method=focal:Focal"), folder)
    assert "acme" not in sys.modules
    forget_plugins(workdir)
    with open(workdir / "focal.py", "a", encoding="utf-8") as file:
        file.write("# edited\n")
    with pytest.raises(ConfigError, match=r"(?s)whose source has changed.*--restart"):
        check_sweep(make_sweep("method=focal:Focal"), folder)
    store(make_sweep(methods=["sft", "focal:Focal"]))
    with pytest.raises(ConfigError, match=r"(?s)`focal:Focal` is a plug-in.*--restart"):
        check_sweep(make_sweep(), folder)
