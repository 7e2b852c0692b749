"""A site's state transitions: its next request, and its state after a round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from lmray.errors import LmrayError
from lmray.federate.messages import TrainRequest, TrainResult
from lmray.federate.plan import SitePlan
from lmray.federate.record import SiteOutcome, SiteState
from lmray.job import FederateJob
from lmray.schedules.base import compute_learning_rate

RequestAndReply = tuple[TrainRequest, TrainResult | Exception]


def make_train_request(
    job: FederateJob, state: SiteState, plan: SitePlan, number: int, global_adapter: bytes
) -> TrainRequest:
    """The site's request for round `number`: the next steps of its run, or the first steps of a new run."""
    if state.since:
        ends = state.step + plan.steps
        return TrainRequest(number, state.since, state.step, ends, state.changes, global_adapter, state.own)
    changes = {**plan.to_overrides(), **_get_schedule_overrides(job, plan, number)}
    same = _get_adapter_overrides(changes) == _get_adapter_overrides(state.changes)
    return TrainRequest(number, number, 0, plan.steps, changes, global_adapter, state.own if same else "")


def _get_schedule_overrides(job: FederateJob, plan: SitePlan, number: int) -> dict[str, Any]:
    """Overrides for a run that starts in round `number`: it continues the learning-rate schedule of a run that started
    in round 1, and shuffles the data differently."""
    args, done = job.job.train, (number - 1) * job.local_steps
    peak = args.learning_rate * plan.rate
    if number == 1:
        return {"train.max_steps": job.rounds * plan.steps, "train.learning_rate": peak}
    schedule = {"steps": job.steps, "peak": peak, "warmup_ratio": args.get_warmup_ratio(job.steps)}
    rate = compute_learning_rate(args.lr_scheduler_type, done + 1, **schedule)
    overrides = {"train.max_steps": (job.rounds - number + 1) * plan.steps, "train.learning_rate": rate}
    no_warmup = {"train.warmup_ratio": 0.0} if args.warmup_steps is None else {"train.warmup_steps": 0}
    return overrides | no_warmup | {"train.seed": args.seed + number - 1}


def _get_adapter_overrides(changes: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in changes.items() if key.startswith("adapter.")}


def get_next_state(state: SiteState, number: int, reply: RequestAndReply | None, outcome: SiteOutcome) -> SiteState:
    if reply is None:  # a straggler
        return state
    request, result = reply
    if isinstance(result, Exception) and not (isinstance(result, LmrayError) and result.final):
        changes = dict(request.changes)  # the request is repeated; part of it may be done
        return replace(state, since=request.since, step=request.begins, own=request.own, changes=changes)
    if outcome.state != "counted":
        return SiteState(plan=state.plan)
    own = f"from-{request.since:04d}/left/{request.ends:08d}"
    return replace(state, since=request.since, step=request.ends, own=own, sent=number, changes=dict(request.changes))
