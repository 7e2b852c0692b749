"""What a submission's supervisor learns about its job before the driver starts."""

from __future__ import annotations

from lmray.on_ray.jobs.enqueue import read_description
from lmray.scheduling.queue import ResourceRequest, parse_request


def test_plain_submission_is_described_by_its_job_file():
    job = read_description({}, "configs/train/demo.yaml", ("resources.cpus_per_worker=2", "storage=/shared"))
    assert (job.kind, job.name, job.storage) == ("train", "function-calls", "/shared")
    assert parse_request(job.resources) == ResourceRequest(1, 1, 2)


def test_submitted_job_is_not_decoded(tmp_path):
    (path := tmp_path / "job.yaml").write_text("storage: s3://models\nmethod: only-the-cluster-has-it")
    metadata = {"lmray.kind": "train", "lmray.name": "n", **ResourceRequest(2, 2, 1).to_metadata()}
    job = read_description(metadata, str(path), ())
    assert (job.name, job.storage, parse_request(job.resources)) == ("n", "s3://models", ResourceRequest(2, 2, 1))


def test_invalid_job_file_requests_nothing(tmp_path):
    assert parse_request(read_description({}, str(tmp_path / "none.yaml"), ()).resources) == ResourceRequest()
