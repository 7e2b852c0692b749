"""Federations of tiny models whose sites take turns in this process."""

from __future__ import annotations

import threading

import pytest

from lmray.common.libraries import list_installed
from lmray.config import Document, decode, dump
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.jobs import evaluate_at_sites, get_site_place, make_eval_job, make_site_job
from lmray.federate.partition import partition_dataset
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import run_federation
from lmray.federate.site_worker import SiteWorker
from lmray.job import FederateJob
from lmray.scheduling.resources.hardware import Machine
from lmray.store.runs.storage import open_run_storage
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl

MACHINE = Machine("here", 2, 0, 8 * 2**30, flops_per_s={"float32": 1e9}, libraries=list_installed())


class LocalSites:
    """Implements `lmray.federate.program.Sites`. `tamper` may change a site's reply, or raise. `memory_limits`: bytes
    by site name."""

    def __init__(self, job, tamper=lambda site, request, result: result, memory_limits=()):
        self.job, self.tamper, self.requests, self._lock = job, tamper, [], threading.Lock()
        self.workers = {
            site.name: SiteWorker(
                get_site_place(job, site.name),
                make_aggregation_mode(job),
                MACHINE,
                memory_bytes=dict(memory_limits).get(site.name),
            )
            for site in job.sites
        }

    def train(self, site, request):
        with self._lock:
            self.requests.append((site.name, request))
            return self.tamper(
                site.name, request, self.workers[site.name].train(make_site_job(self.job, site), request)
            )

    def evaluate(self, request, busy):
        def evaluate_at(site):
            with self._lock:
                tasks = self.job.job.evaluate.tasks
                return self.workers[site.name].evaluate(make_eval_job(self.job, site), request, tasks)

        return evaluate_at_sites(self.job, busy, evaluate_at)

    def stop(self):
        raise AssertionError("unexpected stop request")


@pytest.fixture
def make(tiny_model, tmp_path):
    """Builds a federation job. `job`: overrides of its training job, with `__` for the dot."""

    def federation(count=3, job=(), **fields):
        rows = tiny_rows(24 * count)
        files = [write_jsonl(tmp_path / f"site{at}.jsonl", rows[at::count]) for at in range(count)]
        trained = tiny_job(tiny_model, files[0], tmp_path / "store", **dict(job))
        sites = [{"name": f"site{at}", "data": [{"source": str(path)}]} for at, path in enumerate(files)]
        tree = {"kind": "federate", "name": "together", "storage": str(tmp_path / "store"), "job": dump(trained)}
        tree |= {"sites": sites, "rounds": 3, "local_steps": 2, "plan": None, "protect": {"patience": None}}
        return decode(FederateJob, Document("federation", tree | fields))

    return federation


@pytest.fixture
def run():
    """Runs a federation, and returns its result and the requests that the sites received."""

    def run_to_end(job, log=None, machine=MACHINE, **options):
        setup = prepare_federation(job, [machine])
        setup.log = (log if log is not None else []).append
        open_run_storage(job).folder.mkdir(parents=True, exist_ok=True)
        if job.partitions_data:
            partition_dataset(job)
        sites = LocalSites(job, **options)
        return run_federation(job, sites, setup), sites.requests

    return run_to_end
