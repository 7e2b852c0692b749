"""The fine-tuning API and the console run the plug-ins of the operator's template, and none that a request or a stored
run names."""

from __future__ import annotations

import sys

import pytest

from lmray.teams.programs.validate import validate
from lmray.testing.jobs import run_here
from tests.plugins.fixtures import forget_plugins
from tests.unit.teams.endpoints import JOBS, chat_rows, make_job, serve_here, to_jsonl
from tests.unit.teams.queues import FakeQueue

GRADER = {"type": "string_check", "input": "{{sample.output_text}}", "reference": "yes", "operation": "eq"}


def grade(**fields: str) -> dict:
    return {"method": {"type": "reinforcement", "reinforcement": {"grader": GRADER | fields}}}


def test_only_the_template_names_plugins(tiny_model, site, workdir, tmp_path):
    sys.path.append(str(workdir))
    job = make_job(tiny_model, tmp_path / "endpoint", job={"callbacks": ["counter"]})
    with serve_here(job, FakeQueue()) as endpoint:
        for name in ("short", "brevity:Brevity"):
            refused = [{key: name} for key in ("model", "method", "template", "job")]
            refused += [{key: [name]} for key in ("callbacks", "integrations", "report_to")]
            refused += [{"method": {"type": name}}, {"method": {"name": name}}, {"lmray": {"mapping": name}}]
            refused += [{"hyperparameters": {"rewards": [name]}}, grade(type=name)]
            valid = {"model": "tiny", "training_file": endpoint.upload()}
            for path in (JOBS, "/console/api/preflight"):
                assert [
                    one for one in refused if endpoint.call("POST", path, json=valid | one).status_code != 400
                ] == []
            rows = [row | {"mapping": name, "type": name, "name": name} for row in chat_rows()]
            body = {"model": "tiny", "training_file": endpoint.upload(to_jsonl(rows)), "metadata": {"method": name}}
            record = endpoint.app.state.fine_tuning.make_record("support", body | grade(name=name))
            validation = validate(record, endpoint.app.state.teams.store.location, "studio", False)
            assert validation.error is None
            assert [callback["name"] for callback in validation.job["callbacks"]] == ["counter"]
            assert [reward["name"] for reward in validation.job["method"]["rewards"]] == ["string_check"]
    assert "acme.training" in sys.modules and not {"acme.text", "brevity"} & sys.modules.keys()


@pytest.mark.slow
def test_the_console_shows_a_run_without_its_plugins(load, site, tiny_model, tmp_path):
    run_here(load("method=scaled", "callbacks=[counter]", "output={artifact: mine}"), tmp_path / "scratch")
    forget_plugins(site)
    job = make_job(tiny_model, tmp_path / "endpoint", has_keys=False, storage=str(tmp_path / "store"))
    with serve_here(job, FakeQueue()) as endpoint:
        paths = ("runs", "runs/tiny", "runs/tiny/yaml", "runs/tiny/report", "registry")
        replies = [endpoint.call("GET", f"/console/api/{path}") for path in paths]
    assert [reply.status_code for reply in replies] == [200] * len(paths) and "name: scaled" in replies[2].text
    assert "acme" not in sys.modules
