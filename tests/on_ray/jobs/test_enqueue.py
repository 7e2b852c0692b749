"""What a submission's supervisor learns about its job before the driver starts."""

from __future__ import annotations

from lmray.launcher.tracker import JobTracker
from lmray.on_ray.jobs import tracking
from lmray.on_ray.jobs.enqueue import read_description
from lmray.scheduling.queue import ResourceRequest, parse_request


def test_plain_submission_is_described_by_its_job_file():
    job = read_description({}, "configs/train/demo.yaml", ("resources.cpus_per_worker=2", "storage=/shared"))
    assert (job.kind, job.name, job.storage) == ("train", "function-calls", "/shared")
    assert parse_request(job.resources) == ResourceRequest(1, 1, 2, is_preemptible=True)


def test_submitted_job_is_not_decoded(tmp_path):
    (path := tmp_path / "job.yaml").write_text("storage: s3://models\nmethod: only-the-cluster-has-it")
    metadata = {"lmray.kind": "train", "lmray.name": "n", **ResourceRequest(2, 2, 1).to_metadata()}
    job = read_description(metadata, str(path), ())
    assert (job.name, job.storage, parse_request(job.resources)) == ("n", "s3://models", ResourceRequest(2, 2, 1))


def test_invalid_job_file_requests_nothing(tmp_path):
    assert parse_request(read_description({}, str(tmp_path / "none.yaml"), ()).resources) == ResourceRequest()


def test_job_that_the_supervisor_has_decoded_is_not_read_again(monkeypatch):
    monkeypatch.setattr(tracking, "call_in_subprocess", lambda function, *arguments: function(*arguments))
    decoded = tracking.keep_job_files(JobTracker(), "configs/train/demo.yaml", ("resources.cpus_per_worker=2",))

    plain = read_description({}, "gone.yaml", (), decoded)
    assert (plain.name, parse_request(plain.resources)) == (
        "function-calls",
        ResourceRequest(1, 1, 2, is_preemptible=True),
    )

    published = ResourceRequest(1, 1, 2, gpus=1)
    resumed = read_description(published.to_metadata(), "gone.yaml", (), decoded)
    assert parse_request(resumed.resources) == published
