"""Weight averaging: the result against a naive float64 average, across a resume, and what it is refused with."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from lmray.config import Document, decode, dump
from lmray.context import LocalContext
from lmray.errors import ConfigError
from lmray.job import FederateJob
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.program import train

CONSTANT = {"train__lr_scheduler_type": "constant", "train__eval_steps": 1}


@pytest.fixture(scope="module")
def make(tiny_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("averaging")
    data = write_jsonl(folder / "rows.jsonl", tiny_rows())
    return lambda name, **changes: tiny_job(tiny_model, data, folder / "store", name=name, **CONSTANT | changes)


@pytest.fixture(scope="module")
def plain(make, tmp_path_factory):
    """A run without averaging, and its LoRA factors after each of its six steps, in float64."""
    job, steps = make("plain"), []
    for step in range(1, 7):
        train(job, LocalContext(run_folder(job), scratch=tmp_path_factory.mktemp("scratch")), until=step)
        steps.append(flatten(run_folder(job) / f"checkpoint-{step:08d}" / "weights.safetensors"))
    return job, steps


def flatten(path) -> torch.Tensor:
    return torch.cat([tensor.double().flatten() for _, tensor in sorted(load_file(path).items())])


def read_result(job) -> torch.Tensor:
    return flatten(run_folder(job) / "adapter" / "adapter_model.safetensors")


def average_naively(steps: list[torch.Tensor], decay: float | None) -> torch.Tensor:
    if decay is None:
        return torch.stack(steps).mean(0)
    factors = [decay ** (len(steps) - 1)] + [(1 - decay) * decay**age for age in reversed(range(len(steps) - 1))]
    return torch.stack([factor * weights for factor, weights in zip(factors, steps, strict=True)]).sum(0)


@pytest.mark.parametrize(("fraction", "decay", "count"), [(0.5, None, 3), (1.0, 0.7, 6)], ids=["swa", "ema"])
def test_resumed_run_saves_and_evaluates_the_naive_average(make, plain, tmp_path, fraction, decay, count):
    averaging = {"last_fraction": fraction, "ema_decay": decay}
    job = make(f"last-{count}", train__weight_averaging=averaging, evaluate={"tasks": ["loss"]})
    assert run_here(job, tmp_path, stop_at=5).status == "stopped"
    metrics = run_here(job, tmp_path).metrics
    unaveraged, steps = plain
    torch.testing.assert_close(read_result(job), average_naively(steps[-count:], decay), atol=1e-7, rtol=0)
    assert (read_result(job) - steps[-1]).abs().max() > 1e-3
    assert curve(job) == curve(unaveraged), "evaluations put the last weights back"
    is_same = [
        ours == theirs for ours, theirs in zip(*(curve(one, "eval.loss") for one in (job, unaveraged)), strict=True)
    ]
    assert is_same == [True] * (7 - count) + [False] * (count - 1)
    assert metrics["eval.loss"] == pytest.approx(curve(job, "eval.loss")[-1], abs=1e-6)
    assert metrics["train.averaged_steps"] == count


def test_best_model_is_the_average_at_the_best_step(make, plain, tmp_path, monkeypatch):
    losses = iter([5.0, 4.0, 1.0, 2.0, 3.0, 4.0])
    monkeypatch.setattr("lmray.train.trainer.Trainer._evaluate_loss", lambda _: next(losses))
    job = make("best", train__weight_averaging={"last_fraction": 1.0}, train__load_best_model_at_end=True)
    metrics = run_here(job, tmp_path).metrics
    assert metrics["train.best_step"] == metrics["train.averaged_steps"] == 3
    torch.testing.assert_close(read_result(job), average_naively(plain[1][:3], None), atol=1e-7, rtol=0)


def test_plan_counts_the_average(make):
    off, on = make_plan(make("off")), make_plan(make("on", train__weight_averaging={}))
    size = 4 * on.model.trainable_parameters
    assert on.memory_bytes["averaged"] == on.disk_bytes["checkpoint"] - off.disk_bytes["checkpoint"] == size
    assert "averaged" not in off.memory_bytes and off.fields["train.weight_averaging"] is None
    assert on.run_key != off.run_key


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("method", {"name": "atp", "remaining": 0.6, "search": "joint"}),
        ("adapter", {"name": "adalora"}),
        ("adapter", {"name": "lisa"}),
        ("train__optim", {"name": "schedule_free_adamw"}),
        ("sharding", {"name": "deepspeed"}),
    ],
)
def test_what_cannot_be_averaged_is_refused(make, field, value):
    with pytest.raises(ConfigError, match=rf"(?s)weight_averaging.*`{value['name']}`.*weight_averaging: null"):
        make("refused", train__weight_averaging={}, **{field: value})


def test_federation_refuses_it(make):
    site_job = dump(make("site", train__weight_averaging={}))
    tree = {"kind": "federate", "name": "sites", "job": site_job, "sites": [{"name": "a"}]}
    with pytest.raises(ConfigError, match=r"job\.train\.weight_averaging: null"):
        decode(FederateJob, Document("federation", tree))
