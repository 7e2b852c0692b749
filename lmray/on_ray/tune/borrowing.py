"""Lets a sweep grow into idle resources, and makes its borrowed trials give way to endpoints and jobs.

The oldest placed trial is the sweep's own, and so are all trials of a sweep with a number. Each other trial is a lease.
A preempted trial gets a stop request, as on Ctrl-C. It saves and ends as `unfinished`, and the search later gives it to
Tune again, as a new Tune trial that resumes from the trial's folder.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass, field
from io import StringIO
from typing import TYPE_CHECKING

import ray
from ray.tune.experiment import Trial as TuneTrial
from ray.util.placement_group import PlacementGroup, remove_placement_group

from lmray.launcher.preemption import Notice, describe_claimant, find_inbox
from lmray.launcher.state import SaveCostEstimated
from lmray.launcher.tracker import get_reporter
from lmray.on_ray import private
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.leasing.held_gpus import count_as_held
from lmray.on_ray.leasing.leases import LeaseHolder, hold_leases
from lmray.on_ray.tune.mailbox import Mailbox
from lmray.on_ray.tune.room import Room
from lmray.on_ray.tune.trainable import TRIAL_KEY, needs_ray_train
from lmray.scheduling.endpoints import Replica
from lmray.scheduling.queue import ResourceRequest
from lmray.store.metrics.polling import polling
from lmray.sweep.record import Trial
from lmray.sweep.search import SearchState

if TYPE_CHECKING:
    from ray.tune.execution.tune_controller import TuneController


OWN_LEASE = "own"
"""One lease for the sweep's own trials, so that its minimum running time does not begin again with each trial."""
POLL_S = 0.5
ROOM_POLL_S = 3.0
LINGER_S = 3.0
"""A preempted lease outlasts its trial until Ray shows the resources as free. Otherwise a second trial would go."""


@dataclass
class _LiveTrial:
    """A trial that Tune has been given and has not ended."""

    tune_trial: TuneTrial
    mailbox: Mailbox
    workers: list[Replica] = field(default_factory=list)
    has_stepped: bool = False
    save_cost_s: float = 0.0
    is_leaving: bool = False
    """Whether it has been asked to stop."""
    notice: Notice | None = None
    is_killed: bool = False

    @property
    def id(self) -> str:
        return self.tune_trial.config[TRIAL_KEY]

    @property
    def lease(self) -> str:
        """Tune's id, which is another one when the trial resumes."""
        return self.tune_trial.trial_id


class Borrower:
    """Decides, in Tune's thread, when a trial starts and when it leaves. `room` is None for a sweep with a number."""

    def __init__(
        self, search: SearchState, holder: LeaseHolder, room: Room | None, *, clock: Callable[[], float] = time.time
    ):
        self._search = search
        self._holder = holder
        self._room = room
        self._clock = clock
        self._live = list[_LiveTrial]()
        """Oldest first."""
        self._lingering: dict[str, float] = {}
        """When to release each lease whose trial was preempted."""
        self._is_replica_waiting = False
        self._is_search_waiting = False
        self._poll_due_s = 0.0
        self._report = get_reporter()  # here, since Tune's thread has no reporter
        self._save_cost_s = 0.0

        job = search.job
        self._uses_ray_train = needs_ray_train(job.job.resources) or "resources.workers" in job.space
        is_preemptible = job.preemptible or find_inbox() is not None  # the latter in a preemptible pipeline
        self._ends_idle_actors = room is not None or is_preemptible or self._uses_ray_train
        """Tune keeps an idle actor for a later trial. That actor would hold resources which are in no lease, or the
        workers of a trial that was stopped at a rung."""

    def next_trial(self) -> Trial | None:
        """The search's next trial, if there is room for it."""
        self._forget_ended()
        leaving = {trial.id for trial in self._live if trial.is_leaving}
        if len(set(self._search.running_ids) - leaving) >= self._count_allowed():
            return None
        trial = self._search.next_trial()
        self._is_search_waiting = trial is None
        return trial

    def add(self, trial: TuneTrial) -> None:
        # Tune adds a trial again for each retry. Counted twice, the trial would be withdrawn as surplus.
        if any(live.tune_trial is trial for live in self._live):
            return
        self._live.append(_LiveTrial(trial, Mailbox.of_trial(trial.config[TRIAL_KEY])))

    def has_killed(self, trial: TuneTrial) -> bool:
        """Whether `trial` died because it missed its deadline, which is no failure."""
        return any(live.tune_trial is trial and live.is_killed for live in self._live)

    def update(self, controller: TuneController) -> None:
        """Call it in each turn of Tune's loop, after new trials are added and before they get actors."""
        if self._clock() >= self._poll_due_s:
            self._poll_due_s = self._clock() + POLL_S
            self._read_cluster()
            self._obey_notices()
            self._offer_leases()
            self._update_save_costs()
        self._withdraw_surplus(controller)
        self._forget_ended()

        if self._ends_idle_actors and all(trial.tune_trial.status != TuneTrial.PENDING for trial in self._live):
            private.end_idle_actors(controller)

    def refresh_room(self) -> None:
        """May be called from any thread."""
        if self._room is not None:
            live = list(self._live)
            num_wanted = max(1, len(live)) if self._is_search_waiting else self._room.limit
            self._room.refresh(num_wanted, [trial.mailbox for trial in live])

    def count_train_run_gpus(self) -> float:
        """The GPUs of the trials on Ray Train, which have Ray drivers of their own. May be called from any thread."""
        trials = [trial for trial in list(self._live) if trial.mailbox.read("driver") is not None]
        return sum(worker.request.gpus for trial in trials for worker in trial.workers)

    def _count_allowed(self) -> int:
        """A trial starts only if fewer than these run. Trials above this number go on to their end."""
        # Ray would give what is freed to a waiting trial, and not to the replica.
        if self._is_replica_waiting or self._lingering or any(trial.notice for trial in self._live):
            return 1
        return self._search.job.concurrency_limit if self._room is None else self._room.num_trials

    def _read_cluster(self) -> None:
        self._is_replica_waiting = lease_board.is_replica_waiting()
        for trial in self._live:
            if trial.tune_trial.status == TuneTrial.RUNNING:
                trial.workers = trial.mailbox.read_workers("workers") + trial.mailbox.read_workers("actors")
                trial.has_stepped = trial.has_stepped or bool(trial.mailbox.read("has_stepped"))
                trial.save_cost_s = trial.mailbox.read("save_cost_s") or 0.0
            else:
                trial.workers = []

    def _obey_notices(self) -> None:
        notices = self._holder.get_notices()
        for trial in self._live:
            if trial.notice is None and trial.lease in notices:
                trial.notice = notices[trial.lease]
                claimant = describe_claimant(trial.notice.endpoint)
                self._search.log(f"trial {trial.id}: gives way to {claimant}, and resumes later")
                self._ask_to_leave(trial)
            elif trial.notice is not None and not trial.is_killed and self._clock() >= trial.notice.deadline_s:
                self._search.log(f"trial {trial.id}: did not save in time, and will resume from its last checkpoint")
                trial.is_killed = True
                _kill(trial.mailbox)

    def _offer_leases(self) -> None:
        placed = [trial for trial in self._live if trial.workers and not trial.is_leaving]
        own = placed if self._room is None else placed[:1]
        if own:
            self._holder.hold(OWN_LEASE, "job", [worker for trial in own for worker in trial.workers])
        if any(trial.has_stepped for trial in own):
            self._holder.mark_working(OWN_LEASE)

        for trial in self._live:
            if trial in placed and trial not in own:
                self._holder.hold(trial.lease, "trial", trial.workers)
                if trial.has_stepped:
                    self._holder.mark_working(trial.lease)
            elif trial.notice is None:
                self._holder.release(trial.lease)

    def _update_save_costs(self) -> None:
        placed = [trial for trial in self._live if trial.workers]
        for trial in placed:
            self._holder.set_save_cost(trial.lease, trial.save_cost_s)

        # When the whole sweep stops, all its trials save at once, and they share the store's bandwidth.
        total_s = sum(trial.save_cost_s for trial in placed)
        self._holder.set_save_cost(OWN_LEASE, total_s)
        if total_s != self._save_cost_s:
            self._save_cost_s = total_s
            self._report(SaveCostEstimated(total_s))

    def _withdraw_surplus(self, controller: TuneController) -> None:
        """Takes back the youngest trials that still wait for resources, if there is no room for them any more."""
        num_surplus = sum(not trial.is_leaving for trial in self._live) - self._count_allowed()
        for trial in reversed(self._live):
            is_surplus = num_surplus > 0 and not trial.is_leaving
            if trial.tune_trial.status == TuneTrial.PENDING and (is_surplus or trial.is_leaving):
                with redirect_stdout(StringIO()):  # at any verbosity, Tune would print that the trial is completed
                    controller.stop_trial(trial.tune_trial)
                self._search.put_back(trial.id)
            elif is_surplus and self._uses_ray_train and not trial.workers:  # its own driver waits for them
                self._ask_to_leave(trial)
            else:
                continue
            if is_surplus:
                num_surplus -= 1

    def _ask_to_leave(self, trial: _LiveTrial) -> None:
        trial.is_leaving = True
        self._search.request_stop(trial.id)

    def _forget_ended(self) -> None:
        for trial in [trial for trial in self._live if trial.id not in self._search.running_ids]:
            self._live.remove(trial)
            self._is_search_waiting = False
            trial.mailbox.clear()
            if trial.notice is None:
                self._holder.release(trial.lease)
            else:
                self._lingering[trial.lease] = self._clock() + LINGER_S

        for lease, due_s in list(self._lingering.items()):
            if self._clock() >= due_s:
                self._holder.release(lease)
                del self._lingering[lease]


def _kill(mailbox: Mailbox) -> None:
    """Ray kills Tune's actor with its placement group, and the driver of a Ray Train run dies with that actor."""
    group_id = mailbox.read("group")
    if group_id is not None:
        remove_placement_group(PlacementGroup(ray.PlacementGroupID(bytes.fromhex(group_id))))


@contextmanager
def borrow(search: SearchState, trial: ResourceRequest, *, limit: int) -> Iterator[Borrower]:
    """Yields the borrower of a search whose trials each need `trial`, and keeps its leases and its room up to date."""
    job = search.job
    with hold_leases(job.priority) as holder:
        room = Room(trial, limit, holder) if job.max_concurrent_trials == "auto" else None
        borrower = Borrower(search, holder, room)
        borrower.refresh_room()
        with (
            polling(borrower.refresh_room, interval_s=ROOM_POLL_S, name="lmray-room", wait_s=ROOM_POLL_S),
            count_as_held(borrower.count_train_run_gpus),
        ):
            yield borrower
