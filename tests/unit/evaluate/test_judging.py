"""The judge in jobs: evaluation, human review, training and synthesis."""

from __future__ import annotations

import json
import shutil

import pytest
from safetensors.torch import load_file, save_file
from sklearn.metrics import cohen_kappa_score

from lmray.api.runner.checks import check_evaluate, check_synthesize
from lmray.config import Document, decode, dump
from lmray.context import LocalContext
from lmray.errors import ConfigError, DataError
from lmray.evaluate import evaluator
from lmray.evaluate.program import evaluate
from lmray.evaluate.review import count_votes, write_sheet
from lmray.job import EvaluateJob, FederateJob
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.listening import listening
from lmray.testing.tiny import tiny_adapter_folder
from lmray.train.planning.plan import make_plan
from lmray.train.reporting.report import write_report
from tests.support.in_process import run_in_process
from tests.unit.components.tasks.judge_server import judge, running_judge  # noqa: F401
from tests.unit.generate.teacher import Teacher, make_job, read_rows

# ruff: noqa: F811

TEXTS = {"base": ["1", "2", "3", "3", "2", "4"], "tuned": ["5", "4", "3", "<b>?", "1", "5"]}


@pytest.fixture
def generated(monkeypatch):
    """Makes the targets complete with `TEXTS`, and lists their calls."""
    calls = []

    def generate(*args, adapter, **options):
        calls.append("tuned" if adapter else "base")
        return TEXTS[calls[-1]]

    monkeypatch.setattr(evaluator, "generate_completions", generate)
    return calls


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path, judge, generated):
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)
    judge.reply = lambda sections: f"<i>Hm</i>. Score: {sections['RESPONSE']}"

    def make(num_targets=2, **fields) -> EvaluateJob:
        tree = {"name": "judged", "storage": str(tmp_path / "store"), "model": {"source": str(tiny_model)}}
        tree["data"] = {
            "train": [{"source": str(tiny_data)}],
            "eval": {"split": 0.25, "by_content": False},
            "max_length": 256,
        }
        tree["targets"] = [{"label": "tuned", "adapter": str(adapter)}, {"label": "base"}][:num_targets]
        return decode(EvaluateJob, Document("job", tree | {"evaluate": {"tasks": [judge.settings(**fields)]}}))

    return make


def run(job):
    return evaluate(job, LocalContext(run_folder(job), scratch=run_folder(job) / "scratch"))


def test_unparsed_verdict_is_left_out_counted_and_named(job):
    details = run(job()).details
    assert details["targets"]["base"] == {"eval.judge_score": 0.375, "eval.judge_unparsed": 0.0}
    assert details["targets"]["tuned"] == pytest.approx({"eval.judge_score": 0.65, "eval.judge_unparsed": 1 / 6})
    delta, tuned = details["deltas"]["tuned"]["eval.judge_score"], details["judge"]["targets"]["tuned"]
    assert delta["low"] < delta["delta"] == pytest.approx(0.275) and delta["delta"] < delta["high"]
    assert tuned["low"] < 0.65 < tuned["high"] and len(tuned["unparsed"]) == 1
    page = (run_folder(job()) / "comparison.html").read_text(encoding="utf-8")
    assert "judge_score (model-judged)" in page and tuned["unparsed"][0][0] in page
    assert "<i>Hm" not in page and "<b>?" not in page and "&lt;i&gt;Hm" in page


def test_win_rate_against_the_base_and_agreement_with_votes(job, judge, tmp_path):
    judge.reply = lambda sections: f"Verdict: {'A' if sections['RESPONSE A'] > sections['RESPONSE B'] else 'B'}"
    targets, folder = run(job(against="base")).details["targets"], run_folder(job())
    assert targets["base"]["eval.judge_win_rate"] == 0.5 and len(judge.requests) == 10
    assert targets["tuned"] == {"eval.judge_win_rate": 0.75, "eval.judge_consistency": 1.0, "eval.judge_unparsed": 0.0}
    write_sheet(folder, tmp_path / "sheet.html", max_examples=3)  # rows 0, 2 and 4
    key = json.loads((folder / "review-key.json").read_text())
    votes = [{"question": n, "choice": "left" if key["left"][n - 1] == "tuned" else "right"} for n in (1, 3)]
    votes.append({"question": 2, "choice": "bad"})
    (tmp_path / "votes.json").write_text(json.dumps({"sheet": key["sheet"], "votes": votes}))
    agreement = count_votes(folder, tmp_path / "votes.json").judge_agreement
    assert agreement.kappa == pytest.approx(cohen_kappa_score(["win", "tie", "win"], ["win", "tie", "loss"]))
    assert json.loads((folder / "result.json").read_text())["metrics"]["eval.judge_agreement"] == 2 / 3


def test_failed_judge_keeps_completions_and_replies(job, judge, generated):
    with pytest.raises(DataError, match=r"(?s)1 of 6 .*max_unparsed.*answers-tuned.jsonl"):
        run(job(max_unparsed=0.1))
    assert len((run_folder(job()) / "answers-base.jsonl").read_text().splitlines()) == 6
    run(job())
    assert len(judge.requests) == 11 and generated == ["tuned", "base"]  # one completion is the same for both


def test_check_names_the_server_and_sends_nothing(job, judge):
    lines = check_evaluate(job(), cluster=False, examples=0).lines
    assert any(judge.url in line and "are sent there" in line for line in lines) and not judge.requests


def test_jobs_that_cannot_use_the_judge_are_refused(job):
    with pytest.raises(ConfigError, match="two targets"):
        job(num_targets=1, against="base")
    with pytest.raises(ConfigError, match=r"evaluate\.base: true"):
        job(against="base").changed({"evaluate.base": False})


@pytest.mark.slow
def test_training_saves_its_model_if_the_judge_fails_and_resumes(tiny_model, tiny_data, tmp_path, judge, generated):
    job = tiny_job(tiny_model, tiny_data, tmp_path).changed({"evaluate.tasks": [judge.settings(max_unparsed=0.0)]})
    job = job.changed({"evaluate.max_examples": 6, "train.max_steps": 1})
    judge.reply = lambda sections: f"Score: {sections['RESPONSE']}"
    with pytest.raises(DataError, match="the trained adapter is in"):
        run_here(job, tmp_path / "scratch")
    assert (run_folder(job) / "adapter" / "adapter_model.safetensors").is_file()
    result = run_here(job.changed({"evaluate.tasks": [judge.settings()]}), tmp_path / "scratch")
    assert (result.metrics["base.judge_score"], result.metrics["eval.judge_score"]) == (0.375, 0.65)
    assert "eval.judge_score" in result.details["deltas"]["tuned"] and generated == ["base", "tuned"]
    assert "Model-judged scores" in write_report(run_folder(job), result).read_text(encoding="utf-8")


@pytest.mark.slow
def test_judges_are_in_the_plan_and_the_run_key_of_training(tiny_model, tiny_data, tmp_path, judge):
    local, plans = shutil.copytree(tiny_model, tmp_path / "judge"), []
    method = {"name": "grpo", "rewards": [{"name": "judge", "model": str(local)}], "num_generations": 2}
    job = tiny_job(tiny_model, tiny_data, tmp_path).changed({"method": method, "evaluate.tasks": [judge.settings()]})
    for _ in range(2):
        plans.append(make_plan(job))
        weights = {name: tensor + 1 for name, tensor in load_file(local / "model.safetensors").items()}
        save_file(weights, local / "model.safetensors", {"format": "pt"})
    assert plans[0].run_key != plans[1].run_key and plans[0].memory_bytes["judge"] > 0
    assert any(judge.url in line and "are sent there" in line for line in plans[0].summary_lines())


def test_judge_filters_synthetic_rows_without_seeing_them_as_their_own_reference(tiny_model, tmp_path, judge):
    rows = [{"prompt": f"q{number}", "completion": text} for number, text in enumerate("5421?")]
    teacher = Teacher()
    data = {"train": [{"source": str(write_jsonl(tmp_path / "faq.jsonl", rows))}], "eval": None}
    teacher.reply = lambda prompt: f"tell me {prompt.partition('[')[2][:2]}"
    judge.reply = lambda sections: f"Score: {sections['RESPONSE']}"
    with listening(teacher.app()) as url:
        for min_reward, num_kept in ((0.75, 2), (0.25, 3)):
            sections = {"data": data, "recipe": {"name": "paraphrase", "prompt": "[{prompt}]"}}
            sections["filters"] = {"rewards": [judge.settings()], "min_reward": min_reward}
            job = make_job(tiny_model, tmp_path / "store", url, sections)
            result = run_in_process(job)
            assert result.details["dropped"] == {"low reward": 4 - num_kept, "no verdict": 1}
    assert len(judge.requests) == 5 and "REFERENCE" not in str(judge.requests)
    assert read_rows(result)[0]["provenance"]["judges"] == [f"big at {judge.url}"]
    assert any(judge.url in line for line in check_synthesize(job, cluster=False, examples=0).lines)


def test_federation_refuses_tasks_that_reach_beyond_a_site(judge, tiny_model, tiny_data, tmp_path):
    train = dump(tiny_job(tiny_model, tiny_data, tmp_path))
    for task, message in ((judge.settings(), "to a judge"), ({"name": "retention", "source": "/x"}, "own data")):
        tree = {"name": "f", "job": train | {"evaluate": {"tasks": [task]}}, "sites": [{"name": "a"}, {"name": "b"}]}
        with pytest.raises(ConfigError, match=message):
            decode(FederateJob, Document("job", tree | {"aggregator": "fedavg", "superlink": {"address": "h:1"}}))
