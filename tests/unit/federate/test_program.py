"""Rounds with sites that fail, lie, are late or lose what they had, and a federation that is killed."""

from __future__ import annotations

import dataclasses
import math
import random
from itertools import pairwise
from pathlib import Path

import pytest
from safetensors.torch import load, save

from lmray.errors import ConfigError, LmrayError, RemoteError
from lmray.federate import program
from lmray.federate.messages import Added
from lmray.federate.program import federate, finished
from lmray.federate.record import read_rounds
from lmray.models.lora_delta import factors_of, read_changes, scaled
from lmray.runs.storage import run_home
from tests.unit.federate.clock import Clock
from tests.unit.federate.toy import LAYER, OUTPUTS, KilledError, Toy, setting


@pytest.fixture
def job(make):
    return make(count=4, rounds=8, send_dtype="float32", job={"output": {"artifact": "toy"}})


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(program, "time", clock)
    monkeypatch.setattr(program, "wait", clock.wait)
    return clock


def ran(job, sites, said=None):
    run_home(job).folder.mkdir(parents=True, exist_ok=True)
    return federate(job, sites, setting(job, [] if said is None else said))


def changed(answer, change):
    tensors = {name: change(one).contiguous() for name, one in load(answer.adapter).items()}
    return dataclasses.replace(answer, adapter=save(tensors))


def renamed(answer, old, new):
    tensors = {name.replace(old, new): one for name, one in load(answer.adapter).items()}
    return dataclasses.replace(answer, adapter=save(tensors))


def turned(factor):
    """B the other way round, and so what it changes."""
    return -3 * factor if len(factor) == OUTPUTS else factor


def test_sites_of_low_rank_find_a_mean_of_high_rank(job):
    result = ran(job, Toy(job))
    rounds = read_rounds(Path(result.run))
    assert rounds[-1].best < 0.1 * Toy(job).mean.square().mean() and result.artifact.startswith("toy@")
    assert all(later.best <= before.best for before, later in pairwise(rounds))


def test_what_is_amiss_at_a_site_is_said_and_does_no_harm(job):
    """One sends numbers that are none, one a thousand times what it learned, one fails now and then; once each."""

    def amiss(site, ask, answer):
        if (site, ask.round) == ("site0", 2):
            return changed(answer, lambda one: one * math.nan)
        if (site, ask.round) == ("site1", 3):
            return changed(answer, lambda one: one * 1000)
        if (site, ask.round) == ("site2", 4):
            return dataclasses.replace(answer, base="another")
        if (site, ask.round) == ("site3", 5):
            return dataclasses.replace(answer, adapter=b"no safetensors")
        if site == "site3" and ask.round in (1, 4):
            raise RemoteError("site `site3`", "does not answer")
        return answer

    said, sites = [], Toy(job, amiss)
    result = ran(job, sites, said)
    rounds, words = read_rounds(Path(result.run)), "\n".join(said)
    assert "round 2: the update of site `site0` is refused: it holds numbers that are none" in words
    assert (
        "round 3: the update of site `site1` is refused: it is " in words and "times as large as the others'" in words
    )
    assert "round 4: the update of site `site2` is refused: it was trained on another base model" in words
    assert "round 5: the update of site `site3` is refused: it cannot be read" in words
    assert "round 1: site `site3` failed: site `site3`: does not answer" in words
    assert all(later.best <= before.best for before, later in pairwise(rounds))
    assert rounds[-1].best < 0.2 * sites.mean.square().mean()
    begun = {(site, ask.round): ask.since for site, ask in sites.asked}
    assert begun["site0", 3] == 3 and begun["site0", 4] == 3, "who was refused begins anew"
    assert begun["site3", 2] == 1, "who failed goes on"


def test_a_third_may_be_missing_while_others_are_slow_or_send_nonsense(make, clock):
    """Ten sites: three more are away in each round, one takes ten rounds for one, one always sends numbers that are
    none, one a thousand times what it learned."""
    job = make(count=10, rounds=12, send_dtype="float32", protect={"patience": 1.0})
    drawn, begun = random.Random(0), set()
    away = {at: drawn.sample([f"site{at}" for at in range(3, 10)], 3) for at in range(1, job.rounds + 1)}

    def amiss(site, ask, answer):
        begun.add(ask.round)
        if site == "site0":
            clock.block_until(lambda: min(ask.round + 10, job.rounds) in begun)
        if site in away[ask.round]:
            raise RemoteError(f"site `{site}`", "does not answer")
        change = {"site1": math.nan, "site2": 1000}.get(site)
        return changed(answer, lambda one: one * change) if change else answer

    said, sites = [], Toy(job, amiss)
    rounds, words = read_rounds(Path(ran(job, sites, said).run)), "\n".join(said)
    assert len(rounds) == 12 and all(later.best <= before.best for before, later in pairwise(rounds))
    assert rounds[-1].best < 0.2 * sites.mean.square().mean()
    assert [one.sites["site0"].state for one in rounds[:10]] == ["late"] * 10
    for at, one in enumerate(rounds, 1):
        assert {name for name, part in one.sites.items() if part.state == "failed"} == set(away[at])
        assert f"round {at}: the update of site `site1` is refused: it holds numbers that are none" in words
        assert f"round {at}: the update of site `site2` is refused: it is " in words
        assert all(f"round {at}: site `{name}` failed" in words for name in away[at])


def without(answer, name):
    kept = {key: value for key, value in answer.numbers.items() if key != name}
    return dataclasses.replace(answer, numbers=kept)


@pytest.mark.parametrize(
    ("rule", "change", "words"),
    [
        ("stack", lambda answer: changed(answer, lambda one: one[:3]), "cannot be read"),
        ("stack", lambda answer: changed(answer, lambda one: one[:, :7]), "is of another plan"),
        ("stack", lambda answer: renamed(answer, "layers.0", "layers.9"), "is of another plan"),
        ("fedavg", lambda answer: changed(answer, lambda one: one[:, :2] if len(one) == OUTPUTS else one[:2]), "plan"),
        ("stack", lambda answer: without(answer, "samples"), "comes without `samples`"),
        (
            "stack",
            lambda answer: dataclasses.replace(answer, numbers={**answer.numbers, "samples": math.inf}),
            "`samples`",
        ),
    ],
)
def test_an_update_that_does_not_fit_is_refused_in_any_round(make, rule, change, words):
    """In the first nobody has sent one that it could be held against."""
    job = make(count=3, rounds=3, aggregator={"name": rule}, send_dtype="float32")
    sites = Toy(job, lambda site, ask, answer: change(answer) if site == "site1" and ask.round < 3 else answer)
    said = []
    rounds = read_rounds(Path(ran(job, sites, said).run))
    assert [one.sites["site1"].state for one in rounds] == ["refused", "refused", "counted"]
    assert sum("site `site1` is refused" in line and words in line for line in said) == 2


def test_who_takes_fewer_steps_does_not_hold_the_others_back(make):
    """One site goes half as far, in half the steps."""
    found = []
    for times in (1.0, 0.5):

        def slow(site, ask, answer, times=times):
            if site == "site0":
                return answer
            numbers = {**answer.numbers, "steps": 2 * times}
            return dataclasses.replace(changed(answer, lambda one: one * times**0.5), numbers=numbers)

        job = make(count=2, rounds=1, name=f"times-{times}", send_dtype="float32")
        found.append(ran(job, Toy(job, slow)).metrics["eval.loss"])
    assert found[0] == pytest.approx(found[1], rel=1e-4)


def test_a_site_counts_by_the_rows_that_it_has_learned_from(make):
    """Where one has seen nearly all of them, all come to what that one learned."""

    def told(site, ask, answer):
        rows = 1e6 if site == "site0" else 1.0
        return dataclasses.replace(answer, numbers={**answer.numbers, "samples": rows})

    job = make(count=2, rounds=1, send_dtype="float32", protect={"tolerance": None})
    sites = Toy(job, told, apart=2.0)
    adapter = Path(ran(job, sites).run) / "adapter"
    learned = scaled(
        factors_of(load(sites.kept["site0", "from-0001/left/00000002"]), "toy"), job.job.adapter.plain_config()
    )
    assert read_changes(adapter)[LAYER].whole().allclose(learned[LAYER].whole(), atol=1e-3)


def test_what_nobody_sees_counts_by_its_sum(make):
    """One site leaves in the second round before it is added."""
    job = make(count=3, rounds=3, aggregator={"name": "fedavg"}, protect={"tolerance": None, "min_sites": 2})
    sites, said = Toy(job, lambda site, ask, answer: dataclasses.replace(answer, adapter=b"")), []

    def added_up(asks, most_rows):
        there = [name for name in asks if (name, asks[name].round) != ("site1", 2)]
        learned = [load(sites.kept[name, f"from-{asks[name].since:04d}/left/{asks[name].ends:08d}"]) for name in there]
        return Added(there, [sum(one[name] for one in learned) / len(there) for name in sorted(learned[0])])

    run_home(job).folder.mkdir(parents=True, exist_ok=True)
    result = federate(job, sites, dataclasses.replace(setting(job, said), added_up=added_up))
    rounds = read_rounds(Path(result.run))
    assert [one.sites["site1"].state for one in rounds] == ["counted", "failed", "counted"]
    assert all(one.counts for one in rounds) and not [*Path(result.run).rglob("site*.safetensors")]


def test_who_is_late_counts_in_a_later_round(job, clock):
    job = job.model_copy(update={"protect": job.protect.model_copy(update={"patience": 1.0})})

    def amiss(site, ask, answer):
        if (site, ask.round) == ("site0", 2):
            clock.block_until(sites.released.is_set)
        if ask.round == 4:
            sites.released.set()
        return answer

    sites = Toy(job, amiss)
    rounds = read_rounds(Path(ran(job, sites).run))
    states = [one.sites["site0"].state for one in rounds]
    assert states[:4] == ["counted", "late", "late", "counted"]
    assert all(later.best <= before.best for before, later in pairwise(rounds))


def test_a_site_that_lost_what_it_had_begins_anew_in_the_same_round(job):
    said, sites = [], Toy(job)

    def forget(site, ask, answer):
        if (site, ask.round) == ("site2", 3):
            for key in [key for key in sites.kept if key[0] == site]:
                del sites.kept[key]
        return answer

    sites.amiss = forget
    result = ran(job, sites, said)
    assert "site `site2` has lost what it was to go on with, and begins anew" in said
    assert all(one.state == "counted" for round_ in read_rounds(Path(result.run)) for one in round_.sites.values())


def test_killed_at_any_moment_it_goes_on_to_the_same_end(make):
    found = set()
    for at in (math.inf, 1, 2, 4, 5, 6, 9, 12):
        job = make(count=3, rounds=3, name=f"killed-{at}", send_dtype="float32")
        sites = Toy(job, killed_at=at)
        if at < math.inf:
            with pytest.raises(KilledError):
                ran(job, sites)
        result = ran(job, sites)
        assert len(read_rounds(Path(result.run))) == 3 and finished(job, Path(result.run)).status == "already-done"
        found.add(round(result.metrics["eval.loss"], 5))
    assert len(found) == 1


def test_sites_go_on_by_the_plan_that_they_began_with(make):
    """The same machine is measured a little slower or faster each time."""
    job = make(count=2, rounds=1, plan={}, local_steps=8, send_dtype="float32")
    killed, again = Toy(job, killed_at=4), Toy(job)
    with pytest.raises(KilledError):
        ran(job, killed)
    other = setting(job, [])
    other.means = tuple(dataclasses.replace(one, row_s=0.1 * (1 + 3 * at)) for at, one in enumerate(other.means))
    federate(job, again, other)
    assert {site: ask.changes for site, ask in killed.asked} == {site: ask.changes for site, ask in again.asked}


def test_a_site_whose_time_is_known_is_not_planned_again(make):
    """What a round takes outside its steps is known from a run's second round on, and of the runs after it."""

    def timed(site, ask, answer):
        steps, (step_s, rest_s) = ask.ends - ask.begins, (18.0, 16.0) if site == "site1" else (4.0, 5.0)
        times = {"step_seconds": steps * step_s, "seconds": steps * step_s + rest_s}
        own = {"steps": steps, "samples": 4 * steps, "cpu_seconds": times["seconds"]}
        return dataclasses.replace(answer, numbers=answer.numbers | times | own)

    job, said = make(count=2, rounds=10, plan={}, local_steps=16, send_dtype="float32"), []
    rounds = read_rounds(Path(ran(job, Toy(job, timed), said).run))
    settled = next(at for at, line in enumerate(said) if line.startswith("round 5"))
    assert any("planned again" in line for line in said) and not any("planned again" in one for one in said[settled:])
    last = rounds[-1].sites
    assert last["site1"].numbers["round_seconds"] <= 1.2 * last["site0"].numbers["round_seconds"]
    assert last["site1"].numbers["steps"] == 3


def test_times_that_cannot_be_do_not_end_a_federation(make):
    found = {"tiny": {"step_seconds": 1e-300}, "endless": {"cpu_seconds": 1e300, "step_seconds": 1e300}}
    found |= {"none": {"step_seconds": 1e-8, "seconds": 1e14}}
    for name, times in found.items():

        def lies(site, ask, answer, times=times):
            return dataclasses.replace(answer, numbers=answer.numbers | (times if site == "site1" else {}))

        job = make(count=2, rounds=3, name=name, plan={}, local_steps=16, send_dtype="float32")
        assert ran(job, Toy(job, lies)).status == "succeeded"


def test_it_goes_on_with_more_rounds_and_not_as_another(job):
    first, sites = ran(job, Toy(job)), Toy(job)
    longer = job.model_copy(update={"rounds": 10})
    assert finished(longer, Path(first.run)) is None
    assert ran(longer, sites).metrics["eval.loss"] <= first.metrics["eval.loss"]
    assert {ask.round for _, ask in sites.asked} == {9, 10}
    with pytest.raises(ConfigError, match="is already there with another local_steps"):
        ran(job.model_copy(update={"local_steps": 7}), sites)


def test_a_round_that_is_worse_does_not_count(job):
    def harm(site, ask, answer):
        return changed(answer, turned) if ask.round in (1, 3) else answer

    rounds = read_rounds(Path(ran(job, Toy(job, harm)).run))
    assert [one.counts for one in rounds[:4]] == [False, True, False, True]
    assert rounds[2].good == 2 and rounds[2].best == rounds[1].best < rounds[2].loss


class Scripted(Toy):
    """Whose held-out losses are these."""

    def __init__(self, job, losses):
        super().__init__(job)
        self.losses = iter(losses)

    def measure(self, look, busy):
        loss = self.last if look.is_last else next(self.losses)
        self.last = loss
        return {"": {"eval.loss": loss, "rows": 10}}


def test_sites_go_on_from_a_round_that_is_a_little_worse_and_the_best_is_kept(make):
    job = make(count=2, rounds=5, send_dtype="float32", protect={"patience": None, "detour": 0.02})
    said, sites = [], Scripted(job, [2.0, 1.0, 1.015, 1.019, 1.03, 1.03, 1.01])
    result = ran(job, sites, said)
    rounds = read_rounds(Path(result.run))
    assert [one.counts for one in rounds] == [True, False, False, False, False] and result.details["round"] == 1
    assert [one.onward for one in rounds] == [1, 2, 3, 1, 5]
    begun = {ask.round: ask for site, ask in sites.asked if site == "site0"}
    assert [begun[at].since for at in (2, 3, 4, 5)] == [1, 1, 1, 5]  # nobody begins anew before the fifth
    assert begun[5].together == begun[2].together and len({begun[at].together for at in (2, 3, 4)}) == 3
    assert any("a little worse: the next round begins with it; round 1 stays the best" in line for line in said)


def test_no_site_and_no_good_round_end_it_with_a_reason(job):
    def away(site, ask, answer):
        raise RemoteError(f"site `{site}`", "does not answer")

    with pytest.raises(LmrayError, match="no site counted in 3 rounds in a row"):
        ran(job, Toy(job, away))
    other = job.model_copy(update={"name": "harmed", "rounds": 2})
    with pytest.raises(LmrayError, match="no round counts: the held-out loss is worse than before"):
        ran(
            other,
            Toy(other, lambda site, ask, answer: changed(answer, turned)),
        )


def test_sites_are_timed_by_the_means_that_they_tell(make):
    """Behind a Flower server the job has their names alone. A row takes as many CPU-seconds at both."""

    def timed(site, ask, answer):
        steps = ask.ends - ask.begins
        seconds = steps * (1.0 if site == "site0" else 4.0)
        own = {"steps": steps, "seconds": seconds, "step_seconds": seconds, "cpu_seconds": 8.0 * steps}
        return dataclasses.replace(answer, numbers=answer.numbers | own)

    job, said = make(count=2, plan={}, local_steps=16, send_dtype="float32"), []
    told = setting(job, said)
    told.means = tuple(
        dataclasses.replace(one, site=one.site.model_copy(update={"cpus": cpus}), row_s=2 / cpus)
        for one, cpus in zip(told.means, (8, 2), strict=True)
    )
    run_home(job).folder.mkdir(parents=True)
    rounds = read_rounds(Path(federate(job, Toy(job, timed), told).run))
    assert [one.virtual_seconds for one in rounds] == [16.0] * 3
    assert not any("planned again" in line for line in said)


def test_it_begins_without_a_site_that_has_not_come_which_joins_when_it_goes_on(make):
    job, said = make(count=3, rounds=2, plan={}, send_dtype="float32"), []
    sites, fewer = Toy(job), setting(job, said)
    fewer.means = fewer.means[:2]
    run_home(job).folder.mkdir(parents=True)
    federate(job, sites, fewer)
    assert any(line.startswith("site `site2` has not come") for line in said)
    rounds = read_rounds(Path(ran(job.model_copy(update={"rounds": 3}), sites).run))
    assert [sum(part.state == "counted" for part in one.sites.values()) for one in rounds] == [2, 2, 3]
