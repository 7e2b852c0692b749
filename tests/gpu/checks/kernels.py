"""The GPU-only kernels: each passes the check that a run makes before its first step, and how long that takes, first
with compilation and then without. Folded LoRA and Liger give the loss and gradient norm of the stock modules."""

from __future__ import annotations

import time
from dataclasses import replace
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

from place import NotHereError, Place, curve, how, speed_rows

from lmray.models.kernels.attention import FLEX, VARLEN, has_varlen_attention
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.startup_checks.kernel_check import check_kernels

MAX_DIFFERENCE = 2e-2
"""Relative, in bfloat16, whose rounding is 4e-3."""


def check(place: Place) -> tuple[str, dict[str, Any]]:
    data = place.data("kernels", speed_rows(8, 200))
    settings = ("model.dtype=auto", "train.max_steps=2", "train.per_device_train_batch_size=4")
    settings += (
        "train.gradient_checkpointing=true",
        "train.prefix_sharing=on",
        "adapter.target_modules=[q_proj,down_proj]",
    )
    results = [
        place.train_here(place.job(f"kernels-{name}", data, *settings, f"model.kernels={name}"))
        for name in ("plain", "auto")
    ]
    plain, fast = ([*curve(result), *curve(result, "train.grad_norm")] for result in results)
    difference = max(abs(found / expected - 1) for found, expected in zip(fast, plain, strict=True))
    assert difference <= MAX_DIFFERENCE, f"{how(results[1])} with folded LoRA differs from plain by {difference:.1e}"
    seconds = time_checks(place.job("kernels", data, *settings)) if place.on_gpu else {}
    checks = "".join(
        f"; {name} checked in {first:.1f} s, then {again:.1f} s" for name, (first, again) in seconds.items()
    )
    return f"folded LoRA against plain: {difference:.1e}{checks}", {"difference": difference, "seconds": seconds}


def time_checks(job: Any) -> dict[str, list[float]]:
    prepared = prepare_training(job)
    plan = replace(make_plan(job, prepared), attention="sdpa", kernels="plain")
    if plan.dtype != "bfloat16":
        raise NotHereError("the kernels need an Ampere GPU or newer")
    support = prepared.packing_support
    cases = {VARLEN: (replace(plan, attention=VARLEN), prepared)} if has_varlen_attention() else {}
    for name, trait in {"sinks": {"has_sinks": True}, "soft cap": {"softcap": 50.0}}.items():
        with_trait = replace(prepared, packing_support=replace(support, traits=replace(support.traits, **trait)))
        cases[f"flex with {name}"] = replace(plan, attention=FLEX), with_trait
    if find_spec("liger_kernel"):
        cases["liger"] = replace(plan, kernels="liger"), prepared
    seconds: dict[str, list[float]] = {name: [] for name in cases}
    for name, (chosen, inputs) in [*cases.items()] * 2:
        started = time.perf_counter()
        checked = check_kernels(job, chosen, inputs, SimpleNamespace(device="cuda:0", world_size=1))
        assert checked is chosen, checked.warnings[-1]
        seconds[name].append(time.perf_counter() - started)
    return seconds
