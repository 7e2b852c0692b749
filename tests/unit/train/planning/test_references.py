"""Tasks compare answers only with the completions that the job's method takes for good ones."""

from __future__ import annotations

import pytest

from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import SweepJob
from lmray.store.storage.files import write_json
from lmray.sweep.comparability import check_comparable
from lmray.sweep.inputs import check_same_references
from lmray.sweep.jobs import check_sweep
from lmray.sweep.record import Trial
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.choices import resume_job
from lmray.train.ending.final_evaluation import get_held_out
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.validation.digests import hash_validation

GRPO = {"name": "grpo", "rewards": [{"name": "regex", "pattern": "a"}], "num_prompts": 2, "max_completion_length": 2}


@pytest.fixture
def make_job(tiny_model, tmp_path):
    def write(name, method, are_good):
        rows = []
        for index, is_good in enumerate(are_good):
            row = {"prompt": f"{name} {index}", "completion": "good" if is_good else ""}
            if method == "kto":
                row |= {"completion": row["completion"] or "bad", "label": is_good}
            rows.append(row)
        return write_jsonl(tmp_path / f"{name}.jsonl", rows)

    def make(method, are_good):
        job = tiny_job(tiny_model, write("train", method, [True, False] * 2), tmp_path / "store", method=method)
        validation = {"sources": [{"source": str(write("eval", method, are_good))}], "split": None, "by": None}
        evaluate = {"tasks": ["loss", "f1"], "max_new_tokens": 2}
        return job.changed({"data.eval": validation, "evaluate": evaluate, "train.max_steps": 1})

    return make


@pytest.mark.parametrize("method", ["kto", GRPO], ids=["kto", "grpo"])
def test_tasks_read_the_rows_with_a_reference_and_the_method_reads_all(make_job, method):
    prepared = prepare_training(make_job(method, [False, True, False, True, True]))
    held_out = get_held_out(prepared)
    assert [example.completion for example in held_out.examples] == ["good"] * 3
    texts = [prepared.tokenizer.decode(example.input_ids) for row in held_out.rows for example in row]
    assert ["good" in text for text in texts] == [True] * 3
    assert len(prepared.examples.eval) == 5


@pytest.mark.slow
@pytest.mark.parametrize("method", ["kto", GRPO], ids=["kto", "grpo"])
def test_without_references_tasks_are_left_out_and_rank_no_sweep(make_job, method, tmp_path):
    job = make_job(method, [False, False])
    assert any("`f1`" in warning for warning in make_plan(job).warnings)
    metrics = run_here(job, tmp_path / "scratch").metrics
    assert job.method.objective().metric_for_best in metrics and not {"eval.loss", "eval.f1"} & set(metrics)

    job = job.changed({"output": {"artifact": "tuned", "quantize": "merged"}})
    space = {"adapter.r": {"choice": [2, 4]}}
    sweep = SweepJob.model_validate({"name": "ranks", "job": job, "space": space, "objectives": {"eval.loss": "min"}})
    with pytest.raises(ConfigError, match=r"eval\.loss") as caught:
        check_comparable(sweep, job)
    assert job.method.objective().metric_for_best in caught.value.hint


def make_sweep(job, objectives=None):
    space = {"train.learning_rate": {"choice": [0.01, 0.02]}}
    written = {"objectives": objectives} if objectives else {}
    return SweepJob.model_validate({"name": "rates", "job": job, "space": space, **written})


@pytest.mark.slow
def test_a_sweep_resumes_with_the_default_objective_of_its_release(make_job, tmp_path):
    job = make_job(GRPO, [True, True]).changed({"output": {"artifact": "tuned", "quantize": "merged"}})
    sweep = make_sweep(job)
    assert resume_job(sweep, tmp_path).objectives == {"eval.reward": "max"}

    write_json(tmp_path / "job.yaml", dump(make_sweep(job, {"eval.loss": "min"})))
    check_sweep(resume_job(sweep, tmp_path), tmp_path)
    with pytest.raises(ConfigError, match="objectives"):
        check_sweep(resume_job(make_sweep(job, {"eval.f1": "max"}), tmp_path), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["kto", GRPO], ids=["kto", "grpo"])
def test_scores_of_all_rows_are_not_ranked_with_scores_of_references(make_job, method, tmp_path):
    job = make_job(method, [True, False])
    by_task = make_sweep(job, {"eval.f1": "max"})
    trials = [Trial(id="first", values={"train.learning_rate": 0.01}, state="finished")]
    run = tmp_path / "trials" / "first"
    run.mkdir(parents=True)
    write_json(run / "plan.json", {})
    digests = hash_validation(prepare_training(job)).to_json()
    write_json(run / "validation.json", digests)
    check_same_references(by_task, tmp_path, trials)

    del digests["references"]  # as in earlier releases
    write_json(run / "validation.json", digests)
    check_same_references(make_sweep(job), tmp_path, trials)
    with pytest.raises(ConfigError, match="first"):
        check_same_references(by_task, tmp_path, trials)
