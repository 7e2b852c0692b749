"""Federations of tiny models, whose sites all work in this process, one after the other."""

from __future__ import annotations

import threading

import pytest

from lmray.config import Document, decode, dump
from lmray.federate.aggregation import way_of
from lmray.federate.jobs import judging_job, measured_by, site_job, site_place
from lmray.federate.partition import deal
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import federate
from lmray.federate.site_worker import Seat
from lmray.job import FederateJob
from lmray.libraries import installed_here
from lmray.resources.hardware import Machine
from lmray.runs.storage import run_home
from lmray.testing.jobs import tiny_job, tiny_rows, write_jsonl

MACHINE = Machine("here", 2, 0, 8 * 2**30, flops_per_s={"float32": 1e9}, libraries=installed_here())


class Seats:
    """A `lmray.federate.program.Sites`. `amiss` may change what a site answers, or raise; `held`: bytes that sites
    are held to, by their names."""

    def __init__(self, job, amiss=lambda site, ask, answer: answer, held=()):
        self.job, self.amiss, self.asked, self._lock = job, amiss, [], threading.Lock()
        self.seats = {
            site.name: Seat(site_place(job, site.name), way_of(job), MACHINE, memory_bytes=dict(held).get(site.name))
            for site in job.sites
        }

    def train(self, site, ask):
        with self._lock:
            self.asked.append((site.name, ask))
            return self.amiss(site.name, ask, self.seats[site.name].train(site_job(self.job, site), ask))

    def measure(self, look, busy):
        def measured(site):
            with self._lock:
                tasks = self.job.job.evaluate.tasks
                return self.seats[site.name].measure(judging_job(self.job, site), look, tasks)

        return measured_by(self.job, busy, measured)

    def stop(self):
        raise AssertionError("nobody asked for it")


@pytest.fixture
def make(tiny_model, tmp_path):
    """A federation; `job` are dotted keys of its job, with `__` for the dot."""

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
    """Runs a federation to its end; gives the result and who was asked what."""

    def to_the_end(job, said=None, machine=MACHINE, **how):
        setting = prepare_federation(job, [machine])
        setting.say = (said if said is not None else []).append
        run_home(job).folder.mkdir(parents=True, exist_ok=True)
        if job.dealt:
            deal(job)
        sites = Seats(job, **how)
        return federate(job, sites, setting), sites.asked

    return to_the_end
