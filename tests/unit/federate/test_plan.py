"""Planning by a site's speed, memory and bandwidth, and by layer importance."""

from __future__ import annotations

import math
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.optimize import LinearConstraint, milp

from lmray.errors import CapacityError, ConfigError
from lmray.evaluate.prepare import prepare_evaluation
from lmray.federate import prepare, site_worker
from lmray.federate.plan import (
    BITS,
    RANK_UTILITY_SCALE,
    RoundTiming,
    SiteCapacity,
    SitePlan,
    allocate_ranks,
    choose_auto_ranks,
    plan_sites,
    rebalance_plans,
)
from lmray.federate.program import make_train_request
from lmray.federate.record import SiteState, read_rounds
from lmray.job import Planning
from lmray.models.loading import quantization
from lmray.models.ops.low_rank_mean import LowRank
from lmray.train.planning.plan import make_plan
from tests.unit.federate.conftest import MACHINE


@pytest.fixture
def job(make):
    """Batch size 8, in two micro-batches."""
    found = make(job={"train__per_device_train_batch_size": 4, "train__gradient_accumulation_steps": 2})
    return found.model_copy(update={"plan": Planning()})


def means(job, **of_sites):
    """Identical capacities for all sites, except for the per-site field values in `of_sites`."""
    whole = SiteCapacity(job.sites[0], 100, 0.1, 2**30, 2**20, None, 10**6)
    return [
        replace(whole, site=site, **{name: values[at] for name, values in of_sites.items()})
        for at, site in enumerate(job.sites)
    ]


def test_slower_sites_get_fewer_then_smaller_steps(job):
    plans = plan_sites(job, means(job, row_s=(0.1, 0.2, 0.49)))
    assert [(one.steps, one.rows) for one in plans.values()] == [(2, 8), (1, 8), (1, 3)]
    assert [one.limit for one in plans.values()] == ["", "speed", "speed"]
    assert all(one.seconds <= 1.2 * plans["site0"].seconds for one in plans.values())


def test_sites_shuffle_with_different_seeds_unless_their_stored_plans_had_one(job):
    def list_seeds(plans, number):
        requests = [make_train_request(job, SiteState(), plan, number, b"") for plan in plans]
        return [job.job.changed(dict(request.changes)).train.seed for request in requests]

    plans = list(plan_sites(job, means(job)).values())
    assert len({*list_seeds(plans, 1), *list_seeds(plans, 2)}) == 2 * len(plans)
    assert list_seeds(plans, 1)[0] == job.job.train.seed

    stored = [SitePlan(**{key: value for key, value in asdict(plan).items() if key != "seed_offset"}) for plan in plans]
    assert set(list_seeds(stored, 2)) == {job.job.train.seed + 1}


def test_learning_rate_scales_with_number_of_sites(job):
    def rates(job, count):
        plans = plan_sites(job, means(job)[:count])
        found = [
            make_train_request(job, SiteState(), plan, number, b"").changes
            for plan in plans.values()
            for number in (1, 2)
        ]
        return {one["train.learning_rate"] for one in found}

    job = job.model_copy(
        update={"job": job.job.changed({"train.lr_scheduler_type": "constant", "train.warmup_ratio": 0})}
    )
    peak = job.job.train.learning_rate
    assert rates(job, 1) == {peak} and rates(job, 3) == {peak * math.sqrt(3)}
    assert rates(job.model_copy(update={"plan": Planning(scale_learning_rate=False)}), 3) == {peak}
    assert rates(job.model_copy(update={"plan": None}), 3) == {peak}


def test_low_memory_shrinks_micro_batch_not_batch(job):
    limit = 2**30 + 3 * 2**20
    plans = plan_sites(job, means(job, memory_bytes=(None, int(limit / 0.9) + 2, None)))
    assert (plans["site1"].rows, plans["site1"].micro_batch, plans["site1"].limit) == (8, 2, "memory")
    with pytest.raises(CapacityError, match=r"site `site2`: needs 1.0 GiB at batch size 1\n  allowed: 512.0 MiB"):
        plan_sites(job, means(job, memory_bytes=(None, None, 2**29)))


@pytest.fixture
def large(monkeypatch):
    """Pretends that tiny models need 4 GiB of float32 weights and 1 GiB of activations. Returns the model configs that
    were planned."""
    models = []

    def planned(job, *arguments, **options):
        models.append(job.model)
        plan = make_plan(job, *arguments, **options)
        weights = 2**30 * BITS[job.model.quantization or plan.dtype] // 8
        activations = 0 if job.train.gradient_checkpointing else 2**30
        return replace(plan, memory_bytes={"total": 2**29 + weights + activations})

    monkeypatch.setattr(prepare, "make_plan", planned)
    return models


def test_low_memory_site_uses_smaller_dtype(make, run, large, monkeypatch):
    job, log, evaluated = make(plan={}), [], set()

    def prepared(one):
        evaluated.add((one.name, one.model.dtype))
        return prepare_evaluation(one)

    monkeypatch.setattr(site_worker, "prepare_evaluation", prepared)
    sites = [one.model_copy(update={"memory_gb": size}) for one, size in zip(job.sites, (None, 4, 4), strict=True)]
    result, requests = run(job.model_copy(update={"sites": tuple(sites)}), log, replace(MACHINE, cpu_bfloat16="AMX"))
    dtypes = {name: request.changes.get("model.dtype") for name, request in requests}
    assert dtypes == {"site0": None, "site1": "bfloat16", "site2": "bfloat16"}
    assert evaluated == {("site0", "float32"), ("site1", "bfloat16"), ("site2", "bfloat16")}
    lines = [line.split() for line in log[0].splitlines()]
    bits = lines[0].index("bits")
    assert [line[bits] for line in lines[1:]] == ["32", "16", "16"]
    rounds = read_rounds(Path(result.run))
    assert all(one.counts for one in rounds) and rounds[-1].best_loss < rounds[0].best_loss


def test_gradient_checkpointing_precedes_quantization(make, large):
    job = make(plan={})
    means = prepare.inspect_site(job, job.sites[0].model_copy(update={"memory_gb": 6}), [MACHINE]).capacity
    assert (means.bits, means.weights) == (32, {"train.gradient_checkpointing": True})


@pytest.mark.parametrize(("memory_gb", "bits"), [(4, 8), (1.5, 4)])
def test_site_without_native_bfloat16_quantizes(make, run, large, wide_model, memory_gb, bits):
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")
    job = make(count=2, plan={}, job={"model__source": str(wide_model)})
    small = job.sites[1].model_copy(update={"memory_gb": memory_gb})
    rounds = read_rounds(Path(run(job.model_copy(update={"sites": (job.sites[0], small)}))[0].run))
    assert rounds[-1].standing["site1"].plan["bits"] == bits and rounds[-1].best_loss < rounds[0].best_loss
    assert all(one.sites["site1"].state == "counted" for one in rounds)


@pytest.mark.parametrize("plan", [{}, None])
def test_site_that_never_fits_is_rejected(make, run, large, plan, monkeypatch):
    monkeypatch.setattr(quantization, "is_installed", lambda name: False)  # 8 and 4 bits need bitsandbytes
    job = make(plan=plan)
    job = job.model_copy(update={"sites": (job.sites[0], job.sites[1].model_copy(update={"memory_gb": 2}))})
    with pytest.raises(CapacityError, match=r"site `site1`: needs .* GiB at batch size 1"):
        run(job)
    assert {one.quantization for one in large} == ({None, "int8", "nf4"} if plan == {} else {None})
    assert {one.dtype for one in large} == {"float32"}, "its CPU would take many times as long in bfloat16"


def test_low_bandwidth_lowers_rank(job):
    sites = [
        one.model_copy(update={"bandwidth_mbps": speed}) for one, speed in zip(job.sites, (None, 100, 8), strict=True)
    ]
    job = job.model_copy(update={"sites": tuple(sites)})
    plans = plan_sites(job, means(job))
    assert [one.rank for one in plans.values()] == [4, 4, 1] and plans["site2"].limit == "bandwidth"


def test_auto_ranks_follow_speed(job):
    job = job.changed({"local_steps": 8, "job.adapter.r": 8})
    capacities = means(job, row_s=(0.1, 0.24, 2.0))
    plain = plan_sites(job, capacities)
    auto = plan_sites(job.changed({"plan.ranks": "auto"}), capacities)
    assert [one.rank for one in plain.values()] == [8, 8, 8]
    assert [one.rank for one in auto.values()] == [8, 4, 2]
    assert [(one.steps, one.rows) for one in auto.values()] == [(one.steps, one.rows) for one in plain.values()]


def test_auto_ranks_adapt_the_same_layers_at_all_sites(job):
    job = job.changed({"local_steps": 8, "job.adapter.r": 8, "plan.ranks": "auto"})
    plans = plan_sites(job, means(job, row_s=(0.1, 0.1, 2.0)))
    plans["site1"] = replace(plans["site1"], steps=4)  # it turned out slower
    sizes = {"idle": 0.001, "usual": 1.0, "busy": 3.0}
    update = {name: LowRank(size * torch.ones(8, 1), torch.ones(1, 8)) for name, size in sizes.items()}
    found = choose_auto_ranks(job, plans, [update])
    assert [list(one.ranks.values()) for one in found.values()] == [[0, 8, 16], [0, 4, 8], [0, 2, 4]]
    assert found["site2"].to_overrides()["adapter.target_modules"] == ["busy", "usual"]

    joined = choose_auto_ranks(job, found | {"site0": plans["site0"]}, [{"usual": update["usual"]}])
    assert joined == {"site0": found["site0"]}


@pytest.mark.parametrize("change", [{"aggregator": "fedavg"}, {"job.adapter.rank_pattern": {"q_proj": 2}}])
def test_auto_ranks_refuse_what_they_would_ignore(job, change):
    with pytest.raises(ConfigError, match=r"plan\.ranks: \[\]"):
        job.changed({"plan.ranks": "auto", **change})


def test_sites_refuse_to_train_decisions(job):
    with pytest.raises(ConfigError, match="do not train decisions"):
        job.changed({"sites": [{"name": "north", "data": [{"source": "rows.jsonl", "mapping": "decision"}]}]})


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "targets"), [("auto", "all-linear"), ([2, 4, 8], ["q_proj", "up_proj"])])
def test_sites_train_with_ranks_by_importance(make, run, ranks, targets):
    plan = {"ranks": ranks, "replan_threshold": 0.01}
    job = make(count=2, plan=plan, job={"adapter__target_modules": targets})
    job = job.model_copy(update={"sites": (job.sites[0], job.sites[1].model_copy(update={"cpus": 0.25}))})

    def time_by_examples(site, request, reply):
        times = dict.fromkeys(("seconds", "step_seconds", "cpu_seconds"), reply.numbers["samples"])
        return replace(reply, numbers=reply.numbers | times)

    result, requests = run(job, tamper=time_by_examples)
    rounds = read_rounds(Path(result.run))
    assert all(site.state == "counted" for one in rounds for site in one.sites.values())
    assert rounds[-1].best_loss < rounds[0].best_loss
    assert all(("adapter.rank_pattern" in request.changes) == (request.round > 1) for _, request in requests)
    last = {name: request.changes["adapter.r"] for name, request in requests}
    assert last == {"site0": 4, "site1": 1 if ranks == "auto" else 4}


def test_slow_site_is_replanned_with_less_work(job):
    plans = plan_sites(job, means(job))
    options = {"threshold": 0.2, "local_steps": 2}
    assert rebalance_plans(plans, dict.fromkeys(plans, RoundTiming(10.0)), **options) == {}, "all were slower alike"
    found = rebalance_plans(
        plans, {"site0": RoundTiming(10.0), "site1": RoundTiming(11.0), "site2": RoundTiming(160.0)}, **options
    )
    assert [*found] == ["site2"] and (found["site2"].steps, found["site2"].rows) == (1, 1)
    again = rebalance_plans(
        plans | found, {"site0": RoundTiming(10.0), "site1": RoundTiming(10.0), "site2": RoundTiming(2.0)}, **options
    )
    assert again["site2"].rows * again["site2"].steps > 1, "it was another job that had slowed it down"


def test_overhead_counts_toward_round_time(job):
    plans = plan_sites(job, means(job))
    plans = {name: replace(one, steps=16 if name == "site0" else 4, rows=4) for name, one in plans.items()}
    timings = {"site0": RoundTiming(62.0, 5.0), "site1": RoundTiming(60.0, 3.0), "site2": RoundTiming(74.0, 18.0)}
    found = rebalance_plans(plans, timings, threshold=0.2, local_steps=16)
    assert [*found] == ["site2"] and (found["site2"].steps, found["site2"].rows) == (3, 4)
    assert found["site2"].seconds == pytest.approx(18 + 74 * 3 / 4)
    none = rebalance_plans(plans, timings | {"site2": RoundTiming(74.0, 100.0)}, threshold=0.2, local_steps=16)
    assert (none["site2"].steps, none["site2"].rows) == (1, 1), "every site gets at least one step"


def test_ranks_follow_importance_within_budget():
    torch.manual_seed(3)
    sizes, levels, rank = [(8, 8), (8, 24), (24, 8), (16, 16), (8, 40)], (0, 2, 4, 8), 3
    learned = [{f"layer{at}": LowRank(torch.randn(o, 2) * 3**at, torch.randn(2, i)) for at, (o, i) in enumerate(sizes)}]
    found = allocate_ranks(learned, levels, rank)
    costs, uses = [o + i for o, i in sizes], [float(one.to_dense().norm()) for one in learned[0].values()]
    budget = rank * sum(costs)
    assert sum(cost * r for cost, r in zip(costs, found.values(), strict=True)) <= budget

    def use(ranks) -> float:
        return sum(one * np.log1p(r / RANK_UTILITY_SCALE) for one, r in zip(uses, ranks, strict=True))

    pairs = list(product(range(len(sizes)), levels))
    each = np.array([[float(at == layer) for at, _ in pairs] for layer in range(len(sizes))])
    bounds = [LinearConstraint(each, 1, 1), LinearConstraint([[costs[at] * r for at, r in pairs]], 0, budget)]
    best = milp(
        [-uses[at] * np.log1p(r / RANK_UTILITY_SCALE) for at, r in pairs],
        integrality=np.ones(len(pairs)),
        bounds=(0, 1),
        constraints=bounds,
    )
    assert use(found.values()) >= 0.95 * -best.fun
    assert found["layer4"] == max(found.values())
