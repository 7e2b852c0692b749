"""Preference methods: DPO, ORPO, SimPO and KTO."""

from __future__ import annotations

import math

import pytest
import torch

from lmray.components.adapters.lora import Lora
from lmray.components.methods._preference import PairLogprobs
from lmray.components.methods.dpo import Dpo
from lmray.components.methods.kto import Kto
from lmray.components.methods.orpo import Orpo
from lmray.components.methods.simpo import Simpo
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.data.tokenization.table import TokenizedExample
from lmray.errors import ConfigError, DataError
from lmray.models.loading.load import load_model
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.step.policy import Policy

LEARNED, BEFORE, TOKENS = [(-12.0, -9.0), (-3.0, -14.0)], [(-14.0, -8.0), (-4.0, -4.0)], [(6, 3), (2, 7)]


def sigmoid(value: float) -> float:
    return 1 / (1 + math.exp(-value))


def naive(method, policy, reference, tokens) -> float:
    """The papers' formulas for one pair, in float64."""
    (better, worse), (was_better, was_worse), (long, short) = policy, reference, tokens
    apart = (better - was_better) - (worse - was_worse)
    mean = better / long, worse / short
    if isinstance(method, Simpo):
        return -math.log(sigmoid(method.beta * (mean[0] - mean[1]) - method.gamma))
    if isinstance(method, Orpo):
        odds = [math.exp(one) / (1 - math.exp(one)) for one in mean]
        return -mean[0] - method.beta * math.log(sigmoid(math.log(odds[0] / odds[1])))
    if method.length_normalised or method.loss == "ipo":
        apart = (better - was_better) / long - (worse - was_worse) / short
    if method.loss == "ipo":
        return (apart - 1 / (2 * method.beta)) ** 2
    if method.loss == "hinge":
        return max(0.0, 1 - method.beta * apart)
    right, wrong, share = sigmoid(method.beta * apart), sigmoid(-method.beta * apart), method.label_smoothing
    if method.loss == "robust":
        return (-(1 - share) * math.log(right) + share * math.log(wrong)) / (1 - 2 * share)
    return -(1 - share) * math.log(right) - share * math.log(wrong)


@pytest.mark.parametrize(
    "method",
    [
        Dpo(),
        Dpo(beta=0.5, label_smoothing=0.1),
        Dpo(length_normalised=True),
        Dpo(loss="hinge"),
        Dpo(loss="ipo"),
        Dpo(loss="robust", label_smoothing=0.2),
        Simpo(),
        Orpo(beta=0.3),
    ],
    ids=repr,
)
def test_losses_match_the_papers(method):
    sides = PairLogprobs(
        torch.tensor(LEARNED), torch.tensor(BEFORE) if method.needs_reference else None, torch.tensor(TOKENS)
    )
    expected = [naive(method, *one) for one in zip(LEARNED, BEFORE, TOKENS, strict=True)]
    assert method.losses(sides).tolist() == pytest.approx(expected, rel=1e-5)


def test_label_smoothing_applies_to_some_losses_only():
    with pytest.raises(ValueError, match="not to `ipo`"):
        Dpo(loss="ipo", label_smoothing=0.1)


def test_reference_is_the_base_model_and_the_adapter_stays_trainable(tiny_model):
    base = load_model(tiny_model, "float32")
    rows = [tuple(TokenizedExample([*range(at, at + 5)], [-100, -100, *range(at + 2, at + 5)]) for at in (10, 20))]
    batch = collate(rows, pad_token_id=0)
    objective = Dpo().objective()
    with torch.no_grad():
        log_NV = torch.log_softmax(base(**batch.inputs, use_cache=False).logits[0].float(), -1)
    places = [[2, 3, 4], [7, 8, 9]]  # of the supervised tokens
    expected = [sum(float(log_NV[at - 1, batch.input_ids_BT[0, at]]) for at in places_) for places_ in places]
    model = Lora(r=2).attach(base.requires_grad_(False), seed=0)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.5)
    policy = Policy(Single().parallelize(model, lambda _: None, "cpu"), objective, max_grad_norm=1.0)
    before = policy.logprobs(batch, reference=True)
    assert before.tolist() == pytest.approx(expected, rel=1e-5) and not before.requires_grad
    now = policy.logprobs(batch)
    assert now.requires_grad and (now - before).abs().min() > 1e-3
    assert all(parameter.requires_grad for name, parameter in model.named_parameters() if "lora_" in name)


SHAPES = {"8x1": (8, 1, "plain"), "1x8": (1, 8, "plain"), "4x2": (4, 2, "fused")}


@pytest.mark.parametrize(("method", "shapes"), [("dpo", [*SHAPES]), ("simpo", ["8x1"]), ("orpo", ["8x1"])])
def test_margin_grows_and_micro_batch_size_and_kernels_do_not_change_losses(
    tiny_model, pairs, tmp_path, method, shapes
):
    found = {}
    for name in shapes:
        rows, accumulation, kernels = SHAPES[name]
        settings = {"method": method, "train__eval_steps": 3, "model__kernels": kernels}
        settings |= {"train__per_device_train_batch_size": rows, "train__gradient_accumulation_steps": accumulation}
        job = tiny_job(tiny_model, pairs, tmp_path / "store", name=name, **settings)
        found[name] = run_here(job, tmp_path / "scratch").metrics, curve(job), curve(job, "eval.preference_margin")
    metrics, losses, margins = found["8x1"]
    assert metrics["eval.preference_accuracy"] > 0.7 and margins[-1] > margins[0] and losses[-1] < losses[0]
    assert metrics["eval.chosen_logprob"] < 0
    for _, other, others in found.values():
        assert other == pytest.approx(losses, rel=1e-4) and others == pytest.approx(margins, rel=1e-3)


def test_resume_matches_uninterrupted_losses(tiny_model, pairs, tmp_path):
    whole, parts = (tiny_job(tiny_model, pairs, tmp_path, name=name, method="dpo") for name in ("whole", "parts"))
    run_here(whole, tmp_path / "scratch")
    run_here(parts, tmp_path / "scratch", stop_at=3)
    run_here(parts, tmp_path / "scratch")
    assert curve(parts) == curve(whole)


def test_invalid_data_and_adapters_are_rejected_before_loading_weights(tiny_model, tiny_data, pairs, tmp_path):
    job = tiny_job(tiny_model, pairs, tmp_path, method="dpo")
    with pytest.raises(ConfigError, match=r"reference model.*`full`"):
        make_plan(job.changed({"adapter": "full"}))
    assert make_plan(job.changed({"adapter": "full", "method": "simpo"})).steps == 6
    with pytest.raises(DataError, match="is not a pair"):
        make_plan(tiny_job(tiny_model, tiny_data, tmp_path, method="dpo"))
    same = write_jsonl(tmp_path / "same.jsonl", [{"prompt": "q", "chosen": "a", "rejected": "a"}] * 4)
    with pytest.raises(DataError, match="identical chosen and rejected"):
        make_plan(tiny_job(tiny_model, same, tmp_path, method="dpo", data__eval=None))
    long = write_jsonl(tmp_path / "long.jsonl", [{"prompt": "q", "chosen": "a", "rejected": "a" * 300}] * 4)
    with pytest.raises(DataError, match="no pair has two completions that fit"):
        make_plan(tiny_job(tiny_model, long, tmp_path, method="dpo", data__eval=None))


def test_kto_trains_on_unpaired_completions(tiny_model, tiny_data, pairs, tmp_path):
    """The KL estimate covers all micro-batches of a step, so their size does not change the losses."""
    rows = [
        {"prompt": f"say {word} {index}", "completion": text, "label": text != f"no {word}", "topic": f"t{index % 4}"}
        for index in range(12)
        for word, text in (("red", f"red {index}"), ("blue", "no blue"))
    ]
    data, found = write_jsonl(tmp_path / "marked.jsonl", rows), []
    for name, rows_, accumulation in (("8x1", 8, 1), ("1x8", 1, 8)):
        settings = {"train__per_device_train_batch_size": rows_, "train__gradient_accumulation_steps": accumulation}
        job = tiny_job(tiny_model, data, tmp_path / "store", name=name, method="kto", **settings)
        found.append((run_here(job, tmp_path / "scratch").metrics["eval.preference_accuracy"], curve(job)))
    assert found[0][0] > 0.7 and found[1][1] == pytest.approx(found[0][1], rel=1e-4)
    assert found[0][1][0] == pytest.approx(0.5) and found[0][1][-1] < 0.4
    with pytest.raises(DataError, match="has no label"):
        make_plan(tiny_job(tiny_model, pairs, tmp_path, method="kto"))


def test_kto_losses_are_relative_to_the_kl_estimate():
    method, rewards, wanted = Kto(beta=0.5, undesirable_weight=2.0), [1.0, -3.0], [True, False]
    found = method.losses(torch.tensor(rewards), torch.tensor(wanted), 2.0).tolist()
    assert found == pytest.approx([1 - sigmoid(0.5 * (1.0 - 2.0)), 2.0 * (1 - sigmoid(0.5 * (2.0 + 3.0)))])
    assert method.losses(torch.tensor(rewards), torch.tensor(wanted), -5.0)[0] == pytest.approx(1 - sigmoid(0.5))
