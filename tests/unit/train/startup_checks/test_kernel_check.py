"""The GPU-only kernels of a plan prove themselves before the first step. On a CPU, with stand-ins for the kernels."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from lmray.context import LocalContext
from lmray.models.kernels.attention import FLEX, VARLEN, has_varlen_attention
from lmray.models.kernels.packing_support import AttentionTraits
from lmray.store.storage.retry import Retry
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.startup_checks.kernel_check import check_kernels
from tests.cpu_kernels import use_cpu_kernels
from tests.support.ranks import run_ranks
from tests.support.torchrun import torchrun_context

pytestmark = pytest.mark.skipif(not has_varlen_attention(), reason="this PyTorch has no `varlen_attn` with windows")
PACKED = {"data__packing": True, "train__prefix_sharing": "on", "model__kernels": "plain", "train__max_steps": 3}
ALONE = SimpleNamespace(device="cpu", world_size=1)


@pytest.fixture(scope="module")
def planned(tiny_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("planned")
    job = tiny_job(tiny_model, write_jsonl(folder / "rows.jsonl", tiny_rows()), folder / "store", **PACKED)
    prepared = prepare_training(job)
    run_here(job, folder / "scratch")
    return job, replace(make_plan(job, prepared), attention=VARLEN), prepared


@pytest.mark.parametrize(
    ("kernel", "problem"),
    [
        (use_cpu_kernels, None),
        (nullcontext, "NotImplementedError"),  # the real one, which has no CPU kernel
        (lambda: use_cpu_kernels(window_shift=1), "the loss differs"),
    ],
    ids=["right", "raises", "wrong"],
)
def test_a_run_gives_the_same_curve_whatever_the_kernel_does(planned, tmp_path, kernel, problem):
    (plain, plan, prepared), messages = planned, []
    job = plain.changed({"storage": str(tmp_path)})
    ctx = LocalContext(run_folder(job), scratch=tmp_path / "scratch", retry=Retry(log=messages.append))
    with kernel() as calls:
        assert train(job, ctx, plan=plan, prepared=prepared).status == "succeeded"
    assert curve(job) == pytest.approx(curve(plain), abs=1e-5)
    recorded = json.loads((ctx.folder / "plan.json").read_text())
    if problem is None:
        assert (recorded["attention"], recorded["warnings"], messages) == (VARLEN, [*plan.warnings], [])
        assert len(calls) > 4 + 2 * plan.steps, "the check's calls, the steps', and those of the validation"
    else:
        assert recorded["attention"] == "sdpa" and problem in recorded["reasons"]["attention"]
        assert problem in recorded["warnings"][-1] and recorded["warnings"][-1] in messages[0]


@pytest.mark.parametrize("dtype", ["bfloat16", pytest.param("float16", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("fault", "problem"), [({}, None), ({"window_shift": -1}, "differs"), ({"gradient_factor": 0.5}, "the gradient")]
)
def test_rounding_passes_and_faults_do_not(planned, dtype, fault, problem):
    job, plan, prepared = planned
    with use_cpu_kernels(**fault):
        checked = check_kernels(job, replace(plan, dtype=dtype), prepared, ALONE)
    assert checked.attention == ("sdpa" if problem else VARLEN)
    assert problem is None or problem in checked.warnings[-1]


@pytest.mark.parametrize("trait", [{"softcap": 50.0}, {"has_sinks": True}], ids=str)
@pytest.mark.parametrize("ignores_trait", [False, True])
def test_flex_attention_is_checked_with_what_it_was_chosen_for(planned, trait, ignores_trait):
    job, plan, prepared = planned
    support = replace(prepared.packing_support, traits=AttentionTraits(4, 2, 16, **trait))
    with use_cpu_kernels(ignores_traits=ignores_trait) as calls:
        plan = replace(plan, attention=FLEX, dtype="bfloat16")
        checked = check_kernels(job, plan, replace(prepared, packing_support=support), ALONE)
    assert set(calls) == {"flex"} and checked.attention == ("sdpa" if ignores_trait else FLEX), checked.warnings


def check_on_rank(rank: int, job) -> tuple[str, str]:
    prepared = prepare_training(job)
    plan = replace(make_plan(job, prepared), attention=VARLEN)
    with torchrun_context(run_folder(job)) as ctx, use_cpu_kernels(gradient_factor=0.0 if rank == 1 else 1.0):
        checked = check_kernels(job, plan, prepared, ctx)
    return checked.attention, checked.warnings[-1]


@pytest.mark.slow
def test_all_ranks_fall_back_if_one_fails(planned):
    first, second = run_ranks(2, check_on_rank, planned[0])
    assert first == second and first[0] == "sdpa" and "worker 1" in first[1]
