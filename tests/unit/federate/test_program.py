"""Rounds with sites that fail, send bad updates, straggle or lose their state, and a coordinator that is killed."""

from __future__ import annotations

import dataclasses
import math
import random
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path

import pytest
from safetensors.torch import load, save

from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.federate import program
from lmray.federate.messages import SecureMean, TrainRequest
from lmray.federate.plan import SitePlan
from lmray.federate.program import check_initial_adapter, read_finished_result, run_federation
from lmray.federate.record import read_rounds
from lmray.store.runs.storage import open_run_storage
from tests.unit.federate.clock import Clock
from tests.unit.federate.toy import OUTPUTS, KilledError, Toy, make_setup


@pytest.fixture
def job(make):
    return make(count=4, rounds=8, send_dtype="float32", job={"output": {"artifact": "toy"}})


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(program, "time", clock)
    monkeypatch.setattr(program, "wait", clock.wait)
    return clock


def run_toy(job, sites, log=None):
    open_run_storage(job).folder.mkdir(parents=True, exist_ok=True)
    return run_federation(job, sites, make_setup(job, [] if log is None else log))


def changed(reply, change):
    tensors = {name: change(one).contiguous() for name, one in load(reply.adapter).items()}
    return dataclasses.replace(reply, adapter=save(tensors))


def renamed(reply, old, new):
    tensors = {name.replace(old, new): one for name, one in load(reply.adapter).items()}
    return dataclasses.replace(reply, adapter=save(tensors))


def negate_b(factor):
    """Negates and scales B, and with it the update."""
    return -3 * factor if len(factor) == OUTPUTS else factor


def test_low_rank_sites_reach_high_rank_mean(job):
    result = run_toy(job, Toy(job))
    rounds = read_rounds(Path(result.run))
    assert rounds[-1].best_loss < 0.1 * Toy(job).mean.square().mean() and result.artifact.startswith("toy@")
    assert all(later.best_loss <= before.best_loss for before, later in pairwise(rounds))


def test_faulty_updates_are_reported_and_harmless(job):
    """Sites send NaN, a thousandfold update, another base model's digest or garbage, or fail."""

    def tamper(site, request, reply):
        if (site, request.round) == ("site0", 2):
            return changed(reply, lambda one: one * math.nan)
        if (site, request.round) == ("site1", 3):
            return changed(reply, lambda one: one * 1000)
        if (site, request.round) == ("site2", 4):
            return dataclasses.replace(reply, base="another")
        if (site, request.round) == ("site3", 5):
            return dataclasses.replace(reply, adapter=b"no safetensors")
        if site == "site3" and request.round in (1, 4):
            raise RemoteError("site `site3`", "does not answer")
        return reply

    log, sites = [], Toy(job, tamper)
    result = run_toy(job, sites, log)
    rounds, text = read_rounds(Path(result.run)), "\n".join(log)
    assert "round 2: the update of site `site0` is rejected: it contains NaN" in text
    assert "round 3: the update of site `site1` is rejected: it is " in text and "times as large as the others'" in text
    assert "round 4: the update of site `site2` is rejected: it was trained with a different base model" in text
    assert "round 5: the update of site `site3` is rejected: it cannot be read" in text
    assert "round 1: site `site3` failed: site `site3`: does not answer" in text
    assert all(later.best_loss <= before.best_loss for before, later in pairwise(rounds))
    assert rounds[-1].best_loss < 0.2 * sites.mean.square().mean()
    started = {(site, request.round): request.since for site, request in sites.requests}
    assert started["site0", 3] == 3 and started["site0", 4] == 3, "a rejected site starts a new run"
    assert started["site3", 2] == 1, "a failed site resumes its run"


def test_converges_with_dropouts_stragglers_and_bad_updates(make, clock):
    """Of ten sites, one takes ten rounds per round, one always sends NaN, one a thousandfold update, and three others
    are absent in each round."""
    job = make(count=10, rounds=12, send_dtype="float32", protect={"patience": 1.0})
    rng, started = random.Random(0), set()
    away = {at: rng.sample([f"site{at}" for at in range(3, 10)], 3) for at in range(1, job.rounds + 1)}

    def tamper(site, request, reply):
        started.add(request.round)
        if site == "site0":
            clock.block_until(lambda: min(request.round + 10, job.rounds) in started)
        if site in away[request.round]:
            raise RemoteError(f"site `{site}`", "does not answer")
        change = {"site1": math.nan, "site2": 1000}.get(site)
        return changed(reply, lambda one: one * change) if change else reply

    log, sites = [], Toy(job, tamper)
    rounds, text = read_rounds(Path(run_toy(job, sites, log).run)), "\n".join(log)
    assert len(rounds) == 12 and all(later.best_loss <= before.best_loss for before, later in pairwise(rounds))
    assert rounds[-1].best_loss < 0.2 * sites.mean.square().mean()
    assert [one.sites["site0"].state for one in rounds[:10]] == ["late"] * 10
    for at, one in enumerate(rounds, 1):
        assert {name for name, part in one.sites.items() if part.state == "failed"} == set(away[at])
        assert f"round {at}: the update of site `site1` is rejected: it contains NaN" in text
        assert f"round {at}: the update of site `site2` is rejected: it is " in text
        assert all(f"round {at}: site `{name}` failed" in text for name in away[at])


def without(reply, name):
    kept = {key: value for key, value in reply.numbers.items() if key != name}
    return dataclasses.replace(reply, numbers=kept)


@pytest.mark.parametrize(
    ("rule", "change", "text"),
    [
        ("stack", lambda reply: changed(reply, lambda one: one[:3]), "cannot be read"),
        ("stack", lambda reply: changed(reply, lambda one: one[:, :7]), "site's plan"),
        ("stack", lambda reply: renamed(reply, "layers.0", "layers.9"), "site's plan"),
        ("fedavg", lambda reply: changed(reply, lambda one: one[:, :2] if len(one) == OUTPUTS else one[:2]), "plan"),
        ("stack", lambda reply: without(reply, "samples"), "lacks a valid `samples`"),
        ("stack", lambda reply: without(reply, "rows"), "lacks a valid `rows`"),
        (
            "stack",
            lambda reply: dataclasses.replace(reply, numbers={**reply.numbers, "samples": math.inf}),
            "`samples`",
        ),
    ],
)
def test_malformed_update_is_rejected_in_any_round(make, rule, change, text):
    """In the first round there is no earlier update to compare with."""
    job = make(count=3, rounds=3, aggregator={"name": rule}, send_dtype="float32")
    sites = Toy(job, lambda site, request, reply: change(reply) if site == "site1" and request.round < 3 else reply)
    log = []
    rounds = read_rounds(Path(run_toy(job, sites, log).run))
    assert [one.sites["site1"].state for one in rounds] == ["refused", "refused", "counted"]
    assert sum("site `site1` is rejected" in line and text in line for line in log) == 2


def test_secure_aggregation_survives_dropout(make):
    """One site drops out during the second round's aggregation."""
    job = make(count=3, rounds=3, aggregator={"name": "fedavg"}, protect={"tolerance": None, "min_sites": 2})
    sites, log = Toy(job, lambda site, request, reply: dataclasses.replace(reply, adapter=b"")), []

    def added_up(requests, weights):
        survivors = [name for name in requests if (name, requests[name].round) != ("site1", 2)]
        learned = [
            load(sites.adapters[name, f"from-{requests[name].since:04d}/left/{requests[name].ends:08d}"])
            for name in survivors
        ]
        return SecureMean(
            survivors, [sum(one[name] for one in learned) / len(survivors) for name in sorted(learned[0])]
        )

    open_run_storage(job).folder.mkdir(parents=True, exist_ok=True)
    result = run_federation(job, sites, dataclasses.replace(make_setup(job, log), aggregate_securely=added_up))
    rounds = read_rounds(Path(result.run))
    assert [one.sites["site1"].state for one in rounds] == ["counted", "failed", "counted"]
    assert all(one.counts for one in rounds) and not [*Path(result.run).rglob("site*.safetensors")]


def test_straggler_contributes_to_later_round(job, clock):
    job = job.model_copy(update={"protect": job.protect.model_copy(update={"patience": 1.0})})

    def tamper(site, request, reply):
        if (site, request.round) == ("site0", 2):
            clock.block_until(sites.released.is_set)
        if request.round == 4:
            sites.released.set()
        return reply

    sites = Toy(job, tamper)
    rounds = read_rounds(Path(run_toy(job, sites).run))
    states = [one.sites["site0"].state for one in rounds]
    assert states[:4] == ["counted", "late", "late", "counted"]
    assert all(later.best_loss <= before.best_loss for before, later in pairwise(rounds))


def run_with_straggler(job, clock, late_in, change=lambda site, request, reply: reply):
    """Runs `job`, in which the reply of site0 to round `late_in` arrives in the next. Returns sites and rounds."""

    def tamper(site, request, reply):
        if (site, request.round) == ("site0", late_in):
            clock.block_until(sites.released.is_set)
        if request.round == late_in + 1:
            sites.released.set()
        return change(site, request, reply)

    sites = Toy(job, tamper)
    rounds = read_rounds(Path(run_toy(job, sites).run))
    assert [one.sites["site0"].state for one in rounds[late_in - 1 : late_in + 1]] == ["late", "counted"]
    return sites, rounds


def test_straggler_of_a_rejected_round_adds_only_its_update(make, clock):
    def harm(site, request, reply):
        return changed(reply, negate_b) if request.round == 2 and site != "site0" else reply

    job = make(count=3, rounds=3, send_dtype="float32", protect={"patience": 1.0})
    _, rounds = run_with_straggler(job, clock, 2, harm)
    undisturbed = job.model_copy(update={"name": "undisturbed"})
    expected = read_rounds(Path(run_toy(undisturbed, Toy(undisturbed)).run))[1].sites["site0"]
    assert rounds[1].next_start == 1
    assert rounds[2].sites["site0"].numbers["norm"] == pytest.approx(expected.numbers["norm"])


def test_straggler_gets_its_ranks_after_its_reply(make, clock):
    job = make(count=3, rounds=3, plan={"ranks": "auto"}, protect={"patience": 1.0, "tolerance": None})
    sites, _ = run_with_straggler(job, clock, 1)
    last = {site: request.changes for site, request in sites.requests}
    assert all("adapter.rank_pattern" in changes for changes in last.values())


@pytest.mark.parametrize(
    ("steps", "global_adapter", "own", "is_refused"),
    [((2, 2), b"", "", False), ((2, 2), b"sum", "own", False), ((2, 1), b"", "", True), ((2, 2), b"sum", "", True)],
    ids=["equal steps", "a site goes on", "unequal steps", "a site starts anew"],
)
def test_initial_adapter_is_refused_where_it_would_be_scaled_or_repeated(make, steps, global_adapter, own, is_refused):
    job = make(job={"adapter__init_from": "earlier@1234"})
    plans = [SitePlan("site", count, 1, 1, 4, 0, 0.0, 0) for count in steps]
    request = TrainRequest(1, 1, 0, 2, {}, global_adapter, own)
    check_initial_adapter(job.changed({"aggregator": "fedavg"}), request, plans)
    with pytest.raises(ConfigError, match=r"init_from.*\n.*aggregator=fedavg") if is_refused else nullcontext():
        check_initial_adapter(job, request, plans)


def test_site_that_lost_its_state_restarts_in_same_round(job):
    log, sites = [], Toy(job)

    def forget(site, request, reply):
        if (site, request.round) == ("site2", 3):
            for key in [key for key in sites.adapters if key[0] == site]:
                del sites.adapters[key]
        return reply

    sites.tamper = forget
    result = run_toy(job, sites, log)
    assert any(line.startswith("site `site2` has lost its adapter") for line in log)
    assert all(one.state == "counted" for round_ in read_rounds(Path(result.run)) for one in round_.sites.values())


def test_resume_after_kill_reaches_same_loss(make):
    found = set()
    for at in (math.inf, 1, 2, 4, 5, 6, 9, 12):
        job = make(count=3, rounds=3, name=f"killed-{at}", send_dtype="float32")
        sites = Toy(job, killed_at=at)
        if at < math.inf:
            with pytest.raises(KilledError):
                run_toy(job, sites)
        result = run_toy(job, sites)
        assert (
            len(read_rounds(Path(result.run))) == 3
            and read_finished_result(job, Path(result.run)).status == "already-done"
        )
        found.add(round(result.metrics["eval.loss"], 5))
    assert len(found) == 1


def test_resume_reuses_stored_plans(make):
    """A machine's measured speed varies between attempts."""
    job = make(count=2, rounds=1, plan={}, local_steps=8, send_dtype="float32")
    killed, again = Toy(job, killed_at=4), Toy(job)
    with pytest.raises(KilledError):
        run_toy(job, killed)
    other = make_setup(job, [])
    other.capacities = tuple(
        dataclasses.replace(one, row_s=0.1 * (1 + 3 * at)) for at, one in enumerate(other.capacities)
    )
    run_federation(job, again, other)
    assert {site: request.changes for site, request in killed.requests} == {
        site: request.changes for site, request in again.requests
    }


def test_replanning_stops_once_timing_is_known(make):
    """Per-round overhead is known from a run's second round on, and carries over to later runs."""

    def timed(site, request, reply):
        steps, (step_s, rest_s) = request.ends - request.begins, (18.0, 16.0) if site == "site1" else (4.0, 5.0)
        times = {"step_seconds": steps * step_s, "seconds": steps * step_s + rest_s}
        own = {"steps": steps, "samples": 4 * steps, "cpu_seconds": times["seconds"]}
        return dataclasses.replace(reply, numbers=reply.numbers | times | own)

    job, log = make(count=2, rounds=10, plan={}, local_steps=16, send_dtype="float32"), []
    rounds = read_rounds(Path(run_toy(job, Toy(job, timed), log).run))
    settled = next(at for at, line in enumerate(log) if line.startswith("round 5"))
    assert any("replanned" in line for line in log) and not any("replanned" in one for one in log[settled:])
    last = rounds[-1].sites
    assert last["site1"].numbers["round_seconds"] <= 1.2 * last["site0"].numbers["round_seconds"]
    assert last["site1"].numbers["steps"] == 3


def test_implausible_timings_do_not_end_federation(make):
    found = {"tiny": {"step_seconds": 1e-300}, "endless": {"cpu_seconds": 1e300, "step_seconds": 1e300}}
    found |= {"none": {"step_seconds": 1e-8, "seconds": 1e14}}
    for name, times in found.items():

        def lies(site, request, reply, times=times):
            return dataclasses.replace(reply, numbers=reply.numbers | (times if site == "site1" else {}))

        job = make(count=2, rounds=3, name=name, plan={}, local_steps=16, send_dtype="float32")
        assert run_toy(job, Toy(job, lies)).status == "succeeded"


def test_resume_allows_more_rounds_but_no_other_change(job):
    first, sites = run_toy(job, Toy(job)), Toy(job)
    longer = job.model_copy(update={"rounds": 10})
    assert read_finished_result(longer, Path(first.run)) is None
    assert run_toy(longer, sites).metrics["eval.loss"] <= first.metrics["eval.loss"]
    assert {request.round for _, request in sites.requests} == {9, 10}
    with pytest.raises(ConfigError, match=r"already exists.*local_steps"):
        run_toy(job.model_copy(update={"local_steps": 7}), sites)


def test_worse_round_is_rejected(job):
    def harm(site, request, reply):
        return changed(reply, negate_b) if request.round in (1, 3) else reply

    rounds = read_rounds(Path(run_toy(job, Toy(job, harm)).run))
    assert [one.counts for one in rounds[:4]] == [False, True, False, True]
    assert rounds[2].good == 2 and rounds[2].best_loss == rounds[1].best_loss < rounds[2].loss


class Scripted(Toy):
    """Sites that report the given held-out losses."""

    def __init__(self, job, losses):
        super().__init__(job)
        self.losses = iter(losses)

    def evaluate(self, look, busy):
        loss = self.last if look.is_last else next(self.losses)
        self.last = loss
        return {"": {"eval.loss": loss, "rows": 10}}


def test_training_continues_from_slightly_worse_round_and_best_is_saved(make):
    job = make(count=2, rounds=5, send_dtype="float32", protect={"patience": None, "max_loss_increase": 0.02})
    log, sites = [], Scripted(job, [2.0, 1.0, 1.015, 1.019, 1.03, 1.03, 1.01])
    result = run_toy(job, sites, log)
    rounds = read_rounds(Path(result.run))
    assert [one.counts for one in rounds] == [True, False, False, False, False] and result.details["round"] == 1
    assert [one.next_start for one in rounds] == [1, 2, 3, 1, 5]
    started = {request.round: request for site, request in sites.requests if site == "site0"}
    assert [started[at].since for at in (2, 3, 4, 5)] == [1, 1, 1, 5]  # no new run before round 5
    assert started[5].together == started[2].together and len({started[at].together for at in (2, 3, 4)}) == 3
    assert any("slightly worse: the next round starts from it; round 1 stays the best" in line for line in log)


def test_federation_without_accepted_round_fails_with_reason(job):
    def away(site, request, reply):
        raise RemoteError(f"site `{site}`", "does not answer")

    with pytest.raises(LmrayError, match="no update was accepted in 3"):
        run_toy(job, Toy(job, away))
    other = job.model_copy(update={"name": "harmed", "rounds": 2})
    with pytest.raises(LmrayError, match="no round was accepted: the held-out loss is worse than before"):
        run_toy(
            other,
            Toy(other, lambda site, request, reply: changed(reply, negate_b)),
        )


def test_sites_are_timed_by_reported_capacity(make):
    """With Flower, the job has only the sites' names. An example takes the same CPU time at both sites."""

    def timed(site, request, reply):
        steps = request.ends - request.begins
        seconds = steps * (1.0 if site == "site0" else 4.0)
        own = {"steps": steps, "seconds": seconds, "step_seconds": seconds, "cpu_seconds": 8.0 * steps}
        return dataclasses.replace(reply, numbers=reply.numbers | own)

    job, log = make(count=2, plan={}, local_steps=16, send_dtype="float32"), []
    setup = make_setup(job, log)
    setup.capacities = tuple(
        dataclasses.replace(one, site=one.site.model_copy(update={"cpus": cpus}), row_s=2 / cpus)
        for one, cpus in zip(setup.capacities, (8, 2), strict=True)
    )
    open_run_storage(job).folder.mkdir(parents=True)
    rounds = read_rounds(Path(run_federation(job, Toy(job, timed), setup).run))
    assert [one.virtual_seconds for one in rounds] == [16.0] * 3
    assert not any("replanned" in line for line in log)


def test_absent_site_joins_on_resume(make):
    job, log = make(count=3, rounds=2, plan={}, send_dtype="float32"), []
    sites, fewer = Toy(job), make_setup(job, log)
    fewer.capacities = fewer.capacities[:2]
    open_run_storage(job).folder.mkdir(parents=True)
    run_federation(job, sites, fewer)
    assert any(line.startswith("site `site2` has not connected") for line in log)
    rounds = read_rounds(Path(run_toy(job.model_copy(update={"rounds": 3}), sites).run))
    assert [sum(part.state == "counted" for part in one.sites.values()) for one in rounds] == [2, 2, 3]
