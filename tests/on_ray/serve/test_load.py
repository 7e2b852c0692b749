"""Load and faults on a running endpoint: over 200 requests to 20 adapters with distinct outputs, while replicas scale,
crash and are replaced."""

from __future__ import annotations

import dataclasses
import sys

import openai
import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.errors import RemoteError
from lmray.job import ServeJob
from lmray.on_ray.serve.endpoint import serve
from lmray.scheduling.autoscaling import PRESETS
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import Load, ask, kill_replica, replica_actors, resident_by_process, resident_bytes
from tests.unit.serve.stored_jobs import keep_version, make_job

pytestmark = [pytest.mark.slow, pytest.mark.timeout(580), pytest.mark.usefixtures("forks")]

NAMES = tuple(f"adapter-{number}" for number in range(20))
MAX_TOKENS, AT_ONCE, ROWS = 32, 8, 4
GROWTH_BYTES = 48 * 2**20
"""Allowed memory growth of a replica or the gateway between one request per adapter and 200 requests."""


def test_no_request_is_lost_or_served_by_another_adapter(ray_cluster, tmp_path, monkeypatch):
    quick = dataclasses.replace(PRESETS["fast"], downscale_delay_s=2.0)
    monkeypatch.setitem(PRESETS, "fast", quick)
    root = tmp_path / "load"
    root.mkdir()
    job = make_job(root, NAMES)
    with serve(job) as service:
        answers = ask(service.url, NAMES, max_tokens=MAX_TOKENS)
        assert len(set(answers.values())) == len(NAMES)
        allowed = {name: {text} for name, text in answers.items()}
        wait_until(lambda: len(replica_actors(job)) == 1, "one replica")
        with Load(service.url, NAMES, at_once=AT_ONCE, max_tokens=MAX_TOKENS) as load:
            wait_until(lambda: len(resident_bytes(job)) == 2, "a second replica")
            load.wait_for(20)
            kill_replica(job)
            load.wait_for(40)
            keep_version(root, NAMES[0], seed=101)
            load.wait_for(40)
            service.update(job.changed({"http.limits.max_body_bytes": 2000}))
            load.wait_for(max(40, 200 - len(load.outcomes)))
        wait_until(lambda: len(replica_actors(job)) == 1, "one replica again")
        service.update(job.changed({"autoscaling.max_replicas": 1}))  # so that one process is measured below
        now = ask(service.url, NAMES, max_tokens=MAX_TOKENS)
        allowed[NAMES[0]].add(now[NAMES[0]])
        assert len(allowed[NAMES[0]]) == 2, "the promoted version is what answers now"
        wait_until(lambda: len(_resident(job)) == 2, "the end of those before")
        before = _resident(job)
        with Load(service.url, NAMES, at_once=AT_ONCE, max_tokens=MAX_TOKENS) as more:
            more.wait_for(200)
        after = _resident(job)
    assert [one.error for one in more.outcomes if one.error] == []
    lost = [one for one in load.outcomes if one.error and not one.begun]
    broken = [one for one in load.outcomes if one.error and one.begun]
    wrong = [one for one in load.outcomes if not one.error and one.text not in allowed[one.model]]
    grown = {process: after.get(process, 0) - held for process, held in before.items()}
    told = f"{len(load.outcomes)} requests, {len(broken)} broke off; grown by {grown} bytes of {before}"
    print(told, file=sys.stderr)
    assert lost == [] and wrong == []
    assert len(broken) <= ROWS, "an answer that had begun breaks off only where its replica died"
    assert before.keys() == after.keys(), "the same gateway and the same replica"
    assert max(grown.values()) < GROWTH_BYTES, told


def _resident(job: ServeJob) -> dict[int, int]:
    """Resident bytes of the gateway and the replica, by process."""
    return resident_by_process(job) | resident_by_process(job, "gateway")


@pytest.mark.parametrize("cpus", [1, 4], ids=["beside the old replica", "in its place"])
def test_failed_update_leaves_the_endpoint_unchanged(ray_cluster, tmp_path, cpus):
    root = tmp_path / f"update-{cpus}"
    root.mkdir()
    job = make_job(root, NAMES[:1], **{"autoscaling.max_replicas": 1, "resources.cpus_per_worker": cpus})
    draft = tiny_model_folder(root / "draft")
    weights = draft / "model.safetensors"
    save_file({**load_file(weights), "model.norm.weight": torch.zeros(7)}, weights, metadata={"format": "pt"})
    with serve(job) as service:
        answers = ask(service.url, ("tiny", *NAMES[:1]))
        with pytest.raises(RemoteError, match=r"did not start: model folder .*draft: cannot be loaded"):
            service.update(job.changed({"adapters": [], "engine.speculation": {"name": "draft", "model": str(draft)}}))
        assert ask(service.url, ("tiny", *NAMES[:1])) == answers
        service.update(job.changed({"adapters": []}))
        with pytest.raises(openai.NotFoundError):
            ask(service.url, NAMES[:1])
    actions = [entry.action for entry in AuditLog(open_store(job.storage)).read() if entry.target == job.name]
    assert [action for action in actions if action.startswith("endpoint.")] == [
        f"endpoint.{verb}" for verb in ("start", "rollback", "update", "stop")
    ]
