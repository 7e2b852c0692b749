"""Sites are weighted by their rows, whatever their speed."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save

from lmray.federate.messages import SecureMean, TrainResult
from lmray.federate.program import run_federation
from lmray.federate.record import read_rounds
from lmray.federate.weights import MAX_AMPLIFICATION, cap_rows, list_fractions, weight_products
from lmray.models.lora_delta import CONFIG, PREFIX, WEIGHTS, parse_factors, scale_factors
from lmray.store.runs.storage import open_run_storage
from tests.unit.federate.toy import INPUTS, LAYER, OUTPUTS, Toy, make_setup

RANK = 4
FROZEN_A = {"adapter__freeze_a": True}


class Pulling(Toy):
    """Each step of site k adds 1 to row k of B, so the global adapter shows how far each site has pulled it."""

    def __init__(self, job, rows, lies=()):
        super().__init__(job)
        self.rows = rows
        self.lies = dict(lies)

    def train(self, site, request):
        at = int(site.name.removeprefix("site"))
        steps = request.ends - request.begins
        b_Or = torch.zeros(OUTPUTS, RANK)
        b_Or[at, 0] = request.ends
        name = f"{PREFIX}{LAYER}.lora_"
        adapter = save({f"{name}B.weight": b_Or, f"{name}A.weight": torch.eye(RANK, INPUTS)})
        numbers = {"rows": self.rows[at], "steps": steps, "samples": 4 * steps}
        numbers |= dict.fromkeys(("seconds", "step_seconds", "cpu_seconds"), 1.0)
        return TrainResult(adapter, "base", numbers | (self.lies if at == 0 else {}))


@pytest.fixture
def pull(make, monkeypatch):
    """Runs sites of the given rows and speeds. Returns each one's part in the result, the run folder and the log."""
    monkeypatch.setattr("lmray.federate.report.plot_rounds", lambda *_: b"")  # it takes longer than the rounds

    def run(rows, speeds, *, lies=(), protect=(), rounds=1, secure=None, **fields):
        protect = {"tolerance": None, "max_norm_ratio": None, "patience": None, **dict(protect)}
        plan = {"replan_threshold": 0.01}
        job = make(len(rows), rounds=rounds, local_steps=8, plan=plan, protect=protect, send_dtype="float32", **fields)
        log = []
        setup = make_setup(job, log)
        setup.aggregate_securely = secure
        pairs = zip(setup.capacities, speeds, strict=True)
        setup.capacities = tuple(replace(capacity, row_s=1 / speed) for capacity, speed in pairs)
        open_run_storage(job).folder.mkdir(parents=True, exist_ok=True)
        folder = Path(run_federation(job, Pulling(job, rows, lies), setup).run)

        config = json.loads((folder / "adapter" / CONFIG).read_text(encoding="utf-8"))
        factors = parse_factors(load_file(folder / "adapter" / WEIGHTS), "result")
        pulled = scale_factors(factors, config)[LAYER].to_dense()[: len(rows), 0]
        return (pulled / pulled.sum()).tolist(), folder, log

    return run


def read_weights(folder):
    return [site.numbers["weight"] for site in read_rounds(folder)[-1].sites.values()]


@pytest.mark.parametrize("aggregator", ["stack", "fedavg"])
def test_slow_site_with_most_rows_has_most_say(pull, aggregator):
    parts, folder, _ = pull(rows=(80, 20), speeds=(1, 4), aggregator=aggregator)
    assert [state.plan["steps"] for state in read_rounds(folder)[0].standing.values()] == [2, 8]
    assert parts == pytest.approx([0.8, 0.2], abs=1e-5)
    assert read_weights(folder) == pytest.approx([0.8, 0.2])
    assert "80.0%" in (folder / "report.html").read_text(encoding="utf-8")


def test_secure_aggregation_is_given_the_same_weights(pull):
    def secure(requests, weights):
        b_Or = torch.zeros(OUTPUTS, RANK)
        for at, (name, request) in enumerate(requests.items()):
            b_Or[at, 0] = request.ends * weights[name] / sum(weights.values())
        return SecureMean(list(requests), [torch.eye(RANK, INPUTS), b_Or])

    parts, _, _ = pull(rows=(80, 20), speeds=(1, 4), aggregator="fedavg", secure=secure)
    assert parts == pytest.approx([0.8, 0.2], abs=1e-5)


def test_site_gains_little_by_false_numbers(pull):
    lies = {"rows": 1e12, "steps": 1e-6, "samples": 1e12}
    parts, _, log = pull(rows=(10, 10, 10), speeds=(1, 1, 1), lies=lies, protect={"max_rows_ratio": 2})
    assert parts == pytest.approx([0.5, 0.25, 0.25], abs=1e-5)
    assert sum("`site0`" in line and "protect.max_rows_ratio" in line for line in log) == 1


def test_half_of_the_sites_cannot_raise_the_cap():
    rows = {"a": 10, "b": 30, "c": 1e9, "d": 1e9}
    assert cap_rows(rows, 10) == {"a": 10, "b": 30, "c": 300, "d": 300}
    assert cap_rows(rows, None) == rows


def compute_multiples(rows, steps):
    """The multiple of each site's update that a round adds."""
    weights = weight_products(rows, steps).values()
    total = sum(one.weight for one in weights)
    return [one.weight / total * one.scale for one in weights]


def test_updates_are_extrapolated_to_the_fastest_site_within_a_bound():
    assert compute_multiples(dict.fromkeys("abcd", 1), {"a": 8, "b": 4, "c": 2, "d": 2}) == [0.25, 0.5, 1, 1]
    slow, fast = compute_multiples({"a": 9, "b": 1}, {"a": 1, "b": 100})
    assert slow == pytest.approx(MAX_AMPLIFICATION) and slow * 1 == pytest.approx(9 * fast * 100)


def test_amplified_update_that_fails_is_tried_without_amplification():
    steps = {"a": 2, "b": 8}
    assert list_fractions(weight_products({"a": 9, "b": 1}, steps).values()) == (1, 0.5, 0.25)
    assert list_fractions(weight_products({"a": 1, "b": 9}, steps).values()) == (1, 0.5)


def test_late_site_keeps_its_share():
    assert compute_multiples({"late": 9, "here": 1}, {"here": 8}) == pytest.approx([0.1])


@pytest.mark.parametrize(
    "fields",
    [{"aggregator": "median"}, {"aggregator": "ffa", "protect": {"privacy": {"clip": 100.0, "noise": 1e-9}}}],
)
def test_robust_and_private_means_ignore_rows(pull, fields):
    parts, folder, _ = pull(rows=(80, 20), speeds=(1, 1), job=FROZEN_A, **fields)
    assert parts == pytest.approx([0.5, 0.5], abs=1e-5)
    assert read_weights(folder) == [0.5, 0.5]


def test_federation_of_an_earlier_release_keeps_its_rule(pull):
    _, folder, _ = pull(rows=(80, 20), speeds=(1, 4))
    path = folder / "rounds" / "0001" / "round.json"
    record = json.loads(path.read_text(encoding="utf-8"))
    del record["format"], record["weighting"]
    path.write_text(json.dumps(record), encoding="utf-8")

    _, _, log = pull(rows=(80, 20), speeds=(1, 4), rounds=3)
    assert read_weights(folder) == pytest.approx([0.2, 0.8])
    assert any("--restart" in line for line in log)
