"""No cross-example attention: for each installed attention, a packed step has the loss and gradient of an unpacked
one. So has one with shared prefixes, where the attention supports them."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from place import WORDS, Place, curve, plan_of

from lmray.models.kernels.attention import has_varlen_attention
from lmray.train.planning.plan import make_plan

ALLOWED = {"float32": 1e-4, "bfloat16": 5e-3}
"""Relative tolerance. Cross-example attention causes a difference of 2e-2."""


def check(place: Place) -> tuple[str, dict[str, Any]]:
    found: dict[str, float | str] = {}
    for attention in attentions(place):
        try:
            found[attention] = difference(place, attention)
        except Exception as error:
            found[attention] = f"{type(error).__name__}: {error}".splitlines()[0]
    figure = "; ".join(
        f"{name} {off:.1e}" if isinstance(off, float) else f"{name} {off}" for name, off in found.items()
    )
    wrong = [
        name for name, off in found.items() if not isinstance(off, float) or not off <= ALLOWED[dtype_of(name, place)]
    ]
    assert not wrong, f"{', '.join(wrong)}: packed and unpacked results differ. Relative differences: {figure}"
    return f"packed against unpacked, relative difference: {figure}", found


def attentions(place: Place) -> list[str]:
    flash = ["flash_attention_2"] if find_spec("flash_attn") else []
    varlen = ["varlen"] if has_varlen_attention() else []
    return ["auto", "sdpa", "eager", *([*varlen, "flex_attention", *flash] if place.on_gpu else [])]


def dtype_of(attention: str, place: Place) -> str:
    """float32, the most sensitive, except for FlashAttention, which `auto` selects on GPUs."""
    return (
        "bfloat16"
        if attention in ("varlen", "flash_attention_2") or (attention == "auto" and place.on_gpu)
        else "float32"
    )


def difference(place: Place, attention: str) -> float:
    """The larger of the relative differences in loss and in the gradient's norm."""
    rows = [
        ("say " + WORDS[index % 8] * (1 + index * 7 % 5), WORDS[index * 3 % 8] * (2 + index % 4)) for index in range(24)
    ]
    data, one = place.data("packing", rows), {}
    for way in ("alone", "packed", *(["shared"] if attention in ("sdpa", "varlen", "flex_attention") else [])):
        name, packing = f"packing-{attention.replace('_', '-')}-{way}", way != "alone"
        told = [
            f"model.attn_implementation={attention}",
            f"model.dtype={dtype_of(attention, place)}",
            "train.max_steps=1",
            f"train.prefix_sharing={'on' if way == 'shared' else 'off'}",
        ]
        told += ["data.max_length=200", f"data.packing={str(packing).lower()}", "train.max_grad_norm=1e9"]
        count = make_plan(place.job(name, data, *told)).data.rows  # several sequences, all in one micro-batch
        result = place.train_here(place.job(name, data, *told, f"train.per_device_train_batch_size={count}"))
        assert 1 < plan_of(result)["data"]["rows"] < len(rows) or not packing, "the rows are not packed"
        assert attention in ("auto", plan_of(result)["attention"]), plan_of(result)["reasons"]["attention"]
        one[way] = (*curve(result), *curve(result, "train.grad_norm"))
    return max(abs(value / alone - 1) for way in one for value, alone in zip(one[way], one["alone"], strict=True))
