"""What a submission of plain Ray needs, in a record as Ray keeps it."""

from __future__ import annotations

import json

from lmray.on_ray.jobs.enqueue import publish_request
from lmray.scheduling.queue import Needs, read_needs


class Records:
    """As Ray's GCS client."""

    def __init__(self):
        self.kept = {b"_ray_internal_job_info_x": {"status": "RUNNING", "metadata": {"by": "me"}}}

    def internal_kv_get(self, key, namespace):
        return json.dumps(self.kept[key]).encode()

    def internal_kv_put(self, key, value, overwrite, namespace):
        assert overwrite
        self.kept[key] = json.loads(value)


def test_the_record_says_what_the_job_needs_and_keeps_the_rest():
    records = Records()
    needs = publish_request(records, "x", "configs/train/demo.yaml", ("resources.cpus_per_worker=2",))
    (record,) = records.kept.values()
    assert needs == Needs(1, 1, 2) == read_needs(record["metadata"]) and record["status"] == "RUNNING"
    assert record["metadata"].items() >= {"by": "me", "lmray.kind": "train", "lmray.name": "function-calls"}.items()


def test_a_file_that_is_wrong_is_told_of_by_its_driver(tmp_path):
    assert publish_request(Records(), "x", str(tmp_path / "none.yaml"), ()) == Needs()
