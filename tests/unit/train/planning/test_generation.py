"""The plan's time for completions, and its warning of a needlessly high `max_new_tokens`."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from lmray.api.runner.checks import check_evaluate, check_pipeline, check_sweep
from lmray.config import Document, decode, dump
from lmray.data.base import Example
from lmray.evaluate.lengths import Lengths, find_limit_warning, measure_lengths
from lmray.job import EvaluateArgs, EvaluateJob, PipelineJob, SweepJob
from lmray.models.shape import read_shape
from lmray.scheduling.resources.hardware import Machine
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.choices import choose_values
from lmray.train.planning.duration import EFFICIENCY
from lmray.train.planning.generation import count_generation_work, estimate_generation_seconds
from lmray.train.planning.plan import make_plan
from lmray.train.planning.preflight import preflight

MACHINE = Machine("small", 4, 0, 2**36, flops_per_s={"float32": 1e9})


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", evaluate__tasks=["f1"], **changes)


def make_args(**fields) -> EvaluateArgs:
    return decode(EvaluateArgs, Document("test", {"tasks": ["f1"]} | fields))


def make_example(content: str = "yes", prompt: str = "Is it?", **fields) -> Example:
    return Example(({"role": "user", "content": prompt}, {"role": "assistant", "content": content, **fields}), "row")


def read_hints(warnings) -> list[int]:
    return [int(value) for value in re.findall(r"`evaluate\.max_new_tokens=(\d+)`", " ".join(warnings))]


def test_only_a_limit_that_no_right_answer_needs_is_warned_of():
    tokenizer = tiny_tokenizer()
    template = tokenizer.chat_template

    def warn(*examples: Example, suffix: str = "", **fields) -> str | None:
        tokenizer.chat_template = f"{template}{suffix}"
        args = make_args(**fields)
        return find_limit_warning(args, measure_lengths(tokenizer, examples or [make_example()], args))

    assert read_hints([warn()]) == [16]
    assert warn(suffix="{% if add_generation_prompt %}<think>\n\n</think>\n\n{% endif %}"), "reasoning is off"
    assert not warn(suffix="{% if add_generation_prompt %}<think>\n{% endif %}")
    assert not warn(suffix="{% if false %}</think>{% endif %}"), "the model opens the block itself"
    assert not warn(make_example(prompt="Reason between <think> and </think> first."))
    assert not warn(make_example("<think>Hm.</think>yes"))
    assert not warn(make_example(reasoning_content="Hm."))
    assert not warn(*[make_example()] * 300, make_example("long " * 10)), "the longest is outside the even sample"
    assert not warn(tasks=[{"name": "judge", "model": "a/b"}])
    assert not warn(tasks=["loss"])
    assert not warn(max_new_tokens=32)


def test_the_hint_ends_the_warning_and_a_resumed_run_gets_it_only_if_it_may_follow_it(job):
    plan = make_plan(job())
    (limit,) = read_hints(plan.warnings)
    assert not read_hints(make_plan(job(evaluate__max_new_tokens=limit)).warnings)
    assert read_hints(make_plan(job(), previous=plan.to_json()).warnings) == [limit]

    selecting = job(train__metric_for_best_model="f1")
    plan = make_plan(selecting)
    assert read_hints(plan.warnings) == [limit]
    assert not read_hints(make_plan(selecting, previous=plan.to_json()).warnings)


def test_the_limit_of_a_new_job_is_not_warned_of_if_only_training_has_long_answers(job, tmp_path):
    train = write_jsonl(tmp_path / "train.jsonl", [{"prompt": "a", "completion": "long " * 30}])
    held_out = write_jsonl(tmp_path / "eval.jsonl", [{"prompt": "b", "completion": "no"}])
    validation = {"sources": [{"source": str(held_out)}], "split": None, "by": None}
    draft = job(data__train=[{"source": str(train)}], data__eval=validation)
    chosen = choose_values(draft)
    assert chosen.evaluate.max_new_tokens > 128 and not read_hints(make_plan(chosen).warnings)


def test_the_time_includes_completions_which_one_worker_generates(job):
    def estimate(**changes):
        one = job(resources__cpus_per_worker=1, **changes)
        return preflight(one, make_plan(one, machines=[MACHINE]), [MACHINE], flops_per_s=1e9)

    both = estimate()
    tuned = estimate(evaluate__base=False)
    base_s = both.generation_seconds[1] - tuned.generation_seconds[1]
    assert base_s > 2 * tuned.generation_seconds[1] > 0, "only the base model writes up to the limit"
    assert both.total_seconds[1] - tuned.total_seconds[1] == pytest.approx(base_s)
    assert estimate(resources__workers=4, sharding="ddp").generation_seconds == both.generation_seconds


def test_a_70b_model_decodes_no_faster_than_its_weights_are_read(tiny_model):
    shape = replace(read_shape(tiny_model), base=70 * 10**9, loaded_bytes=140 * 10**9, layers=80)
    lengths = Lengths(mean_prompt=10, common_prefix=0, mean_reference=100, longest_reference=100, may_reason=False)
    args = make_args(engine="vllm")

    def estimate(count: int) -> tuple[float, float, float]:
        work = count_generation_work(shape, lengths, args, num_held_out=count, dtype="bfloat16", knows_format=True)
        return estimate_generation_seconds([work], args.engine, flops_per_s=700e12, efficiency=EFFICIENCY, num_gpus=4)

    reading_s = 100 * shape.loaded_bytes / (4 * 3.35e12)  # four H100
    assert reading_s < estimate(1)[0] < estimate(1)[1] < 3 * reading_s
    assert estimate(32)[1] < 2 * estimate(1)[1], "a batch reads them once"
    assert estimate(320)[1] == pytest.approx(10 * estimate(32)[1])


def test_an_evaluation_job_times_each_target_and_warns(job, monkeypatch):
    monkeypatch.setattr("lmray.api.runner.checks.find_machines", lambda **_: (MACHINE,))
    tree = {key: dump(job())[key] for key in ("name", "storage", "model", "data", "evaluate", "resources")}

    def check(*shots: int):
        targets = [{"label": f"shots-{count}", "num_fewshot": count} for count in shots]
        one = decode(EvaluateJob, Document("test", tree | {"targets": targets}))
        return check_evaluate(one, cluster=False, examples=0).value

    both = check(0, 3)
    assert both["total_seconds"][1] == pytest.approx(check(0)["total_seconds"][1] + check(3)["total_seconds"][1])
    assert read_hints(both["warnings"]) == [16]


@pytest.mark.parametrize(("objectives", "num_targets"), [({"eval.loss": "min"}, 0), ({"eval.f1": "max"}, 1)])
def test_a_sweep_counts_only_the_completions_of_its_trials(job, monkeypatch, objectives, num_targets):
    monkeypatch.setattr("lmray.preflight.find_local_machines", lambda **_: (MACHINE,))
    tree = {"name": "sweep", "job": dump(job()), "space": {"adapter.r": {"choice": [2, 4]}}, "objectives": objectives}
    report = check_sweep(decode(SweepJob, Document("test", tree)), cluster=False, examples=0)
    assert len(report.value["data"].get("generation", ())) == num_targets


def test_the_hints_of_a_pipeline_and_its_sweep_work_as_overrides(job, tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.preflight.find_local_machines", lambda **_: (MACHINE,))
    train = dump(job()) | {"storage": None}
    sweep = {"kind": "sweep", "job": train, "space": {"adapter.r": {"choice": [2, 4]}}}
    steps = {"fit": {"job": train}, "search": {"job": sweep | {"objectives": {"eval.f1": "max"}}}}
    pipeline = decode(PipelineJob, Document("test", {"name": "all", "storage": str(tmp_path), "steps": steps}))

    def find_overrides(output) -> dict[str, int]:
        return {key: int(value) for key, value in re.findall(r"`(\S+max_new_tokens)=(\d+)`", str(output))}

    report = check_pipeline(pipeline, cluster=False, examples=0)
    overrides = find_overrides(report.lines)
    assert len(overrides) == 2
    assert find_overrides(report.value) == overrides
    assert not find_overrides(check_pipeline(pipeline.changed(overrides), cluster=False, examples=0).lines)
