"""Jobs with plug-ins: the examples of the docs, every type's contract, run keys, caches and reports."""

from __future__ import annotations

import re
import runpy
import shutil
import sys

import pytest
import yaml
from typer.testing import CliRunner

from lmray.cli.app import app
from lmray.component_types import PLUGIN_TYPES
from lmray.config import Component, dump
from lmray.data.examples import read_examples
from lmray.errors import ConfigError
from lmray.job import FederateJob, PipelineJob, SweepJob
from lmray.store.metrics.names import get_metric
from lmray.store.storage.store import run_folder
from lmray.testing import contracts
from lmray.testing.jobs import curve, run_here
from tests.plugins.fixtures import PAGE, forget_plugins, write_page_modules

pytestmark = pytest.mark.integration


def make(family: str, name: str):
    return Component(PLUGIN_TYPES[family]).decode(name)


def edit(path, old: str, new: str) -> None:
    text = path.read_text(encoding="utf-8")
    assert old in text
    path.write_text(text.replace(old, new), encoding="utf-8")
    forget_plugins(path.parent)


def test_the_examples_of_the_docs_train(load, workdir, tmp_path):
    text = PAGE.read_text(encoding="utf-8")
    assert all(len(code.splitlines()) < 30 for code in write_page_modules(text, workdir).values())
    loss, reward, callback = map(yaml.safe_load, re.findall(r"(?ms)^```yaml\n(.*?)^```", text))
    plain, focal = load("name=plain"), load("name=focal").changed(loss | callback)
    rollouts = {"method.num_prompts": 2, "method.num_generations": 2, "method.max_completion_length": 24}
    online = load("name=online", "train.max_steps=1", "data.eval=null").changed(reward | rollouts)
    for job in (plain, focal, online):
        assert run_here(job, tmp_path / "scratch").status == "succeeded"
    assert 0.9 * curve(plain)[0] < curve(focal)[0] < curve(plain)[0] and curve(focal)[-1] < curve(focal)[0]
    assert curve(focal, "train.average_loss")[1] == pytest.approx(0.9 * curve(focal)[0] + 0.1 * curve(focal)[1])
    assert curve(online, "train.reward") == [pytest.approx(0.2)], "short, and wrong"
    runpy.run_path("test_focal.py")["test_contract"]()
    contracts.check_reward(online.method.rewards[1])
    contracts.check_callback(focal.callbacks[0])
    stopped = focal.changed({"name": "stopped", "callbacks.0.target": 100.0})
    assert run_here(stopped, tmp_path / "scratch").metrics["train.steps"] == 1


def test_a_plugin_of_every_type_meets_its_contract(site, tmp_path):
    contracts.check_method(make("methods", "scaled"))
    contracts.check_reward(make("rewards", "short"))
    contracts.check_task(make("tasks", "same_length"))
    contracts.check_mapping(make("mappings", "qa"), {"prompt": "2+2?", "completion": "4"})
    contracts.check_filter(make("filters", "digits"), "call 555 now")
    contracts.check_recipe(make("recipes", "again"))
    contracts.check_tracker(make("trackers", "lines"), tmp_path)
    contracts.check_aggregator(make("aggregators", "mean"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "name", "old", "new", "arguments", "message"),
    [
        ("methods", "scaled", ".sum()", ".mean()", (), "not a sum"),
        ("callbacks", "counter", 'state_dict["steps"]', "0", (), "'acme.steps': 1.* when resumed"),
        ("aggregators", "mean", "sum(factors) / len(parts)", "factors[0]", (), "order of the sites"),
        ("rewards", "short", "1 / (1 + len(completion.text))", "float('nan')", (), "not finite"),
        ("tasks", "same_length", '{"same_length":', '{"other":', (), "`other` is not in its `metrics`"),
        ("mappings", "qa", '.get("prompt")', '["prompt"]', ({"prompt": "a", "completion": "b"},), "KeyError"),
        ("filters", "digits", r'"\d"', r'"\d+"', ("call 555",), "the pieces"),
        ("recipes", "again", "list_parents(seed), seed", "(), seed", (), "no `parents`"),
    ],
)
def test_a_contract_finds_a_fault(site, family, name, old, new, arguments, message):
    edit(site / "acme" / ("training.py" if family in ("methods", "callbacks", "aggregators") else "text.py"), old, new)
    with pytest.raises(AssertionError, match=message):
        getattr(contracts, f"check_{family[:-1]}")(make(family, name), *arguments)


def test_a_run_resumes_with_its_callbacks_state_and_is_reported_without_its_plugins(load, site, tmp_path):
    overrides = ["method={name: scaled, factor: 2}", "callbacks=[counter]", "data.train.0.mapping=qa"]
    overrides += ["evaluate={tasks: [same_length], max_new_tokens: 2}", "report_to=[lines]", "output={artifact: mine}"]
    job, plain = load(*overrides), load("name=plain", "train.max_steps=1")
    assert run_here(job, tmp_path / "scratch", stop_at=2).status == "stopped"
    result = run_here(job, tmp_path / "scratch")
    assert curve(job, "acme.steps") == [1, 2, 3, 4] and job == load(*overrides), "the job's own copy has no state"
    run_here(plain, tmp_path / "scratch")
    assert curve(job)[0] == pytest.approx(2 * curve(plain)[0], rel=1e-5)
    assert {"eval.same_length", "base.same_length"} <= result.metrics.keys()
    assert "as long as the reference" in (run_folder(job) / "report.html").read_text(encoding="utf-8")
    assert "acme.steps" in (run_folder(job) / "lines.txt").read_text(encoding="utf-8")

    forget_plugins(site)
    commands = ["runs list", "report tiny", "report tiny plain", "artifacts show mine"]
    for is_installed in (True, False):
        for command in commands:
            assert CliRunner().invoke(app, command, catch_exceptions=False).exit_code == 0, command
        assert "acme" not in sys.modules
        if is_installed:
            shutil.rmtree(site)


def test_an_edit_changes_the_run_key(load, workdir, tmp_path):
    overrides = "method=focal:Focal", "callbacks=[stop:StopAtLoss]", "train.max_steps=1"
    run_here(load(*overrides), tmp_path / "scratch")
    forget_plugins(workdir)
    assert run_here(load(*overrides), tmp_path / "scratch").status == "already-done"
    edit(workdir / "focal.py", "1 - logprobs", "2 - logprobs")
    edit(workdir / "stop.py", "0.9", "0.8")
    with pytest.raises(ConfigError, match=r"callbacks.0.*; method.plugin_digest: sha256:\w+ -> sha256:") as caught:
        run_here(load(*overrides), tmp_path / "scratch")
    assert "--restart" in str(caught.value)


def test_an_edit_of_a_mapping_rebuilds_the_data_cache(load, site):
    before = read_examples(load("data.train.0.mapping=qa").data)
    edit(site / "acme" / "text.py", '"content": text} for', '"content": text.upper()} for')
    after = read_examples(load("data.train.0.mapping=qa").data)
    assert after.digest != before.digest and after.train[0].completion == before.train[0].completion.upper()


def test_sweeps_and_federations_take_plugins(load, site):
    job = load("evaluate.tasks=[same_length]")
    space = {"method.name": {"choice": ["sft", "focal:Focal"]}}
    sweep = SweepJob.model_validate(
        {"name": "s", "job": job, "space": space, "objectives": {"eval.same_length": "max"}}
    )
    assert {plugin.name for plugin in sweep.list_plugins()} == {"same_length", "focal:Focal"}
    assert get_metric("base.same_length").better == "max"
    tree = {"name": "f", "job": dump(job), "sites": [{"name": "north"}], "aggregator": "mean"}
    with pytest.raises(ConfigError, match="sites run no callbacks"):
        FederateJob.model_validate(tree).changed({"job.callbacks": ["counter"]})


def test_a_gate_takes_a_plugins_metric(load, site):
    train = dump(load()) | {"storage": None, "evaluate": {"tasks": ["same_length"]}}
    sweep = {"kind": "sweep", "job": train, "space": {"adapter.r": {"choice": [2, 4]}}}
    for job in (train, sweep | {"objectives": {"eval.same_length": "max"}}):
        forget_plugins(site)
        PipelineJob.model_validate({"name": "p", "steps": {"one": {"job": job, "gate": ["eval.same_length >= 0"]}}})


@pytest.mark.slow
def test_a_methods_own_metric_needs_a_direction(load, workdir, tmp_path):
    own = "eval_metrics=lambda policy, batch: {'eval.own': policy.token_logprobs(batch)}, metric_for_best='eval.own'"
    edit(workdir / "focal.py", "batch.num_supervised)", f"batch.num_supervised, {own})")
    with pytest.raises(ConfigError, match=r"`eval\.own`, whose direction is unknown") as caught:
        run_here(load("method=focal:Focal"), tmp_path / "scratch")
    call = re.search("`(.*)`", str(caught.value.hint))[1]
    edit(workdir / "focal.py", "# focal.py", f"import lmray.plugins\n{call}")
    assert run_here(load("method=focal:Focal", "name=again"), tmp_path / "scratch").metrics["eval.own"] < 0
