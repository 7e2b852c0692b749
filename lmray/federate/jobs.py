"""The jobs of a federation: what a site trains and what it measures, from the one file that describes it all."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from lmray.aggregators.base import Aggregator
from lmray.components import AGGREGATORS, TASKS
from lmray.config import dump
from lmray.errors import LmrayError
from lmray.job import EvaluateJob, FederateJob, Site, Target, TrainJob
from lmray.job.stored import begun_job, check_same
from lmray.resources.spec import ONE
from lmray.runs.storage import run_home

FILE = "job.yaml"
PLACEMENT = ("name", "storage", "rounds", "protect", "job.name", "job.storage", "job.output", "job.evaluate")
"""Fields that may be others when the same federation goes on."""


def check_federation(job: FederateJob, folder: Path) -> FederateJob | None:
    """The federation that began in `folder`, if one did. Raises ConfigError where it is another one."""
    before = begun_job(FederateJob, folder / FILE)
    check_same(f"federation `{job.name}`", before, job, but=PLACEMENT)
    return before


def rule_of(job: FederateJob) -> Aggregator:
    """How updates are averaged. Those of one site are what they are: its rounds are plain training, to the bit."""
    return job.aggregator if len(job.sites) > 1 else AGGREGATORS.load("fedavg")()


def storage_of(job: FederateJob) -> str | None:
    return job.storage or job.job.storage


def site_place(job: FederateJob, site: str) -> str:
    """Where `site` keeps its runs, in the federation's store."""
    return f"runs/{job.name}/sites/{site}"


def dealt_file(job: FederateJob, site: str) -> Path:
    """What `site` is dealt of the data that the sites share."""
    return run_home(job).folder / "data" / f"{site}.jsonl"


def site_job(job: FederateJob, site: Site) -> TrainJob:
    """What `site` trains before it is planned for: the job with its data, for the whole length, measured by others."""
    own = [dump(one) for one in site.data] or [{"source": str(dealt_file(job, site.name))}]
    held = job.job.data.eval
    splits = bool(site.data) and held is not None and held.split is not None
    changes: dict[str, Any] = {
        "name": site.name,
        "storage": storage_of(job),
        "data.train": own,
        "data.eval": dump(held) if held and splits else None,
        "output": None,
        "report_to": [],
        "sharding": "single",
        "evaluate": {"tasks": [], "base": False},
        "resources.cpus_per_worker": max(1, int(site.cpus)),
        "resources.gpus_per_worker": site.gpus,
        "resources.on_oom": "halve",
        "train.max_steps": job.steps,
    }
    changes |= dict.fromkeys(("train.eval_steps", "train.early_stopping_patience"))
    return job.job.changed({**changes, "train.load_best_model_at_end": False})


def judges_apart(job: FederateJob) -> bool:
    """Whether sites hold out rows of their own, and each measures on these."""
    held = job.job.data.eval
    return not job.dealt and held is not None and held.split is not None


def measured_by(
    job: FederateJob, busy: Collection[str], measure: Callable[[Site], Mapping[str, float]]
) -> dict[str, Mapping[str, float]]:
    """What `measure` gives of sites, side by side, by their names: of all that are not `busy`, or, where all would
    measure the same rows, of the largest, by no name. Raises what it raises where nobody measures."""
    sites = sorted(job.sites, key=lambda one: (one.name in busy, -one.gpus, -one.cpus))
    if not judges_apart(job):
        return {"": _first(sites, measure)}
    idle = [site for site in sites if site.name not in busy]
    with ThreadPoolExecutor(len(idle)) as pool:
        asked = {site.name: pool.submit(measure, site) for site in idle}
    good = {name: one.result() for name, one in asked.items() if one.exception() is None}
    return good or {idle[0].name: asked[idle[0].name].result()}


def _first(sites: Sequence[Site], measure: Callable[[Site], Mapping[str, float]]) -> Mapping[str, float]:
    """Of the first that can."""
    for site in sites[:-1]:
        try:
            return measure(site)
        except LmrayError:
            continue
    return measure(sites[-1])


def judging_job(job: FederateJob, site: Site) -> EvaluateJob:
    """What `site` measures of the model as it is: the held-out loss."""
    trained = site_job(job, site)
    data = trained.data if judges_apart(job) else job.job.data
    return EvaluateJob(
        name=site.name,
        storage=storage_of(job),
        model=job.job.model,
        data=data,
        targets=(Target(label="base"),),
        evaluate=job.job.evaluate.model_copy(update={"tasks": (TASKS.load("loss")(),)}),
        resources=trained.resources.model_copy(update={"workers": ONE}),
    )
