"""The federation program: rounds in which sites train, and what they learned becomes one.

It asks sites through the port `Sites` alone. What is on disk of the rounds (`lmray.federate.record`) says where a
federation stands: killed at any moment, the same job goes on in the same round, and a site that is asked again for what
it has done gives it again.

Run folder: `job.yaml`, `plan.json`, `data/` (what was dealt out), `rounds/`, `sites/`, and in the end `adapter/`,
`federate.png`, `report.html` and, last, `result.json`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Protocol

import yaml

from lmray.aggregators.base import Update
from lmray.config import dump
from lmray.context import Result
from lmray.errors import LmrayError
from lmray.federate.aggregation import Sent, named, way_of
from lmray.federate.jobs import FILE, check_federation
from lmray.federate.messages import Added, Answer, Ask, Look
from lmray.federate.outcome import RESULT, conclude, look_at
from lmray.federate.plan import SitePlan, Took, plan_lines, plan_sites, plans_in, ranks_by_use, rebalanced
from lmray.federate.record import (
    ADAPTER,
    TOGETHER,
    Part,
    Round,
    Standing,
    mean_loss,
    read_rounds,
    round_folder,
    sent_file,
    write_round,
)
from lmray.federate.setup import Setting
from lmray.federate.site_state import Heard, asked, next_standing
from lmray.federate.validate import Judged, judged, outsized, strange
from lmray.job import FederateJob, Site
from lmray.runs.storage import run_home
from lmray.storage.files import read_json, write_atomic, write_json
from lmray.units import human_seconds

PLAN = "plan.json"
LOOK_S = 0.2
"""How long a signal may wait that another thread was given."""
LEAST_WAIT_S = 60.0
"""For who is late: a process may have to start first."""
GIVE_UP = 3
"""Rounds in a row without any site, after which a federation ends."""


class Sites(Protocol):
    """Those who take part, wherever they are. Each works on one thing at a time; threads ask."""

    def train(self, site: Site, ask: Ask) -> Answer:
        """What it learned. Raises what ended its training, or that it does not answer."""
        ...

    def measure(self, look: Look, busy: Collection[str]) -> Mapping[str, Mapping[str, float]]:
        """Metrics of an adapter on what is held out, with its `rows`, by who measured them: sites on rows of their own,
        but for those that are `busy`, or anyone on the rows that the job names. Raises what ended it."""
        ...

    def stop(self) -> None:
        """Asks all to save and end."""
        ...


def finished(job: FederateJob, folder: Path) -> Result | None:
    """The result of the federation in `folder`, if it is done and `job` asks for no more rounds."""
    path = folder / RESULT
    if not path.is_file() or (before := check_federation(job, folder)) is None or before.rounds != job.rounds:
        return None
    fields = read_json(path, hint="remove it, and the same command writes it again")
    return Result(**{"details": {}, **fields, "status": "already-done"}).seen_in(folder)


def federate(job: FederateJob, sites: Sites, setting: Setting) -> Result:
    """Runs `job` to its end, or until interrupted, and goes on where an earlier attempt stopped. To be called by the
    only writer of its run folder.

    Raises LmrayError where no site answers for several rounds, and where no round is better than the untouched
    model."""
    started, folder = time.monotonic(), run_home(job).folder
    before = check_federation(job, folder)
    (folder / RESULT).unlink(missing_ok=True)
    write_atomic(folder / FILE, yaml.safe_dump(dump(job), sort_keys=False, allow_unicode=True))
    rounds = Rounds(job, sites, setting, folder)
    write_json(folder / PLAN, {"sites": [asdict(one) for one in rounds.plans.values()]})
    setting.say("\n".join(plan_lines(rounds.plans, setting.means)))
    for name in sorted({site.name for site in job.sites} - rounds.plans.keys()):
        setting.say(f"site `{name}` has not come: it takes part if it is there when the same command is run again")
    if before is not None and before.rounds != job.rounds:
        rounds.lengthen()
    is_whole = rounds.finish()
    return conclude(job, folder, sites, setting, is_whole=is_whole, seconds=time.monotonic() - started)


def _first_plans(job: FederateJob, setting: Setting, folder: Path) -> dict[str, SitePlan]:
    """Of all sites that have ever come. Those of an earlier attempt stay: sites may have begun by them, and speeds are
    measured anew."""
    path = folder / PLAN
    found = read_json(path, hint="remove it, and sites are planned again") if path.is_file() else {"sites": ()}
    begun = {one["site"]: SitePlan(**one) for one in found["sites"]}
    return begun if all(one.site.name in begun for one in setting.means) else plan_sites(job, setting.means) | begun


class Rounds:
    """Asks the sites, round by round, and keeps what they come to."""

    def __init__(self, job: FederateJob, sites: Sites, setting: Setting, folder: Path):
        self.job, self.sites, self.setting, self.folder = job, sites, setting, folder
        self.way, done = way_of(job), read_rounds(folder)
        self.last = done[-1] if done else Round(0, False, None, 0)
        plans = _first_plans(job, setting, folder)
        self.standing = {
            name: self.last.standing.get(name) or Standing(plan=asdict(plan)) for name, plan in plans.items()
        }
        self.norms = [part.numbers["norm"] for part in self.last.sites.values() if part.state == "counted"]
        self.at_work: dict[str, tuple[Ask, Future[Answer]]] = {}
        self.empty = 0
        told = {one.site.name: one.site for one in setting.means}  # of other organisations the job has names alone
        self.by_name = {site.name: told.get(site.name, site) for site in job.sites if site.name in plans}

    @property
    def plans(self) -> dict[str, SitePlan]:
        return plans_in(self.standing)

    @property
    def together(self) -> bytes:
        """What all have come to, as it is sent."""
        at = self.last.onward
        return (round_folder(self.folder, at) / TOGETHER).read_bytes() if at else b""

    def lengthen(self) -> None:
        """There are more rounds, or fewer, than the sites' runs were made for: each begins another run."""
        self.standing = {name: replace(one, since=0) for name, one in self.standing.items()}

    def finish(self) -> bool:
        """Whether all rounds are over; False where it was interrupted: then what ran is saved."""
        pool = ThreadPoolExecutor(len(self.job.sites) + 1, thread_name_prefix="lmray-site")
        try:
            if not self.last.losses:
                self.last = replace(self.last, losses=self._measured(pool, None))
                self.setting.say(f"before the first round: held-out loss {self.last.best:.4f}")
            for number in range(self.last.number + 1, self.job.rounds + 1):
                self._round(pool, number)
        except KeyboardInterrupt:
            self.setting.say("stopping: what runs is saved; once more ends all at once")
            self.sites.stop()
            wait([future for _, future in self.at_work.values()])
            return False
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
        return True

    def _round(self, pool: ThreadPoolExecutor, number: int) -> None:
        began, together, plans = time.monotonic(), self.together, self.plans

        def ask(name: str) -> None:
            asking = asked(self.job, self.standing[name], plans[name], number, together)
            self.at_work[name] = asking, pool.submit(self.sites.train, self.by_name[name], asking)

        for name in self.by_name:
            if name not in self.at_work:
                ask(name)
        answers = self._answered(began, ask)
        parts, found = self._judged(number, answers)
        good = [one for one in found if not one.refused]
        updates = self._updates(parts, good)
        if self.setting.added_up is not None and updates:
            updates = self._added_up(answers, parts)
        done = self._merged(pool, number, updates, sum(part.state == "counted" for part in parts.values()))
        standing = {
            name: next_standing(one, number, answers.get(name), parts[name]) for name, one in self.standing.items()
        }
        if updates and done.onward != number:
            # What sites keep has led them apart: new adapters see what is left to learn.
            standing = {name: Standing(plan=one.plan) for name, one in standing.items()}
        done = replace(done, sites=parts, standing=standing, seconds=round(time.monotonic() - began, 3))
        done = replace(done, standing=standing | self._planned_again(done, good))
        write_round(self.folder, done)
        self.last, self.standing = done, dict(done.standing)
        self.norms = [one.norm for one in good] or self.norms
        self._tell(done)

    def _planned_again(self, done: Round, learned: Sequence[Judged]) -> dict[str, Standing]:
        """Sites with another plan from now on: those whose time was off, and once it is known which layers matter, all
        whose ranks may differ."""
        planning, plans = self.job.plan, plans_in(done.standing)
        if planning is None:
            return {}
        counted = {name: one.numbers for name, one in done.sites.items() if one.state == "counted"}
        took = {
            name: Took(one["round_seconds"] - one["rest_seconds"], one["rest_seconds"]) for name, one in counted.items()
        }
        found = rebalanced(plans, took, off_by=planning.off_by, local_steps=self.job.local_steps)
        if planning.ranks and learned and self.way.aggregator.averages == "products":
            layers = [one.layers for one in learned]
            for name, plan in ({**plans, **found}).items():
                if not plan.ranks:
                    found[name] = replace(plan, ranks=ranks_by_use(layers, planning.ranks, plan.rank))
        for name, plan in found.items():
            self.setting.say(f"site `{name}` is planned again: {plan.steps} steps a round of {plan.rows} rows each")
        return {name: replace(done.standing[name], since=0, plan=asdict(plan)) for name, plan in found.items()}

    def _answered(self, began: float, ask: Callable[[str], None]) -> dict[str, Heard]:
        """Of those who were in time; the others are at work still. `ask`: again, a site that has lost what it was to go
        on with."""
        patience, total, found, until = self.job.protect.patience, len(self.at_work), {}, math.inf
        while self.at_work and (time.monotonic() < until or not found):
            futures = {future: name for name, (_, future) in self.at_work.items()}
            for future in wait(futures, timeout=LOOK_S, return_when=FIRST_COMPLETED).done:
                name = futures[future]
                asking, _ = self.at_work.pop(name)
                error = future.exception()
                if error is not None and not isinstance(error, Exception):
                    raise error
                if error is None and not future.result().base:
                    self.setting.say(f"site `{name}` has lost what it was to go on with, and begins anew")
                    self.standing[name] = Standing(plan=self.standing[name].plan)
                    ask(name)
                else:
                    found[name] = asking, error or future.result()
            if patience is not None and until == math.inf and 2 * len(found) >= total:
                until = time.monotonic() + max(LEAST_WAIT_S, patience * (time.monotonic() - began))
        return found

    def _judged(self, number: int, answers: Mapping[str, Heard]) -> tuple[dict[str, Part], list[Judged]]:
        """What each site's part of the round is, and the updates that can be read."""
        parts: dict[str, Part] = {name: Part("late", "has not answered yet") for name in self.at_work}
        found: list[Judged] = []
        for name in [one for one in self.by_name if one in answers]:  # in one order, whoever was first
            ask, answer = answers[name]
            if isinstance(answer, Exception):
                parts[name] = Part("failed", str(answer))
                self.setting.say(f"round {number}: site `{name}` failed: {answer}")
                continue
            shapes = self.setting.layers if self.setting.added_up is None else None
            if shapes is not None:
                write_atomic(sent_file(self.folder, number, name), answer.adapter)
            known = {"base": self.setting.digest, "shapes": shapes}
            one = judged(self.way, self._sent(name, ask, answer), answer, **known)
            found.append(one)
            parts[name] = Part("counted", numbers={} if one.refused else self._numbers(name, ask, answer, one))
        for words in (
            strange(self.way, self.together, found),
            outsized(found, self.norms, self.job.protect.max_norm_ratio),
        ):
            found = [replace(one, refused=one.refused or words.get(one.site, "")) for one in found]
        for one in found:
            if one.refused:
                parts[one.site] = replace(parts[one.site], state="refused", words=one.refused)
                self.setting.say(f"round {number}: the update of site `{one.site}` is refused: it {one.refused}")
        return parts, found

    def _sent(self, name: str, ask: Ask, answer: Answer) -> Sent:
        standing = self.standing[name]
        path = sent_file(self.folder, standing.sent, name)
        before = path.read_bytes() if ask.own and standing.sent and path.is_file() else b""
        adapter: Any = self.job.job.changed(dict(ask.changes)).adapter
        return Sent(name, answer.adapter, adapter.plain_config(), before)

    def _numbers(self, name: str, ask: Ask, answer: Answer, one: Judged) -> dict[str, float]:
        site = self.by_name[name]
        numbers = dict(answer.numbers)
        up, down = len(answer.adapter), len(ask.together)
        worked = numbers["seconds"] if site.gpus else numbers["cpu_seconds"] / site.cpus
        stepping, rest = worked * numbers["step_seconds"] / max(1e-9, numbers["seconds"]), site.sending_s(up + down)
        numbers |= {"norm": one.norm, "bytes_up": up, "bytes_down": down, "virtual_seconds": worked + rest}
        if ask.begins:
            rest += worked - stepping
        elif (before := self.last.sites.get(name)) is not None:  # what else a run's first round takes comes once
            rest = max(rest, before.numbers.get("rest_seconds", 0.0))
        return numbers | {"round_seconds": stepping + rest, "rest_seconds": rest}

    def _updates(self, parts: Mapping[str, Part], good: Sequence[Judged]) -> list[Update]:
        """Each counts by the rows that it has learned from, and as if all had taken as many steps as the one that took
        most: else who is slow would hold the others back. (Wang et al., "FedNova", arXiv 2007.07481.)"""
        steps = {one.site: parts[one.site].numbers["steps"] for one in good}
        most = max(steps.values(), default=0)
        return [
            Update(one.site, parts[one.site].numbers["samples"], self.way.longer(one.layers, most / steps[one.site]))
            for one in good
        ]

    def _added_up(self, answers: Mapping[str, Heard], parts: dict[str, Part]) -> list[Update]:
        """The mean of what counts, as one update; of `parts` those of sites that left before are changed."""
        assert self.setting.added_up is not None
        asks = {name: answers[name][0] for name, part in parts.items() if part.state == "counted"}
        try:
            added = self.setting.added_up(asks, max(parts[name].numbers["samples"] for name in asks))
        except LmrayError as error:
            self.setting.say(f"nothing counts: {error}")
            added = Added((), ())
        for name in asks.keys() - set(added.sites):
            parts[name] = replace(parts[name], state="failed", words="left before what it learned was added")
        return [Update("all", 1.0, named(added.tensors, self.setting.layers))] if added.sites else []

    def _merged(self, pool: ThreadPoolExecutor, number: int, updates: list[Update], num_sites: int) -> Round:
        """What the round came to, which counts where it is no worse than the last good one; where it is little worse,
        the next one begins with it all the same. `num_sites`: whose part is in `updates`."""
        before, protect, together = self.last, self.job.protect, self.together
        kept = Round(number, False, None, before.good, before.ahead, before.losses)
        self.empty = 0 if updates else self.empty + 1
        if self.empty == GIVE_UP:
            found = f"no site counted in {GIVE_UP} rounds in a row"
            raise LmrayError(f"federation `{self.job.name}`", found, hint=f"{self.folder}/rounds says why")
        if num_sites < protect.min_sites:
            return replace(kept, words=f"{num_sites} site(s) counted, {protect.min_sites} are asked for")
        halves = self.way.aggregator.averages == "products" and protect.tolerance is not None
        loss, folder = math.nan, round_folder(self.folder, number)
        for share in (1.0, 0.5) if halves else (1.0,):
            merged = self.way.merged(together, updates, share=share)
            self.way.write(folder / ADAPTER, merged, self.setting.config)
            losses = self._measured(pool, folder / ADAPTER)
            among = losses.keys() & before.losses.keys()
            loss, bound = (mean_loss(one, among or one) or 0.0 for one in (losses, before.losses))
            if not among or protect.tolerance is None or loss <= bound + protect.tolerance:
                write_atomic(folder / TOGETHER, merged)
                words = "" if share == 1.0 else "half of what was learned: all of it was worse"
                return Round(number, True, mean_loss(losses, losses), number, 0, {**before.losses, **losses}, words)
            if loss <= bound * (1 + protect.detour):
                write_atomic(folder / TOGETHER, merged)
                return replace(kept, loss=loss, ahead=number, words="a little worse: the next round begins with it")
        return replace(kept, loss=loss, ahead=0, words="the held-out loss is worse than before")

    def _measured(self, pool: ThreadPoolExecutor, adapter: Path | None) -> dict[str, tuple[float, float]]:
        """The held-out loss of what lies in folder `adapter`, or of the model without one, with the number of rows, by
        who measured it."""
        asked = pool.submit(self.sites.measure, look_at(adapter, self.plans), tuple(self.at_work))
        while wait([asked], timeout=LOOK_S).not_done:
            pass
        return {name: (one["eval.loss"], one["rows"]) for name, one in asked.result().items()}

    def _tell(self, one: Round) -> None:
        counted = sum(part.state == "counted" for part in one.sites.values())
        loss = "" if one.loss is None else f"held-out loss {one.loss:.4f}, "
        verdict = f"; {one.words}" if one.words else ""
        kept = "" if one.counts else f"; round {one.good} stays the best" if one.good else "; the model stays as it was"
        took = human_seconds(one.seconds)
        self.setting.say(
            f"round {one.number} of {self.job.rounds}: {loss}{counted} of {len(one.sites)} sites, {took}{verdict}{kept}"
        )
