"""What a site is asked next, from where it stands; and where it stands after a round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from lmray.errors import LmrayError
from lmray.federate.messages import Answer, Ask
from lmray.federate.plan import SitePlan
from lmray.federate.record import Part, Standing
from lmray.job import FederateJob
from lmray.schedules.base import learning_rate

Heard = tuple[Ask, Answer | Exception]


def asked(job: FederateJob, standing: Standing, plan: SitePlan, number: int, together: bytes) -> Ask:
    """What the site does in round `number`: the next steps of its run, or the first ones of a new one."""
    if standing.since:
        ends = standing.step + plan.steps
        return Ask(number, standing.since, standing.step, ends, standing.changes, together, standing.own)
    changes = {**plan.changes(), **_rest(job, plan, number)}
    same = _shape(changes) == _shape(standing.changes)
    return Ask(number, number, 0, plan.steps, changes, together, standing.own if same else "")


def _rest(job: FederateJob, plan: SitePlan, number: int) -> dict[str, Any]:
    """A run that begins in round `number` goes on with the learning rate of a run that began in the first, and sees the
    data in another order."""
    args, done = job.job.train, (number - 1) * job.local_steps
    peak = args.learning_rate * plan.rate
    if number == 1:
        return {"train.max_steps": job.rounds * plan.steps, "train.learning_rate": peak}
    how = {"steps": job.steps, "peak": peak, "warmup_ratio": args.warmup_ratio}
    rate = learning_rate(args.lr_scheduler_type, done + 1, **how)
    rest = {
        "train.max_steps": (job.rounds - number + 1) * plan.steps,
        "train.learning_rate": rate,
        "train.warmup_ratio": 0.0,
    }
    return rest | {"train.seed": args.seed + number - 1}


def _shape(changes: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in changes.items() if key.startswith("adapter.")}


def next_standing(standing: Standing, number: int, heard: Heard | None, part: Part) -> Standing:
    """After round `number`, in which the site was `heard` or not, and took `part`."""
    if heard is None:  # it is at work still
        return standing
    ask, answer = heard
    if isinstance(answer, Exception) and not (isinstance(answer, LmrayError) and answer.final):
        changes = dict(ask.changes)  # it is asked the same again, and may have done a part of it
        return replace(standing, since=ask.since, step=ask.begins, own=ask.own, changes=changes)
    if part.state != "counted":
        return Standing(plan=standing.plan)
    own = f"from-{ask.since:04d}/left/{ask.ends:08d}"
    return replace(standing, since=ask.since, step=ask.ends, own=own, sent=number, changes=dict(ask.changes))
