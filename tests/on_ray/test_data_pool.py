"""Large data on Ray Data."""

from __future__ import annotations

import gc
from functools import partial

import pytest
from ray._private.internal_api import get_memory_info_reply, get_state_from_address

from lmray.data.caching import parallel
from lmray.on_ray.programs import data_pool
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl
from lmray.testing.waiting import wait_until
from lmray.train.planning.plan import make_plan


@pytest.mark.slow
def test_workers_give_the_plan_and_the_cache_of_one_process(ray_cluster, tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr(parallel, "SHARD_ROWS", 100)
    monkeypatch.setattr(parallel, "MAX_SMALL_SHARDS", 2)
    monkeypatch.setattr(data_pool, "MAX_WORKERS", 2)
    monkeypatch.setattr(data_pool, "SHARDS_PER_WORKER", 2)
    data = write_jsonl(tmp_path / "x.jsonl", [*tiny_rows(800), {"prompt": "alone"}, *tiny_rows(800)])
    job = tiny_job(tiny_model, data, tmp_path / "store", data__bad_rows="skip")
    results, to_arrays = [], parallel._to_arrays
    monkeypatch.setattr(parallel, "_to_arrays", lambda result: results.append(result) or to_arrays(result))

    def prepare(cache, open_pool):
        monkeypatch.setenv("LMRAY_CACHE", str(cache))
        with parallel.use_pool(open_pool):
            plan = make_plan(job)
        kinds = ("examples", "tokenised")
        manifests = sorted(path.read_bytes() for kind in kinds for path in cache.glob(f"{kind}/*/manifest.json"))
        return plan.run_key, plan.data, manifests

    assert prepare(tmp_path / "ray", partial(data_pool.open_pool, job)) == prepare(tmp_path / "alone", None)
    assert len(results) > 8 and all(results)


@pytest.mark.slow
def test_finished_shards_leave_the_object_store(ray_cluster, monkeypatch):
    monkeypatch.setattr(data_pool, "SHARDS_PER_WORKER", 2)
    shards = (bytes([number]) * 2**20 for number in range(12))
    gc.disable()  # as good as off in a process that has imported torch
    try:
        assert b"".join(data_pool._map(lambda shard: shard[:1], shards, num_workers=1)) == bytes(range(12))
        state = get_state_from_address()
        wait_until(
            lambda: get_memory_info_reply(state).store_stats.object_store_bytes_used < 6 * 2**20,
            "the release of the shards",
            timeout_s=30,
        )
    finally:
        gc.enable()
