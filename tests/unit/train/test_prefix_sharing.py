"""Runs with prefix sharing and cached reference log-probabilities: their plans, their curves and the work they save."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from lmray.data.batching.prefix_sharing import PrefixSharing
from lmray.errors import ConfigError
from lmray.testing.families import tiny_family_folder, write_image_rows
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.train import program
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.planning.plan import make_plan
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.step.policy import Policy

GRPO = {"name": "grpo", "rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_prompts": 2}
GRPO |= {"num_generations": 4, "max_completion_length": 4, "num_iterations": 2, "beta": 0.05}


@pytest.fixture
def job(tiny_model, tmp_path):
    def make(method: Any = "sft", *, prefix: str = "be brief and kind, then ", **changes: Any):
        rows: list[dict[str, Any]] = [{"prompt": f"{prefix}{at} is red", "topic": f"t{at % 4}"} for at in range(8)]
        for at, row in enumerate(rows):
            if method in ("dpo", "simpo", "orpo", "reward"):
                row |= {"chosen": f"red {at}", "rejected": "no"}
            else:
                row |= {"completion": f"red {at}" if prefix else f"{at} " * 80}
                row |= {"label": at % 3 > 0} if method == "kto" else {}
        data = write_jsonl(tmp_path / "rows.jsonl", rows)
        settings = {"method": GRPO if method == "grpo" else method, "train__max_steps": 4, **changes}
        return tiny_job(tiny_model, data, tmp_path / "store", **settings)

    return make


@pytest.mark.parametrize(
    ("method", "changes"),
    [
        ("sft", {"data__packing": True, "data__max_length": 128, "model__kernels": "plain"}),
        ("dpo", {}),
        ("grpo", {"train__gradient_accumulation_steps": 2}),
        ("reward", {"model__kernels": "plain"}),
        *(pytest.param(method, {}, marks=pytest.mark.slow) for method in ("simpo", "orpo", "kto")),
        pytest.param("sft", {"adapter": "full", "prefix": "be brief " * 9}, marks=pytest.mark.slow),
    ],
)
def test_curve_is_unchanged_and_the_setting_may_change_on_resume(job, tmp_path, monkeypatch, method, changes):
    tokens, attach = Counter[str](), PrefixSharing.attach_tree

    def count(*args: Any):
        batch = attach(*args)
        tokens.update(all=batch.num_tokens, computed=batch.num_computed_tokens)
        return batch

    monkeypatch.setattr(PrefixSharing, "attach_tree", count)
    unshared = job(method, name="unshared", train__prefix_sharing="off", **changes)
    run_here(unshared, tmp_path / "scratch")
    assert (
        run_here(job(method, train__prefix_sharing=False, **changes), tmp_path / "scratch", stop_at=1).status
        == "stopped"
    )
    assert not tokens
    run_here(shared := job(method, **changes), tmp_path / "scratch")
    assert tokens["computed"] < 0.7 * tokens["all"]
    for name in ("train.loss", "train.grad_norm", "train.tokens"):
        assert curve(shared, name) == pytest.approx(curve(unshared, name), abs=1e-5, rel=1e-5), name


def describe(job) -> str:
    return next(line for line in make_plan(job).lines() if line.startswith("prefixes"))


def test_plan_says_what_sharing_saves_or_that_it_does_not_pay(job):
    shared, unshared = make_plan(job()), make_plan(job(train__prefix_sharing="off"))
    assert shared.run_key == unshared.run_key and shared.flops.total < 0.8 * unshared.flops.total
    assert "on: about 39% fewer tokens" in describe(job())
    assert "off: it would save less than 10%" in describe(job(prefix=""))
    assert "on: about 2% fewer tokens" in describe(job(prefix="", train__prefix_sharing=True))
    assert "on: about 2.3 of a prompt's 4 completions" in describe(job("grpo"))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"adapter__lora_dropout": 0.1}, "dropout"),
        ({"train__neftune_noise_alpha": 5}, "NEFTune"),
        ({"adapter": {"name": "prompt_tuning", "num_virtual_tokens": 2}}, "virtual tokens"),
    ],
)
def test_inexact_setting_turns_it_off_or_is_an_error(job, changes, reason):
    assert "off: " in (line := describe(job(**changes))) and reason in line
    with pytest.raises(ConfigError, match=rf"train\.prefix_sharing: `on` .*{reason}"):
        make_plan(job(**changes, train__prefix_sharing="on"))


@pytest.mark.slow
@pytest.mark.parametrize(("family", "reason"), [("qwen3_5", "recurrent"), ("idefics3", "images")])
def test_recurrent_layers_and_images_turn_it_off(tiny_data, tmp_path, family, reason):
    model = tiny_family_folder(tmp_path / "model", family)
    data = write_image_rows(tmp_path / "images.jsonl", [[1], [2]]) if reason == "images" else tiny_data
    line = describe(tiny_job(model, data, tmp_path / "store", data__eval=None))
    assert "off: " in line and reason in line


def test_completions_of_a_prompt_stay_together_on_the_ranks():
    policy: Any = SimpleNamespace(
        prefix_sharing=PrefixSharing(keeps_groups=True), parallel=SimpleNamespace(context_parallel=1)
    )
    ranks: list[Any] = [SimpleNamespace(rank=rank, world_size=3) for rank in range(3)]
    collators = [MicroBatchCollator(policy, ctx, pad_token_id=0, micro_batch=2) for ctx in ranks]
    assert [each.select_local([9, 0, 4, 8, 1, 5, 2]) for each in collators] == [[0, 1, 2], [4, 5], [8, 9]]


@pytest.mark.parametrize("method", ["dpo", pytest.param("kto", marks=pytest.mark.slow)])
def test_reference_runs_once_per_example(job, tmp_path, monkeypatch, method):
    counts, compute = [], Policy.token_logprobs

    def count(policy: Policy, batch: Any, *, reference: bool = False):
        counts.append(reference * len(batch.completion_lengths))
        return compute(policy, batch, reference=reference)

    monkeypatch.setattr(Policy, "token_logprobs", count)
    cached, uncached = (job(method, name=name, train__eval_steps=2) for name in ("cached", "uncached"))
    run_here(cached, tmp_path / "scratch")
    assert sum(counts) == 2 * 8, "nearly three epochs of six pairs, and two evaluations of two"
    monkeypatch.setattr(program, "ReferenceCache", lambda *_, **__: TrainerCallback())
    run_here(uncached, tmp_path / "scratch")
    for name in ("train.loss", "eval.preference_margin"):
        assert curve(cached, name) == pytest.approx(curve(uncached, name), abs=1e-5, rel=1e-5), name
