"""The leases of a job whose workers all belong to its Ray driver: every kind of job but a sweep."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path

from lmray.launcher.preemption import Notice, find_inbox
from lmray.launcher.state import SaveCostEstimated
from lmray.launcher.tracker import get_reporter
from lmray.on_ray import private
from lmray.on_ray.dashboard.queue_state import to_worker_request
from lmray.on_ray.leasing.leases import LeaseHolder, hold_leases
from lmray.on_ray.placement import get_own_groups, list_group_workers
from lmray.scheduling.endpoints import Replica
from lmray.store.metrics.polling import polling
from lmray.store.metrics.progress_state import count_done_items
from lmray.store.metrics.save_cost import estimate_save_cost_s

SURVEY_INTERVAL_S = 2.0
"""The workers are listed less often than notices are read, since Ray lists the groups of its whole history."""
ESTIMATE_INTERVAL_S = 2.0


class WorkerLeases:
    """Keeps a holder's leases in step with the workers.

    Args:
        count_done: The steps, shards or rounds that are done. The workers have started once that number rises.
        min_workers: The minimum of an elastic worker group; each worker beyond it gets a lease of its own.
    """

    def __init__(self, count_done: Callable[[], int], min_workers: int | None = None):
        self._count_done = count_done
        self._min_workers = min_workers
        self._names: list[str] = []
        self._fewest_done: int | None = None
        self._is_working = False

    def update(
        self,
        holder: LeaseHolder,
        groups: Mapping[str, Sequence[Replica]],
        actors: Sequence[Replica],
        save_cost_s: float = 0.0,
    ) -> None:
        """`groups` has the workers of each placed group by its id, and `actors` those outside of groups.
        `save_cost_s` is the time that all workers together need for one checkpoint."""
        grouped = [worker for workers in groups.values() for worker in workers]
        num_kept = len(grouped) if self._min_workers is None else self._min_workers

        # A group that restarts has another id, so its leases and its minimum running time begin anew.
        stem = "workers:" + ",".join(sorted(groups))
        names = []
        if grouped or actors:
            names.append(stem)
            holder.hold(stem, "job", [*grouped[:num_kept], *actors])
        for index, worker in enumerate(grouped[num_kept:]):
            names.append(f"{stem}:{index}")
            holder.hold(names[-1], "extra_workers", [worker])
        for name in names:  # the whole group saves, also to give back one worker
            holder.set_save_cost(name, save_cost_s)

        if names != self._names:
            for name in set(self._names) - set(names):
                holder.release(name)
            self._names = names
            self._fewest_done = None
            self._is_working = False
        if names and not self._is_working:
            self._look_for_first_step(holder)

    def _look_for_first_step(self, holder: LeaseHolder) -> None:
        num_done = self._count_done()
        if self._fewest_done is None or num_done <= self._fewest_done:  # it falls when a run goes back to a checkpoint
            self._fewest_done = num_done
            return
        self._is_working = True
        for name in self._names:
            holder.mark_working(name)


@contextmanager
def offer_workers(
    priority: int,
    count_done: Callable[[], int],
    *,
    min_workers: int | None = None,
    shrink: Callable[[Mapping[str, Notice]], None] = lambda notices: None,
    run: Path | None = None,
) -> Iterator[None]:
    """Within the block, the workers of a preemptible job may be taken, and those above `min_workers` of any job.

    Args:
        priority: The job's priority.
        count_done: See `WorkerLeases`.
        min_workers: The minimum of an elastic worker group.
        shrink: A thread calls it again and again with the notices for the workers above `min_workers`.
        run: The folder of a run that saves checkpoints. The time of a save goes into the leases and the job's record.
    """
    leases = WorkerLeases(count_done, min_workers)
    report = get_reporter()
    save_cost_s = 0.0
    due_s = 0.0

    def estimate() -> None:
        nonlocal save_cost_s
        latest_s = 0.0 if run is None else estimate_save_cost_s(run)
        if latest_s != save_cost_s:
            save_cost_s = latest_s
            report(SaveCostEstimated(save_cost_s))

    def update(holder: LeaseHolder) -> None:
        nonlocal due_s
        if time.monotonic() >= due_s:
            groups = {id: list_group_workers(group) for id, group in get_own_groups().items()}
            placed = {id: workers for id, workers in groups.items() if workers}
            leases.update(holder, placed, _list_actors(), save_cost_s)
            due_s = time.monotonic() + SURVEY_INTERVAL_S
        shrink(holder.get_notices())

    # A job that lends nothing still needs the estimate, for `lmray jobs stop`.
    lends_workers = find_inbox() is not None or min_workers is not None
    with (
        polling(estimate, interval_s=ESTIMATE_INTERVAL_S, name="lmray-save-cost", wait_s=ESTIMATE_INTERVAL_S),
        hold_leases(priority, update=update) if lends_workers else nullcontext(),
    ):
        yield


def count_scoring_progress(folder: Path) -> int:
    """The `count_done` of an evaluation, or of a run's ending, in `folder`.

    A preemption loses the unfinished pass over the examples, which may take longer than the minimum running time. So
    after one, only what is cached counts, and the job is exempt until it has something to show for its new turn.
    """
    from lmray.evaluate.result_cache import count_cached_bytes  # it imports torch

    inbox = find_inbox()
    if inbox is not None and inbox.was_preempted:
        return count_cached_bytes(folder)
    return count_done_items(folder)


def _list_actors() -> list[Replica]:
    actors = [Replica(to_worker_request(resources), node_id) for resources, node_id in private.list_own_actors()]
    return [actor for actor in actors if any(actor.request.size)]
