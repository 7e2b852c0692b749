"""Out of memory in a step: reported with the plan's estimate, and retried with half the micro-batch size.

The OOM is the allocator's own, for a size that no machine has; `limit_memory` decides which micro-batches hit it.
"""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.distributed import DistBackendError

from lmray.context import LocalContext
from lmray.errors import ConfigError, OutOfMemoryError
from lmray.evaluate import evaluator
from lmray.job import Resources
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.metrics.events import read_events
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train import model, program
from lmray.train import trainer as loops
from lmray.train.ending import final_evaluation
from lmray.train.guards import out_of_memory
from lmray.train.guards.out_of_memory import (
    StepOutOfMemoryError,
    catch_oom,
    find_smaller_micro_batch,
    planned_bytes,
    suggest_settings,
)
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.planning.recomputation import replace_kept_memory
from lmray.train.step.policy import Policy

HALVE = {"resources": {"on_oom": "halve"}}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(**changes):
        changes = {"train__per_device_train_batch_size": 8, "train__save_steps": 2, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)

    return make


def allocate() -> torch.Tensor:
    return torch.empty(2**60, dtype=torch.uint8)


@pytest.fixture
def limit_memory(monkeypatch):
    """From step `since` on, micro-batches of more than `max_examples` run out of memory. Returns the sizes of all."""
    taken, steps = [], [0]
    real_loss, real_step = Policy._loss, Policy.step

    def put(max_examples: int, *, since: int = 1) -> list[int]:
        def loss(self, batch):
            taken.append(sum(map(len, batch.lengths)))
            if taken[-1] > max_examples and steps[0] >= since:
                allocate()
            return real_loss(self, batch)

        def step(self, batches, **given):
            steps[0] = given["step"]
            return real_step(self, batches, **given)

        monkeypatch.setattr(Policy, "_loss", loss)
        monkeypatch.setattr(Policy, "step", step)
        return taken

    return put


def noted(job) -> dict:
    return json.loads((run_folder(job) / "memory.json").read_text(encoding="utf-8"))


@pytest.mark.parametrize(
    ("act", "words"),
    [
        (allocate, "1073741824.0 GiB could not be allocated"),
        (lambda: np.empty(2**58), "Unable to allocate 2.00 EiB for an array"),
        (lambda: bytearray(2**62), "Python could not allocate an object"),
    ],
)
def test_allocator_errors_are_recognized(act, words):
    with pytest.raises(StepOutOfMemoryError) as caught, catch_oom(3):
        act()
    assert caught.value.step == 3 and caught.value.message.startswith(words)


def test_gpu_message_is_reported_without_the_allocators_advice():
    text = "CUDA out of memory. Tried to allocate 20.00 MiB. GPU 0 has 1 GiB. If reserved but unallocated memory is"
    with pytest.raises(StepOutOfMemoryError, match=r"Tried to allocate 20.00 MiB. GPU 0 has 1 GiB.'\)$"), catch_oom(1):
        raise torch.OutOfMemoryError(text)
    assert is_out_of_memory(RuntimeError("CUDA error: out of memory\nCUDA kernel errors might be"))
    assert is_out_of_memory(RuntimeError("CUDA driver error: out of memory")), "with expandable segments"
    assert is_out_of_memory(RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"))
    assert is_out_of_memory(RuntimeError("cuDNN error: CUDNN_STATUS_ALLOC_FAILED"))
    assert is_out_of_memory(DistBackendError("NCCL error in: a.hpp:1\nLast error:\nCuda failure 2 'out of memory'"))
    assert not is_out_of_memory(
        DistBackendError("NCCL error in: a.hpp:1\nLast error:\nCuda failure 1 'invalid argument'")
    )
    assert is_out_of_memory(RuntimeError("unable to mmap 6352568 bytes from file <a>: Cannot allocate memory (12)"))


@pytest.mark.parametrize("error", [RuntimeError("mat1 and mat2 shapes cannot be multiplied"), ValueError("memory")])
def test_other_errors_pass_unchanged(error):
    with pytest.raises(type(error)) as caught, catch_oom(1):
        raise error
    assert caught.value is error


def test_oom_error_reports_the_plan_and_settings_that_fit(job, tmp_path, limit_memory):
    one = job(train__gradient_accumulation_steps=2)
    limit_memory(7, since=3)
    with pytest.raises(OutOfMemoryError) as caught:
        run_here(one, tmp_path / "scratch")
    text, plan = str(caught.value), make_plan(one)
    assert text.startswith("run `tiny`: ran out of memory at step 3 with micro-batch size 8, on worker 0: ")
    assert "GiB could not be allocated; peak memory was " in text and "(weights " in text and "activations " in text
    assert "`resources.on_oom=halve` resumes from its last checkpoint; or under another `name`: " in text
    assert "`train.per_device_train_batch_size=4 train.gradient_accumulation_steps=4` (" in text
    assert "`train.gradient_checkpointing=true` (" in text and "`model.dtype=bfloat16` (" in text
    assert "fsdp2" not in text, "one worker has nobody to share with"
    assert caught.value.final and caught.value.exit_code == 1 and caught.value.micro_batch is None
    assert noted(one)["micro_batch"] == 4 and noted(one)["history"][0]["step"] == 3
    assert plan.memory_bytes["total"] > planned_bytes(one, plan, 4) > planned_bytes(one, plan, 1) > 0
    assert not (run_folder(one) / "result.json").exists()


def test_halved_run_matches_the_losses_of_one_without_oom(job, tmp_path, limit_memory, capfd):
    straight = job(name="straight", train__eval_steps=3)
    run_here(straight, tmp_path / "scratch")
    one = job(name="halved", train__eval_steps=3, evaluate={"tasks": ["loss"]}, **HALVE)
    sizes = limit_memory(2, since=4)
    result = run_here(one, tmp_path / "scratch")
    assert result.status == "succeeded" and result.details["micro_batch"] == 2
    assert curve(one) == pytest.approx(curve(straight), abs=1e-5)
    assert curve(one, "eval.loss") == pytest.approx(curve(straight, "eval.loss"), abs=1e-5)
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]
    assert max(sizes[-4:]) == 2 and {8, 4} <= set(sizes)
    assert [entry["micro_batch"] for entry in noted(one)["history"]] == [8, 4]
    said = capfd.readouterr().err
    assert "run `halved`: micro-batch size 2 instead of 8" in said
    assert "ran out of memory at step 4 with micro-batch size 4, on worker 0: " in said
    report = (run_folder(one) / "report.html").read_text(encoding="utf-8")
    assert "Out of memory at step 4 with micro-batch size 8" in report and "Finished with micro-batch size 2" in report
    assert "Out of memory" not in (run_folder(straight) / "report.html").read_text(encoding="utf-8")


def test_evaluation_uses_the_halved_micro_batch(job, tmp_path, monkeypatch):
    sizes, real = [], loops.held_out_loss

    def measured(*args, batch_size, **rest):
        sizes.append(batch_size)
        if batch_size > 4:
            allocate()
        return real(*args, batch_size=batch_size, **rest)

    monkeypatch.setattr(loops, "held_out_loss", measured)
    one = job(train__eval_steps=2, **HALVE)
    assert run_here(one, tmp_path / "scratch").status == "succeeded"
    assert sizes == [8, 4, 4, 4] and noted(one)["history"][0]["step"] == 2


def test_update_before_an_oom_is_not_applied_twice(job, tmp_path, monkeypatch):
    straight = job(name="straight")
    run_here(straight, tmp_path / "scratch")
    real, short = Policy._after_update, [True]

    def follow(self, step, on_update):
        if step == 4 and short:
            short.pop()
            allocate()
        real(self, step, on_update)

    monkeypatch.setattr(Policy, "_after_update", follow)
    one = job(name="halved", **HALVE)
    run_here(one, tmp_path / "scratch")
    assert not short and curve(one) == pytest.approx(curve(straight), abs=1e-5)


def test_micro_batch_of_one_cannot_be_halved(job, tmp_path, limit_memory):
    one = job(**HALVE)
    limit_memory(0)
    with pytest.raises(OutOfMemoryError, match=r"at step 1 with micro-batch size 1") as caught:
        run_here(one, tmp_path / "scratch")
    assert [entry["micro_batch"] for entry in noted(one)["history"]] == [8, 4, 2, 1]
    assert noted(one)["micro_batch"] == 1 and caught.value.micro_batch is None
    assert "halve" not in str(caught.value) and "per_device_train_batch_size" not in str(caught.value)
    assert "with micro-batch size 8, or " in str(caught.value), "the estimate for one row follows"


def test_rerun_uses_the_recorded_size_only_with_halving(job, tmp_path, limit_memory):
    halving, failing = job(**HALVE), job()
    limit_memory(2)
    assert run_here(halving, tmp_path / "scratch", stop_at=3).status == "stopped"
    sizes = limit_memory(8)
    sizes.clear()
    assert run_here(halving, tmp_path / "scratch", stop_at=2).status == "stopped"
    assert set(sizes) == {2}
    sizes.clear()
    result = run_here(failing, tmp_path / "scratch")
    assert set(sizes) == {8} and result.details["micro_batch"] == 8


def test_oom_while_loading_the_model_does_not_halve(job, tmp_path, monkeypatch):
    monkeypatch.setattr(model, "load_model", lambda *args, **rest: allocate())
    one = job(**HALVE)
    with pytest.raises(OutOfMemoryError, match="while loading the model, on worker 0") as caught:
        run_here(one, tmp_path / "scratch")
    assert len(noted(one)["history"]) == 1 and noted(one)["micro_batch"] == 8
    assert "per_device_train_batch_size" not in str(caught.value)


@pytest.mark.parametrize("on_oom", ["fail", "halve"])
def test_oom_in_the_final_evaluation_is_reported_and_loses_no_step(job, tmp_path, monkeypatch, on_oom):
    one = job(evaluate={"tasks": ["loss"]}, resources={"on_oom": on_oom})
    with monkeypatch.context() as patch, pytest.raises(OutOfMemoryError) as caught:
        patch.setattr(final_evaluation, "evaluate_model", lambda *args, **rest: allocate())
        run_here(one, tmp_path / "scratch")
    text = str(caught.value)
    assert "ran out of memory while evaluating the trained model, on worker 0: 1073741824.0 GiB could not" in text
    assert "the training is safe" in text and "`evaluate.tasks=[] " in text and "per_device" not in text
    assert caught.value.micro_batch is None and not (run_folder(one) / "result.json").exists()
    weights = run_folder(one) / "adapter" / "adapter_model.safetensors"
    saved = weights.read_bytes()
    assert str(weights.parent) in text and (weights.parent / "tokenizer.json").is_file()
    assert [entry["step"] for entry in noted(one)["history"]] == [None] and noted(one)["micro_batch"] == 8
    result = run_here(one, tmp_path / "scratch")
    assert result.status == "succeeded" and result.details["micro_batch"] == 8 and len(curve(one)) == 6
    report = (run_folder(one) / "report.html").read_text(encoding="utf-8")
    assert "Out of memory while evaluating the trained model" in report
    assert weights.read_bytes() == saved


def test_the_final_evaluation_takes_the_micro_batch_of_training(job, tmp_path, monkeypatch):
    sizes, stock = [], evaluator.example_losses
    monkeypatch.setattr(evaluator, "example_losses", lambda *a, **k: sizes.append(k["batch_size"]) or stock(*a, **k))
    run_here(job(evaluate={"tasks": ["loss"]}, train__per_device_train_batch_size=1), tmp_path / "scratch")
    assert set(sizes) == {1}


def test_oom_that_cannot_be_recorded_reports_both_errors(job, tmp_path, limit_memory, monkeypatch):
    def full(path, value):
        raise OSError(28, "No space left on device")

    limit_memory(0)
    one = job(**HALVE)
    context = LocalContext(run_folder(one), scratch=tmp_path / "scratch", retry=Retry(total_s=0))
    monkeypatch.setattr(out_of_memory, "write_json", full)
    with pytest.raises(OutOfMemoryError, match=r"at step 1 .*memory\.json failed for .*No space left") as caught:
        program.train(one, context)
    assert caught.value.micro_batch is None and "same command resumes" in caught.value.hint


def test_suggestions_use_the_plan_of_the_changed_job(job):
    one = job(resources={"workers": 2}, sharding="ddp", model__kernels="plain")
    plan, prepared = make_plan(one), prepare_training(one)
    found = suggest_settings(one, plan, prepared, 8, None)
    assert [text.split(" ")[0].strip("`") for text in found] == [
        "train.per_device_train_batch_size=4",
        "train.gradient_checkpointing=true",
        "model.dtype=bfloat16",
    ], "what is shared of so small a model is less than what two gathered blocks take"
    large = replace(plan, memory_bytes={**plan.memory_bytes, "total": plan.memory_bytes["total"] + 2**40})
    assert any(text.startswith("`sharding=fsdp2`") for text in suggest_settings(one, large, prepared, 8, None))
    again = one.changed({"train.gradient_checkpointing": True, "model.dtype": "bfloat16", "model.kernels": "plain"})
    assert not any(
        "checkpointing" in one or "dtype" in one for one in suggest_settings(again, make_plan(again), prepared, 8, None)
    )
    assert suggest_settings(one, plan, prepared, 8, 1) == [], "a byte holds none of them"
    assert suggest_settings(one, plan, prepared, 1, None)[0].startswith("`train.gradient_checkpointing")


def test_suggested_micro_batch_divides_the_rows_per_step(job):
    one = job(train__per_device_train_batch_size=12)
    plan = make_plan(one)
    fixed = plan.memory_bytes["total"] - 12 * plan.row_bytes
    holding = {rows: int((fixed + (rows + 0.5) * plan.row_bytes) / 0.9) for rows in (0, 1, 5, 11)}
    found = {rows: find_smaller_micro_batch(one, plan, 12, memory) for rows, memory in holding.items()}
    assert found == {0: 0, 1: 1, 5: 4, 11: 6}
    assert find_smaller_micro_batch(one, plan, 12, None) == 6 and find_smaller_micro_batch(one, plan, 1, None) == 0


def test_unknown_on_oom_value_is_rejected(job):
    assert Resources().on_oom == "halve"
    with pytest.raises(ConfigError, match=r"resources\.on_oom.*`?retry") as caught:
        job(resources={"on_oom": "retry"})
    assert "halve" in str(caught.value)
    assert make_plan(job()).run_key == make_plan(job(**HALVE)).run_key, "it is no part of what is computed"


@pytest.mark.parametrize(("on_oom", "max_examples", "sizes"), [("fail", 8, [8]), ("halve", 4, [8, 8])])
def test_run_gives_up_attentions_outputs_before_anything_else(
    job, tmp_path, limit_memory, monkeypatch, capfd, on_oom, max_examples, sizes
):
    settings = {"train__gradient_checkpointing": True, "model__kernels": "plain", "train__max_steps": 3}
    straight = job(name="straight", **settings)
    run_here(straight, tmp_path / "scratch")
    one = job(resources={"on_oom": on_oom}, **settings)
    plan = make_plan(one)
    plan = replace(plan, memory_bytes=replace_kept_memory(plan.memory_bytes, 1))  # as for a GPU with room
    keeping, real_keep, real_make = [], model.keep_attention_outputs, program.make_policy

    def keep(parallel_model):
        keeping.append(True)
        limit_memory(0, since=3)
        real_keep(parallel_model)

    def make_policy(*args, **options):
        limit_memory(max_examples, since=3)
        return real_make(*args, **options)

    monkeypatch.setattr(model, "keep_attention_outputs", keep)
    monkeypatch.setattr(program, "make_policy", make_policy)
    result = program.train(one, LocalContext(run_folder(one), scratch=tmp_path / "scratch"), plan=plan)

    assert result.status == "succeeded" and result.details["micro_batch"] == max_examples and keeping == [True]
    assert [entry["micro_batch"] for entry in noted(one)["history"]] == sizes
    assert curve(one) == pytest.approx(curve(straight), abs=1e-5)
    assert "recomputes whole layers" in capfd.readouterr().err
    stored = json.loads((run_folder(one) / "plan.json").read_text())
    assert stored["reasons"]["recomputation"].startswith("whole layers")
