"""Training in float16: loss scaling, overflow, the scale across a resume, and where `auto` chooses it. Also TF32."""

from __future__ import annotations

import json
import math
from dataclasses import replace

import pytest
import torch
from torch.amp.grad_scaler import GradScaler

from lmray.context import LocalContext
from lmray.errors import ConfigError, DivergenceError
from lmray.models import precision
from lmray.scheduling.resources.hardware import Machine
from lmray.store.storage.store import run_folder
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.callbacks.base import TrainerCallback
from lmray.train.planning.plan import make_plan
from lmray.train.program import train
from lmray.train.step import policy
from tests.twins import MARGIN, train_plainly

T4 = Machine("t4", 4, 1, 2**34, 2**34, gpu_float16=True, libraries=("deepspeed",))
A100 = replace(T4, name="a100", gpu_bfloat16=True)
ON_GPU = {"model__dtype": "auto", "resources": {"gpus_per_worker": 1}}
HALF = {"model__dtype": "float16"}


@pytest.fixture(scope="module")
def make(tiny_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("float16")
    data = write_jsonl(folder / "rows.jsonl", tiny_rows())
    return lambda name="plan", **changes: tiny_job(tiny_model, data, folder / "store", name=name, **changes)


@pytest.fixture(scope="module")
def exact(make, tmp_path_factory):
    run_here(job := make("float32"), tmp_path_factory.mktemp("scratch"))
    return job


def start_at(monkeypatch, scale: float, **settings) -> None:
    make = policy.GradScaler
    monkeypatch.setattr(policy, "GradScaler", lambda *args, **given: make(*args, scale, **settings, **given))


@pytest.fixture(scope="module")
def twins(make, exact, tmp_path_factory):
    """Losses and gradient norms of a plain training loop, by dtype."""
    run_here(start := make("start", train__max_steps=1, train__learning_rate=1e-30), tmp_path_factory.mktemp("start"))
    adapter, rates = run_folder(start) / "adapter", curve(exact, "train.learning_rate")
    return {dtype: train_plainly(exact, adapter, rates, dtype) for dtype in (torch.float64, torch.float16)}


def read_curves(job) -> torch.Tensor:
    return torch.tensor([curve(job), curve(job, "train.grad_norm")], dtype=torch.float64)


def test_float32_follows_the_float64_twin(exact, twins):
    torch.testing.assert_close(read_curves(exact), twins[torch.float64], rtol=1e-4, atol=0)


@pytest.mark.parametrize("kernels", ["plain", "fused"])
def test_overflow_halves_the_scale_and_loses_no_step(make, exact, twins, tmp_path, monkeypatch, kernels):
    start_at(monkeypatch, 2.0**24)
    job = make(kernels, **HALF, model__kernels=kernels, evaluate={"tasks": ["exact_match"], "max_new_tokens": 2})
    assert "eval.exact_match" in run_here(job, tmp_path).metrics
    scales = curve(job, "train.loss_scale")
    assert 2**10 < scales[0] < 2**24 and not curve(exact, "train.loss_scale")
    error, rounding = (
        (found / twins[torch.float64] - 1).abs().amax(dim=1) for found in (read_curves(job), twins[torch.float16])
    )
    assert (error <= MARGIN * rounding).all() and curve(job) != curve(exact), (error, rounding)

    monkeypatch.setattr(policy, "GradScaler", GradScaler)
    start_at(monkeypatch, scales[0])
    run_here(settled := make(f"{kernels}-settled", **HALF, model__kernels=kernels), tmp_path)
    assert torch.equal(read_curves(job), read_curves(settled)), "a step that overflowed leaves no trace"


def test_scaling_rescues_gradients_that_underflow(make, exact, tmp_path, monkeypatch):
    """As in a step of millions of tokens, each of which has a tiny share of the loss."""
    loss, norms = policy.Policy._loss, []
    monkeypatch.setattr(policy.Policy, "_loss", lambda *args: loss(*args) * 1e-6)
    for name in ("scaled", "unscaled"):
        run_here(job := make(name, **HALF, train__max_steps=1), tmp_path)
        norms.append(curve(job, "train.grad_norm")[0] * 1e6 / curve(exact, "train.grad_norm")[0])
        start_at(monkeypatch, 1.0)
    assert norms[0] == pytest.approx(1, rel=1e-2) and norms[1] < 0.5


def test_scale_and_its_growth_survive_a_resume(make, tmp_path, monkeypatch):
    start_at(monkeypatch, 4.0, growth_interval=2)
    whole, parts = (make(name, **HALF, adapter="full", train__learning_rate=1e-3) for name in ("whole", "parts"))
    run_here(whole, tmp_path)
    assert [run_here(parts, tmp_path, stop_at=stop_at).status for stop_at in (3, None)] == ["stopped", "succeeded"]
    assert curve(parts, "train.loss_scale") == curve(whole, "train.loss_scale") == [4, 4, 8, 8, 16, 16]
    assert curve(parts) == curve(whole)


def test_gradients_that_overflow_at_any_scale_are_a_divergence(make, tmp_path, monkeypatch):
    start_at(monkeypatch, 4.0)
    loss = policy.Policy._loss

    def overflowing(*args):
        (value := loss(*args)).register_hook(lambda grad: grad * math.inf)
        return value

    monkeypatch.setattr(policy.Policy, "_loss", overflowing)
    with pytest.raises(DivergenceError, match=r"step 1.*gradient norm is nan.*model\.dtype=float32"):
        run_here(job := make("diverges", **HALF), tmp_path)
    assert json.loads((run_folder(job) / "diverged.json").read_text())["metrics"]["train.loss_scale"] == "1.0"


def test_an_infinite_norm_of_finite_gradients_is_not_repeated_forever(make, tmp_path, monkeypatch):
    start_at(monkeypatch, 4.0)
    monkeypatch.setattr(torch.nn.utils, "clip_grad_norm_", lambda *_: torch.tensor(math.inf))
    with pytest.raises(DivergenceError, match="gradient norm is inf"):
        run_here(make("norm", **HALF), tmp_path)


def test_auto_is_float16_on_a_t4_but_not_for_a_stored_run(make, monkeypatch):
    job, pascal = make(**ON_GPU), replace(T4, gpu_float16=False)
    plans = [make_plan(job, machines=machines) for machines in ((T4,), (A100, T4), (A100,), (pascal,))]
    assert [plan.dtype for plan in plans] == ["float16", "float16", "bfloat16", "float32"]
    assert plans[0].memory_bytes["weights"] == plans[2].memory_bytes["weights"]
    resumed = make_plan(job, machines=(T4,), previous=plans[3].to_json())
    assert resumed.dtype == "float32" and "a new run would use float16" in resumed.warnings[0]
    monkeypatch.setattr(precision, "measure_flops", lambda dtype, device: 1.0)
    assert set(precision.with_measured_flops(T4, "auto", on_gpu=True).flops_per_s) == {"float32", "float16"}


def test_auto_avoids_float16_for_gemma3(make, tmp_path):
    job = make(**ON_GPU, model__source=str(tiny_family_folder(tmp_path / "gemma", "gemma3")))
    plan = make_plan(job, machines=(T4,))
    assert plan.dtype == "float32" and "`gemma3` is numerically unstable" in plan.reasons["dtype"]


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"sharding": "deepspeed"}, "deepspeed"),
        ({"adapter": {"name": "full", "master_weights": "never"}}, "master_weights"),
        ({"method": {"name": "atp", "remaining": 0.6, "multiple_of": 8, "search_fraction": 0.2}}, "atp"),
    ],
)
def test_what_cannot_be_scaled_is_refused_or_stays_in_float32(make, changes, named):
    plan = make_plan(make(**ON_GPU | changes), machines=(T4,))
    assert plan.dtype == "float32" and named in plan.reasons["dtype"]
    with pytest.raises(ConfigError, match=rf"(?s)model\.dtype.*{named}.*model\.dtype=auto"):
        make_plan(make(**ON_GPU | HALF | changes), machines=(T4,))


def test_flash_attention_is_refused_on_a_t4(make):
    with pytest.raises(ConfigError, match="Ampere"):
        make_plan(make(**ON_GPU, model__attn_implementation="flash_attention_2"), machines=(T4,))


def test_tf32_holds_during_the_run_and_is_named_where_it_has_no_effect(make, exact, tmp_path):
    class Reader(TrainerCallback):
        def on_step_begin(self, step):
            self.allowed = torch.backends.cuda.matmul.allow_tf32

    job, reader = make("tf32", train__tf32=True), Reader()
    train(job, LocalContext(run_folder(job), scratch=tmp_path), callbacks=[reader], until=1)
    assert reader.allowed and not torch.backends.cuda.matmul.allow_tf32 and curve(job) == curve(exact)[:1]
    on_gpu = make(**ON_GPU, train__tf32=True)
    plans = make_plan(job), make_plan(on_gpu, machines=(T4,)), make_plan(on_gpu, machines=(A100,))
    assert [any("train.tf32" in line for line in plan.warnings) for plan in plans] == [True, True, False]
    assert plans[0].fields["train.tf32"] and not make_plan(exact).fields["train.tf32"]
