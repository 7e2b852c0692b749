"""What sites learned becomes one: against whole matrices, whatever their ranks, and whoever is missing."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save

from lmray.adapters.lora import Lora
from lmray.aggregators.base import Update
from lmray.aggregators.fedavg import Fedavg
from lmray.aggregators.ffa import Ffa
from lmray.aggregators.stack import Stack
from lmray.federate.aggregation import Factors, Products, Sent
from lmray.federate.messages import Ask
from lmray.models.lora_delta import CONFIG, WEIGHTS, norm, unpacked
from lmray.ops.low_rank_mean import LowRank
from lmray.storage.files import write_json

OUTPUTS, INPUTS, LAYER = 12, 20, "model.layers.0.q_proj"
RANKS = {"north": (2, 8.0, 300.0), "south": (5, 10.0, 100.0), "west": (3, 3.0, 50.0)}
"""Rank, alpha and rows of each site."""


def adapter(rank: int) -> bytes:
    name = f"base_model.model.{LAYER}.lora_"
    return save({f"{name}A.weight": torch.randn(rank, INPUTS), f"{name}B.weight": torch.randn(OUTPUTS, rank)})


def config(site: str) -> dict:
    rank, alpha, _ = RANKS[site]
    return Lora(r=rank, lora_alpha=alpha).plain_config()


def product(way: Products, site: str, content: bytes) -> torch.Tensor:
    sent = Sent(site, content, config(site))
    return way.learned(sent)[LAYER].whole().double()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_site_begins_with_the_same_model_whatever_it_keeps(tmp_path, dtype):
    """Three rounds, of which `west` misses the second: what all come to is the mean of what was learned, and what a
    site is given beneath its own adapter adds up to it."""
    way, kept, together = Products(Stack(energy=1.0), dtype), {}, b""
    expected = torch.zeros(OUTPUTS, INPUTS, dtype=torch.float64)
    for number in range(3):
        there = [site for site in RANKS if (site, number) != ("west", 1)]
        updates = []
        for site in there:
            own = tmp_path / site / str(number - 1) if site in kept else None
            if own is not None:
                own = kept[site]
            given = way.given(Ask(number, 1, 4, 8, {}, together, str(own or "")), own, tmp_path)
            if together:
                mine = product(way, site, way.sent(own))
                sum_ = given["beneath"][LAYER].whole().double() + mine
                assert torch.allclose(sum_, expected, atol=1e-4 if dtype == torch.float32 else 0.2)
            folder = tmp_path / site / str(number)
            folder.mkdir(parents=True)
            (folder / WEIGHTS).write_bytes(adapter(RANKS[site][0]))
            write_json(folder / CONFIG, config(site))
            before = way.sent(own) if own else b""
            sent = Sent(site, way.sent(folder), config(site), before)
            updates.append(Update(site, RANKS[site][2], way.learned(sent)))
            kept[site] = folder
        total = sum(one.counts for one in updates)
        expected = expected + sum(one.counts / total * one.layers[LAYER].whole().double() for one in updates)
        together = way.merged(together, updates)
        found = unpacked(together)[LAYER]
        assert torch.allclose(found.whole().double(), expected, atol=1e-4 if dtype == torch.float32 else 0.2)
        assert norm({LAYER: found}) == pytest.approx(float(found.whole().double().norm()), rel=1e-5)


def test_half_of_what_was_learned_is_half_of_it():
    way = Products(Stack(energy=1.0))
    one = Sent("north", adapter(2), config("north"))
    updates = [Update("north", 1.0, way.learned(one))]
    whole, half = (unpacked(way.merged(b"", updates, share=share))[LAYER].whole() for share in (1.0, 0.5))
    assert torch.allclose(half, whole / 2, atol=1e-5)


def test_factors_that_cannot_be_averaged_with_the_others_are_strange():
    """By what most have in the first round, and by what all have come to afterwards."""
    a, b = torch.randn(2, INPUTS), torch.randn(OUTPUTS, 2)
    usual, turned, smaller = ({LAYER: one} for one in (LowRank(b, a), LowRank(b, a.flip(0)), LowRank(b[:, :1], a[:1])))
    sites = {"north": turned, "south": usual, "west": usual, "east": smaller}
    shared = Factors(Ffa())
    assert shared.strangers(b"", sites) == ["north", "east"]
    together = shared.merged(b"", [Update("west", 1.0, usual)])
    assert shared.strangers(together, {"north": turned, "south": usual}) == ["north"]
    assert Factors(Fedavg()).strangers(b"", sites) == ["east"]
