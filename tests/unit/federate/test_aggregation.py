"""Aggregation modes, checked against dense matrices, with unequal ranks and absent sites."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save

from lmray.components.adapters.lora import Lora
from lmray.components.aggregators.base import SiteUpdate
from lmray.components.aggregators.fedavg import Fedavg
from lmray.components.aggregators.ffa import Ffa
from lmray.components.aggregators.stack import Stack
from lmray.federate.aggregation import FactorAggregation, ProductAggregation, SiteUpload
from lmray.federate.messages import TrainRequest
from lmray.models.lora_delta import CONFIG, WEIGHTS, compute_delta_norm, deserialize_deltas
from lmray.models.ops.low_rank_mean import LowRank
from lmray.store.storage.files import write_json

OUTPUTS, INPUTS, LAYER = 12, 20, "model.layers.0.q_proj"
RANKS = {"north": (2, 8.0, 300.0), "south": (5, 10.0, 100.0), "west": (3, 3.0, 50.0)}
"""Rank, alpha and rows of each site."""


def adapter(rank: int) -> bytes:
    name = f"base_model.model.{LAYER}.lora_"
    return save({f"{name}A.weight": torch.randn(rank, INPUTS), f"{name}B.weight": torch.randn(OUTPUTS, rank)})


def config(site: str) -> dict:
    rank, alpha, _ = RANKS[site]
    return Lora(r=rank, lora_alpha=alpha).config_json()


def product(mode: ProductAggregation, site: str, content: bytes) -> torch.Tensor:
    upload = SiteUpload(site, content, config(site))
    return mode.extract_update(upload)[LAYER].to_dense().double()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_all_sites_start_round_with_same_model(tmp_path, dtype):
    """Three rounds, of which `west` misses the second. The global adapter is the sum of the mean updates, and equals a
    site's weight offset plus its own adapter."""
    mode, folders, global_adapter = ProductAggregation(Stack(energy=1.0), dtype), {}, b""
    expected = torch.zeros(OUTPUTS, INPUTS, dtype=torch.float64)
    for number in range(3):
        present = [site for site in RANKS if (site, number) != ("west", 1)]
        updates = []
        for site in present:
            own = tmp_path / site / str(number - 1) if site in folders else None
            if own is not None:
                own = folders[site]
            inputs = mode.make_round_inputs(
                TrainRequest(number, 1, 4, 8, {}, global_adapter, str(own or "")), own, tmp_path
            )
            if global_adapter:
                mine = product(mode, site, mode.serialize(own))
                sum_ = inputs["base_deltas"][LAYER].to_dense().double() + mine
                assert torch.allclose(sum_, expected, atol=1e-4 if dtype == torch.float32 else 0.2)
            folder = tmp_path / site / str(number)
            folder.mkdir(parents=True)
            (folder / WEIGHTS).write_bytes(adapter(RANKS[site][0]))
            write_json(folder / CONFIG, config(site))
            before = mode.serialize(own) if own else b""
            upload = SiteUpload(site, mode.serialize(folder), config(site), before)
            updates.append(SiteUpdate(site, RANKS[site][2], mode.extract_update(upload)))
            folders[site] = folder
        total = sum(one.weight for one in updates)
        expected = expected + sum(one.weight / total * one.layers[LAYER].to_dense().double() for one in updates)
        global_adapter = mode.aggregate(global_adapter, updates)
        found = deserialize_deltas(global_adapter)[LAYER]
        assert torch.allclose(found.to_dense().double(), expected, atol=1e-4 if dtype == torch.float32 else 0.2)
        assert compute_delta_norm({LAYER: found}) == pytest.approx(float(found.to_dense().double().norm()), rel=1e-5)


def test_half_fraction_halves_update():
    mode = ProductAggregation(Stack(energy=1.0))
    one = SiteUpload("north", adapter(2), config("north"))
    updates = [SiteUpdate("north", 1.0, mode.extract_update(one))]
    whole, half = (
        deserialize_deltas(mode.aggregate(b"", updates, fraction=share))[LAYER].to_dense() for share in (1.0, 0.5)
    )
    assert torch.allclose(half, whole / 2, atol=1e-5)


def test_incompatible_factors_are_detected():
    """They are compared with the majority in the first round, and with the global adapter afterwards."""
    a, b = torch.randn(2, INPUTS), torch.randn(OUTPUTS, 2)
    usual, flipped, smaller = ({LAYER: one} for one in (LowRank(b, a), LowRank(b, a.flip(0)), LowRank(b[:, :1], a[:1])))
    sites = {"north": flipped, "south": usual, "west": usual, "east": smaller}
    shared = FactorAggregation(Ffa())
    assert shared.find_incompatible(b"", sites) == ["north", "east"]
    global_adapter = shared.aggregate(b"", [SiteUpdate("west", 1.0, usual)])
    assert shared.find_incompatible(global_adapter, {"north": flipped, "south": usual}) == ["north"]
    assert FactorAggregation(Fedavg()).find_incompatible(b"", sites) == ["east"]
