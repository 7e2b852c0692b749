"""Checkpoints, the result and the evaluation of a sharded model: no rank does them alone, and none holds all."""

from __future__ import annotations

import math
import threading
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from transformers import AutoConfig, AutoModelForCausalLM

from lmray.errors import CheckpointError, ConfigError
from lmray.evaluate.completions import read_completions
from lmray.models.loading import weight_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage import files
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.testing.tiny import tiny_model_folder
from lmray.train import model as models
from lmray.train import trainer as trainers
from lmray.train.planning.plan import make_plan
from lmray.train.program import train
from tests.support.matrix import ADAPTERS, sharding, split_over_workers
from tests.support.ranks import collect_outcomes, run_ranks, train_ranks
from tests.support.torchrun import torchrun_context


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, workers: int = 2, *, adapter: str = "full", model=tiny_model, **changes):
        settings = {"train__max_steps": 4, "train__save_steps": 2, "train__eval_steps": 2, "sharding": "auto"}
        settings |= {"sharding": "fsdp2"} if workers > 1 else {}
        settings |= {**ADAPTERS[adapter], **split_over_workers(workers), **changes}
        return tiny_job(model, tiny_data, tmp_path / name, **settings)

    return make


def _train_with_a_held_disk(rank: int, job) -> None:
    """The first checkpoint is written only after the next step has changed the weights."""
    write, stepped = FileSystemWriter.write_data, threading.Event()

    def write_later(*args):
        assert stepped.wait(60), "a step waited for the disk"
        return write(*args)

    FileSystemWriter.write_data = write_later
    with torchrun_context(run_folder(job)) as ctx:
        report = ctx.report
        ctx.report = lambda step, metrics: (report(step, metrics), step == 3 and stepped.set())
        train(job, ctx)


def _forget_the_end(job) -> None:
    (run_folder(job) / "result.json").unlink()
    (run_folder(job) / "trained.json").unlink()  # with it, the run would keep its saved model


def _resume_counting_bytes(rank: int, job) -> tuple[Counter[str], int]:
    """The bytes hashed by file, and all bytes that this process read while it resumed."""
    hashed, sha256, resume, read = Counter[str](), files.sha256_file, trainers.Trainer._resume, []

    def count_read() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])

    def counted_resume(trainer, *args):
        files.sha256_file = lambda path: (hashed.update({path.name: path.stat().st_size}), sha256(path))[1]
        before = count_read()
        state = resume(trainer, *args)
        read.append(count_read() - before)
        files.sha256_file = sha256
        return state

    trainers.Trainer._resume = counted_resume
    with torchrun_context(run_folder(job)) as ctx:
        train(job, ctx)
    return hashed, read[0]


@pytest.mark.slow
def test_a_checkpoint_is_written_beside_the_steps_and_read_by_its_own_ranks(job, tmp_path):
    config = AutoConfig.from_pretrained(folder := tiny_model_folder(tmp_path / "wide"))
    config.intermediate_size = 16384  # so that weights outweigh metadata
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    one = job("one", model=folder, resources__async_checkpoints=True)
    run_ranks(2, _train_with_a_held_disk, one)
    losses, (first, last) = curve(one), list_committed(run_folder(one))
    with (last / "shards/__1_0.distcp").open("r+b") as file:  # only rank 1 can notice
        file.write(b"corrupt")
    _forget_the_end(one)

    found = run_ranks(2, _resume_counting_bytes, one)
    assert curve(one) == losses, "the checkpoint holds the weights of its step"
    for rank, (hashed, _) in enumerate(found):
        size = (first / f"shards/__{rank}_0.distcp").stat().st_size
        assert hashed[f"__{rank}_0.distcp"] == 2 * size, "once in each of the two checkpoints"
        assert f"__{1 - rank}_0.distcp" not in hashed
    assert "progress.json" in found[0][0] and "progress.json" not in found[1][0]

    _forget_the_end(one)
    for rank, (_, read) in enumerate(run_ranks(2, _resume_counting_bytes, one)):
        size = (last / f"shards/__{rank}_0.distcp").stat().st_size
        assert 2 * size * 0.9 < read < 2.2 * size, "hashed and loaded; the rest is metadata and read-ahead"


def _train_in_parts(rank: int, job, full_disk: bool = False):
    """Trains with small weight files and no way to load a whole model. Returns the files that this rank wrote."""
    written, write = set(), weight_files._TensorFile.write

    def record(file, tensors) -> None:
        if full_disk and rank == 1:
            raise OSError(28, "No space left on device")
        if file.path.is_relative_to(run_folder(job)):  # not the trial save at the start
            written.add(file.path.name)
        write(file, tensors)

    weight_files.MAX_FILE_BYTES, weight_files._TensorFile.write, models.load_model = 40_000, record, None
    with torchrun_context(run_folder(job), retry=Retry(total_s=0)) as ctx:
        return train(job, ctx), written


@pytest.mark.parametrize("strategy", ["fsdp2", pytest.param("zero 3", marks=pytest.mark.slow)])
def test_experts_are_loaded_saved_and_evaluated_without_a_whole_model(job, tmp_path, strategy):
    changes = {"model": tiny_family_folder(tmp_path / "experts", "qwen3_moe"), "evaluate": {"tasks": ["loss"]}}
    changes |= {"train__router_aux_loss_coef": 0.0}
    alone, both = job("alone", 1, **changes), job("both", sharding=sharding(strategy, tmp_path), **changes)
    expected = run_here(alone, tmp_path / "scratch")
    (found, first), (_, second) = run_ranks(2, _train_in_parts, both)
    assert first and second and not first & second
    assert {path.name for path in (run_folder(both) / "model").glob("*.safetensors")} == first | second
    for name in ("eval.loss", "base.loss"):
        assert found.metrics[name] == pytest.approx(expected.metrics[name], abs=1e-5)
    assert expected.metrics["eval.loss"] < expected.metrics["base.loss"] - 0.01
    saved, other = (AutoModelForCausalLM.from_pretrained(run_folder(one) / "model") for one in (both, alone))
    torch.testing.assert_close(saved.state_dict(), other.state_dict(), atol=1e-4, rtol=0)


@pytest.mark.slow
def test_a_full_disk_of_one_rank_ends_all_with_its_error_and_leaves_no_model(job):
    one = job("one")
    found = collect_outcomes(2, _train_in_parts, one, True)
    assert [type(error) for error in found] == [CheckpointError] * 2 and "No space left" in str(found[0])
    assert not (run_folder(one) / "model").exists()
    assert train_ranks(one).status == "succeeded" and not list(run_folder(one).glob(".*.tmp"))


@pytest.mark.slow
@pytest.mark.parametrize(("adapter", "strategy"), [("lora", "fsdp2"), ("full", "fsdp2"), ("lora", "zero 3")])
def test_the_best_step_is_evaluated_on_the_shards_and_generates_on_an_engine(job, tmp_path, adapter, strategy):
    changes = {"adapter": adapter, "train__load_best_model_at_end": True, "train__eval_steps": 1}
    changes |= {"train__learning_rate": 0.3, "train__lr_scheduler_type": "constant", "train__divergence_factor": 1e9}
    evaluate = {"tasks": ["loss", "exact_match"], "max_new_tokens": 6}
    alone = job("alone", 1, evaluate=evaluate, **changes)
    engine = {"engine": {"name": "native", "max_length": 128}}
    both = job("both", sharding=sharding(strategy, tmp_path), evaluate=evaluate | engine, **changes)
    expected, (found, _) = run_here(alone, tmp_path / "scratch"), run_ranks(2, _train_in_parts, both)[0]
    assert found.metrics["train.best_step"] == expected.metrics["train.best_step"] < 4
    assert found.metrics["base.loss"] == pytest.approx(expected.metrics["base.loss"], abs=1e-5)
    assert found.metrics["eval.perplexity"] == pytest.approx(math.exp(min(curve(both, "eval.loss"))), rel=1e-4)
    assert read_completions(run_folder(both)) == read_completions(run_folder(alone))


def test_an_engine_generates_what_the_trained_model_does(job, tmp_path):
    evaluate = {"tasks": ["loss", "exact_match"], "max_new_tokens": 6}
    plain = job("plain", 1, adapter="lora", evaluate=evaluate)
    other = job("other", 1, adapter="lora", evaluate=evaluate | {"engine": {"name": "native", "max_length": 128}})
    expected, found = (run_here(one, tmp_path / "scratch").metrics for one in (plain, other))
    names = [name for name in expected if name.startswith(("eval.", "base."))]
    assert [found[name] for name in names] == [expected[name] for name in names]
    assert read_completions(run_folder(other)) == read_completions(run_folder(plain))
    with pytest.raises(ConfigError, match=r"set `evaluate.engine.max_length=\d+`"):
        make_plan(other.changed({"evaluate.engine.max_length": 16}))


def test_a_large_result_is_linked_into_its_artifact_and_never_overwritten(job, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "LARGE_BYTES", 100_000)
    one = job("one", 1, output={"artifact": "kept"})
    run_here(one, tmp_path / "scratch")
    weights = run_folder(one) / "model" / "model.safetensors"
    assert weights.stat().st_nlink == 2 and not weights.stat().st_mode & 0o222
    _forget_the_end(one)
    run_here(one, tmp_path / "scratch")
    assert weights.stat().st_nlink == 1, "saved again, as another file"
    artifacts = Artifacts(open_store(one.storage))
    artifacts.verify(artifacts.find("kept"))
