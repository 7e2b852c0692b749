"""Contract tests for every optimizer: it lowers the loss, its state survives a checkpoint, and its size is known."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

from lmray.component_types import OPTIMIZERS
from lmray.components.adapters.full import Full
from lmray.components.methods.sft import Sft
from lmray.components.optim._state import load_optimizer, save_optimizer
from lmray.components.optim.base import OptimizerConfig
from lmray.components.sharding.single import Single
from lmray.data.batching.batch import collate
from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.errors import CheckpointError, ConfigError
from lmray.models.loading.load import load_model
from lmray.testing.tiny import tiny_model_folder
from lmray.train.step.policy import Policy

RATES = {"sgd": 0.5, "lion": 3e-3, "schedule_free_adamw": 3e-2}
"""Learning rates of the optimizers for which 1e-2 is unsuitable."""
ROW = (TokenizedExample(tuple(range(10, 40)), (-100, *range(11, 40))),)


def member(name: str) -> OptimizerConfig:
    cls = OPTIMIZERS.load(name)
    small = {"rank": 4, "update_proj_gap": 2}  # projects a tiny model's matrices, and updates the projection
    return cls(**{field: value for field, value in small.items() if field in cls.model_fields})


@pytest.fixture(params=OPTIMIZERS.names())
def optimizer(request) -> OptimizerConfig:
    made = member(request.param)
    if made.needs_gpu and not torch.cuda.is_available():
        pytest.skip(f"runs on GPUs only: {made.needs_gpu}")
    if missing := [package for package in made.packages if find_spec(package) is None]:
        pytest.skip(f"needs {missing[0]}, which `make test-unit` installs")
    return made


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """A fully trained model whose largest matrices are big enough for 8-bit optimizer state."""
    return tiny_model_folder(tmp_path_factory.mktemp("wide") / "model", hidden_size=64, intermediate_size=80)


def policy(folder: Path, optimizer: OptimizerConfig) -> Policy:
    def make(model):
        return optimizer.make_optimizer(Full().parameter_groups(model), learning_rate=1.0, weight_decay=0.01)

    objective = Sft().objective()
    return Policy(Single().parallelize(load_model(folder, "float32"), make, "cpu"), objective, max_grad_norm=1.0)


def steps(policy: Policy, optimizer: OptimizerConfig, count: int) -> list[float]:
    batch = collate([ROW], pad_token_id=0)
    rate = RATES.get(optimizer.name, 1e-2)
    return [policy.step([batch], learning_rate=rate).loss for _ in range(count)]


def test_loss_decreases(folder, optimizer):
    losses = steps(policy(folder, optimizer), optimizer, 8)
    assert losses[-1] < losses[0] - 0.5


def test_resume_matches_uninterrupted_run(folder, optimizer, tmp_path):
    straight = policy(folder, optimizer)
    expected = steps(straight, optimizer, 7)
    broken = policy(folder, optimizer)
    steps(broken, optimizer, 3)
    save_optimizer(broken.parallel.optimizer, tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["optimizer.json", "optimizer.safetensors"]
    resumed = policy(folder, optimizer)
    resumed.model.load_state_dict(broken.model.state_dict())
    load_optimizer(resumed.parallel.optimizer, tmp_path)
    assert steps(resumed, optimizer, 4) == expected[3:]
    for one, other in zip(straight.model.parameters(), resumed.model.parameters(), strict=True):
        assert torch.equal(one, other)


def test_state_bytes_matches_saved_size(folder, optimizer, tmp_path):
    made = policy(folder, optimizer)
    steps(made, optimizer, 1)
    save_optimizer(made.parallel.optimizer, tmp_path)
    shapes = [tuple(parameter.shape) for parameter in made.model.parameters()]
    optimizer.check(shapes, device="cpu")
    found = (tmp_path / "optimizer.safetensors").stat().st_size  # with a header, counters and tables
    assert -100 <= found - optimizer.state_bytes(shapes) <= 0.1 * found + 13_000


def test_state_in_memory_equals_saved_state(folder, optimizer):
    """No views of larger tensors."""
    made = policy(folder, optimizer)
    steps(made, optimizer, 1)
    states = made.parallel.optimizer.state.values()
    values = [one for state in states for one in state.values()]
    values += [part for one in values if not isinstance(one, torch.Tensor | int | float) for part in vars(one).values()]
    tensors = [one for one in values if isinstance(one, torch.Tensor)]
    assert tensors or optimizer.name == "sgd"
    for one in tensors:
        assert one.untyped_storage().nbytes() <= one.nbytes + 64


def test_biases_and_norms_have_no_weight_decay(folder, optimizer):
    for group in policy(folder, optimizer).parallel.optimizer.param_groups:
        decays = {parameter.dim() > 1 for parameter in group["params"]}
        assert decays == {group["weight_decay"] > 0}


def test_lr_scale_scales_a_groups_learning_rate(folder, optimizer):
    made = policy(folder, optimizer)
    made.parallel.optimizer.param_groups[0]["lr_scale"] = 0.5
    steps(made, optimizer, 1)
    first, *others = (group["lr"] for group in made.parallel.optimizer.param_groups)
    assert others and all(first == pytest.approx(0.5 * rate) for rate in others)


def test_load_rejects_state_of_another_optimizer(folder, tmp_path):
    save_optimizer(policy(folder, member("adamw_torch")).parallel.optimizer, tmp_path)
    with pytest.raises(CheckpointError, match="of another optimizer"):
        load_optimizer(policy(folder, member("muon")).parallel.optimizer, tmp_path)


@pytest.mark.parametrize("name", [name for name in OPTIMIZERS.names() if OPTIMIZERS.load(name).needs_gpu])
def test_gpu_only_optimizer_is_rejected_on_cpu(name, monkeypatch):
    with pytest.raises(ConfigError, match=rf"(?s)`{name}` runs on GPUs only: .+gpus_per_worker"):
        member(name).check([(8, 8)], device="cpu")
    monkeypatch.setattr("lmray.components.optim.base.is_installed", lambda package: True)
    member(name).check([(8, 8)], device="cuda")


@pytest.mark.parametrize("name", [name for name in OPTIMIZERS.names() if OPTIMIZERS.load(name).packages])
def test_missing_package_is_named(name, monkeypatch):
    monkeypatch.setattr("lmray.components.optim.base.is_installed", lambda package: False)
    with pytest.raises(ConfigError, match=r"(?s)needs the package `\w+`.+lmray\[optimizers\]"):
        member(name).check([(8, 8)], device="cuda")


@pytest.mark.parametrize("name", ["galore_adamw", "apollo_adamw"])
def test_projection_without_wide_matrices_is_rejected(name):
    with pytest.raises(ConfigError, match="wider than its rank 4"):
        member(name).check([(4, 500), (32,)], device="cpu")
