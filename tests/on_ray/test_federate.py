"""Federated learning on Ray, with sites as actors."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from lmray.api.runner.run import run
from lmray.config import Document, decode, dump
from lmray.errors import CapacityError, RemoteError
from lmray.federate.jobs import get_site_place
from lmray.federate.record import read_rounds
from lmray.job import FederateJob
from lmray.on_ray.cluster import read_cluster_resources
from lmray.on_ray.programs import federate as on_ray
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job
from lmray.testing.tiny import tiny_model_folder


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    trained = tiny_job(tiny_model, tiny_data, tmp_path / "store", output={"artifact": "together"})
    tree = {"kind": "federate", "name": "連合", "storage": str(tmp_path / "store"), "job": dump(trained)}
    sites = [{"name": "north", "cpus": 0.5}, {"name": "south", "cpus": 0.25, "memory_gb": 3}]
    tree["protect"] = {"patience": None}  # no stragglers, however slowly a process starts
    return decode(FederateJob, Document("test", tree | {"sites": sites, "rounds": 3, "local_steps": 2}))


@pytest.mark.slow  # tests/unit/federate covers rounds and failing sites without Ray
def test_dead_site_is_restarted_in_next_round(ray_cluster, job, monkeypatch, capsys):
    train, killed = on_ray.SiteActors.train, []

    def kills(self, site, request):
        if request.round == 2 and site.name == "south" and not killed:
            killed.append(self.pid(site))
            os.kill(killed[0], signal.SIGKILL)
        return train(self, site, request)

    monkeypatch.setattr(on_ray.SiteActors, "train", kills)
    result = run(job)
    rounds = read_rounds(Path(result.run))
    assert result.artifact and len(rounds) == 3 and "eval.loss" in result.metrics
    assert [one.sites["south"].state for one in rounds] == ["counted", "failed", "counted"]
    assert "site `south`: its process died" in capsys.readouterr().err
    assert run(job).status == "already-done"


@pytest.mark.slow
def test_sites_keep_their_base_model_when_its_stage_moves(ray_cluster, job, tmp_path, monkeypatch):
    artifacts = Artifacts(open_store(job.storage))
    folders = [tiny_model_folder(tmp_path / f"model-{seed}", seed=seed) for seed in (1, 2)]
    first, second = (artifacts.register("domain", folder, base={}, kind="model") for folder in folders)
    artifacts.promote(first.ref, "production")
    call = on_ray.SiteActors._call
    sources = set()

    def moves_stage(self, site, method, site_job, *arguments):
        if method != "check_store":
            artifacts.promote(second.ref, "production")
            sources.add(site_job.model.source)
        return call(self, site, method, site_job, *arguments)

    monkeypatch.setattr(on_ray.SiteActors, "_call", moves_stage)
    changes = {"job.model.source": "artifact:domain@production", "sites": [dump(job.sites[0])], "rounds": 1}
    assert run(job.changed(changes | {"protect.tolerance": None})).status == "succeeded"
    assert sources == {f"artifact:{first.ref}"}


def test_site_without_cpu_capacity_is_named(ray_cluster, job):
    sites = (job.sites[0].model_copy(update={"cpus": 64.0}), job.sites[1])
    with pytest.raises(CapacityError, match=r"site `north`: its 64 core\(s\)"):
        run(job.model_copy(update={"name": "large", "sites": sites}))


def test_site_without_memory_capacity_fails_without_waiting(ray_cluster, job):
    memory_gb = 0.6 * read_cluster_resources().nodes[0].memory_bytes / 1e9
    sites = tuple(site.model_copy(update={"memory_gb": memory_gb}) for site in job.sites)
    with pytest.raises(CapacityError, match=r"site `south`: its \S+ GB of memory"):
        on_ray._check_capacity(job.model_copy(update={"sites": sites}))


def test_new_attempt_clears_stop_requests(job):
    storage = open_run_storage(job.job, f"{get_site_place(job, 'north')}/from-0001")
    storage.folder.mkdir(parents=True)
    on_ray.SiteActors(job).stop()
    assert storage.is_stop_requested()
    on_ray.SiteActors(job)
    assert not storage.is_stop_requested()


def test_request_during_close_starts_no_actor(job, monkeypatch):
    """Threads make such requests when a federation is interrupted in its first seconds."""
    sites, killed = on_ray.SiteActors(job), []
    sites._actors = {site.name: site for site in job.sites}

    def kill(actor):
        killed.append(actor.name)
        sites._actors.pop(actor.name)  # as a waiting thread does when the actor dies
        with pytest.raises(RemoteError, match=f"site `{actor.name}`: .*after the federation ended"):
            sites.pid(actor)

    monkeypatch.setattr(on_ray.ray, "kill", kill)
    sites.close()
    assert killed == ["north", "south"]
