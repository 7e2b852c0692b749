"""An `auto` sweep on a real Ray. The test stands in for an endpoint, which takes a borrowed trial's resources."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group

from lmray.launcher.preemption import Notice
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.tune.driver import sweep
from lmray.store.metrics.events import read_attempts, read_events
from lmray.sweep.record import read_trials
from lmray.testing.jobs import curve, run_here
from lmray.testing.waiting import wait_until
from tests.on_ray.tune.test_sweep import folder, make  # noqa: F401  fixtures

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forks")]


@pytest.mark.parametrize(("workers", "hangs"), [(1, False), (1, True), (2, False)], ids=["saves", "hangs", "two"])
def test_borrowed_trial_gives_way_and_resumes(ray_cluster, make, folder, tmp_path, monkeypatch, workers, hangs):
    monkeypatch.setattr("lmray.on_ray.tune.driver._limit_concurrency", lambda *_: 3)  # Ray's four cores hold two trials
    if hangs:  # a third trial waits in Ray, as if for a node that never comes
        monkeypatch.setattr("lmray.on_ray.tune.room.Room._count_fitting", lambda *_: 3)
    gate = {"name": "tests.on_ray.tune.gates:Gate", "folder": str(tmp_path), "hangs": hangs}
    changes = {"callbacks": [gate], "resources__max_failures": 0, "train__save_steps": 4, "sharding": "ddp"}
    changes |= {"resources__workers": workers, "resources__cpus_per_worker": 2 // workers}
    rates = [0.01, 0.02, 0.03] if workers == 1 else [0.01, 0.02]
    space = {"train.learning_rate": {"choice": rates, "grid": True}}
    job = make(job=changes, space=space, scheduler={"name": "median", "grace_steps": 4}, max_concurrent_trials="auto")

    def preempt() -> None:
        wait_until(lambda: len([*tmp_path.glob("arrived-*")]) == 2, "two trials at once")
        wait_until(lambda: any(lease.start_cost_s for lease in lease_board.read_leases()), "a lease with its cost")
        [lease] = lease_board.read_leases()
        assert (lease.kind, lease.cpus, len(lease.workers)) == ("trial", 2, workers)

        post_id = lease_board.make_post_id()
        lease_board.write_post(post_id, lease_board.EndpointPost(is_preempting=True))
        try:
            lease_board.write_notice(lease.id, Notice("chat", time.time() + (0 if hangs else 600)))
            wait_until(lambda: not lease_board.read_leases(), "the lease's end")
            assert not [group for group in placement_group_table().values() if group["state"] == "PENDING"]
            replica = placement_group([{"CPU": 2}])
            is_placed = replica.wait(60)
            remove_placement_group(replica)
            assert is_placed, "no idle actor keeps the cores"
            assert [trial.state for trial in read_trials(folder)] == ["unfinished"] * (3 if hangs else 2)
        finally:
            lease_board.remove_post(post_id)

    with ThreadPoolExecutor(1) as pool:
        endpoint = pool.submit(preempt)
        endpoint.add_done_callback(lambda _: (tmp_path / "open").touch())
        result = sweep(job)
    endpoint.result()

    trials = read_trials(folder)
    assert result.status == "succeeded" and [trial.state for trial in trials] == ["finished"] * len(rates)
    resumed_after = read_attempts(folder / "trials" / "002")[-1].after_step
    assert resumed_after in ((4,) if hangs else (5, 6))

    alone = make(job={"train__gradient_accumulation_steps": workers}).job.changed(dict(trials[1].values))
    run_here(alone, tmp_path / "scratch")
    losses = [event["train.loss"] for event in read_events(folder / "trials" / "002" / "events.jsonl")]
    assert losses == (curve(alone) if workers == 1 else pytest.approx(curve(alone), rel=1e-5))
