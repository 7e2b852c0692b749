"""A plain `ray job submit` publishes its resource request in Ray's job record."""

from __future__ import annotations

import json

from lmray.on_ray.jobs.enqueue import publish_request
from lmray.scheduling.queue import ResourceRequest, parse_request


class FakeGcs:
    """A fake of Ray's GCS client."""

    def __init__(self):
        self.store = {b"_ray_internal_job_info_x": {"status": "RUNNING", "metadata": {"by": "me"}}}

    def internal_kv_get(self, key, namespace):
        return json.dumps(self.store[key]).encode()

    def internal_kv_put(self, key, value, overwrite, namespace):
        assert overwrite
        self.store[key] = json.loads(value)


def test_request_is_added_to_the_existing_metadata():
    gcs = FakeGcs()
    needs = publish_request(gcs, "x", "configs/train/demo.yaml", ("resources.cpus_per_worker=2",))
    (record,) = gcs.store.values()
    assert needs == ResourceRequest(1, 1, 2) == parse_request(record["metadata"]) and record["status"] == "RUNNING"
    assert record["metadata"].items() >= {"by": "me", "lmray.kind": "train", "lmray.name": "function-calls"}.items()


def test_invalid_job_file_requests_nothing(tmp_path):
    assert publish_request(FakeGcs(), "x", str(tmp_path / "none.yaml"), ()) == ResourceRequest()
