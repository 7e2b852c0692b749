"""Derives each site's training and evaluation jobs from a federation job."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from lmray.component_types import AGGREGATORS, TASKS
from lmray.components.aggregators.base import Aggregator
from lmray.config import dump
from lmray.errors import LmrayError
from lmray.job import EvaluateJob, FederateJob, Site, Target, TrainJob
from lmray.job.changes import check_same, differs_only_in_sources
from lmray.job.choices import spell_out
from lmray.job.inputs import Input, check_unchanged, list_inputs
from lmray.job.stored import load_stored_job
from lmray.scheduling.resources.spec import ONE_WORKER
from lmray.store.run_folder import RunFolder
from lmray.store.runs.storage import open_run_storage

MUTABLE_FIELDS = (
    *("name", "storage", "rounds", "protect"),
    *("job.name", "job.storage", "job.resources", "job.output", "job.evaluate"),
)
"""Fields that may change when a federation resumes."""


def check_federation(job: FederateJob, folder: Path) -> FederateJob | None:
    """The federation job stored in `folder`, if any. Raises ConfigError if it differs from `job`."""
    stored = load_stored_job(FederateJob, folder / RunFolder.JOB)
    what = f"federation `{job.name}`"
    if stored is not None and differs_only_in_sources(stored, job, ignore=MUTABLE_FIELDS):
        check_unchanged(what, list_federation_inputs(job), folder, job.storage)
    check_same(what, stored, job, ignore=MUTABLE_FIELDS)
    return stored


def list_federation_inputs(job: FederateJob) -> list[Input]:
    """The inputs that must stay the same. Those of the final evaluation and of the output may change on resume."""
    return [one for one in list_inputs(job) if not one.field.startswith(("job.evaluate.", "job.output."))]


def get_aggregator(job: FederateJob) -> Aggregator:
    """The job's aggregator. With a single site it is FedAvg, which makes the rounds bitwise equal to plain training."""
    return job.aggregator if len(job.sites) > 1 else AGGREGATORS.load("fedavg")()


def get_storage(job: FederateJob) -> str | None:
    return job.storage or job.job.storage


def get_site_place(job: FederateJob, site: str) -> str:
    """Location of the runs of `site` in the federation's store."""
    return f"runs/{job.name}/sites/{site}"


def get_partition_file(job: FederateJob, site: str) -> Path:
    return open_run_storage(job).folder / "data" / f"{site}.jsonl"


def make_site_job(job: FederateJob, site: Site) -> TrainJob:
    """The training job of `site` before planning: its data, the steps of all rounds, and no evaluation tasks."""
    sources = [dump(source) for source in site.data] or [{"source": str(get_partition_file(job, site.name))}]
    eval_data = job.job.data.eval
    splits = bool(site.data) and eval_data is not None and eval_data.split is not None
    changes: dict[str, Any] = {
        "name": site.name,
        "storage": get_storage(job),
        "data.train": sources,
        "data.eval": dump(eval_data) if eval_data and splits else None,
        # A partition is already reduced.
        "data.train_fraction": 1.0 if job.partitions_data else job.job.data.train_fraction,
        "output": None,
        "report_to": [],
        "sharding": "single",
        "evaluate": {"tasks": [], "base": False, "engine": None, "group_by": []},
        "resources.cpus_per_worker": max(1, int(site.cpus)),
        "resources.gpus_per_worker": site.gpus,
        "resources.on_oom": "halve",
        "train.max_steps": job.steps,
        # The federation's plan decides this, since a site may offer less than its GPU's memory.
        "train.gradient_checkpointing": bool(job.job.train.gradient_checkpointing),
    }
    if job.job.train.global_batch_size is not None:  # a site's plan sets its batch size through these two fields
        changes["train.per_device_train_batch_size"] = job.job.micro_batch_size
        changes["train.gradient_accumulation_steps"] = math.ceil(job.job.global_batch_size / job.job.micro_batch_size)
        changes["train.global_batch_size"] = None
    changes |= dict.fromkeys(("train.eval_steps", "train.early_stopping_patience", "train.metric_for_best_model"))
    return job.job.changed({**changes, "train.load_best_model_at_end": False})


def without_experts(job: TrainJob) -> TrainJob:
    """`job` to be planned at a site, where `all-linear` leaves routed experts out: sites aggregate linear layers."""
    return job.model_copy(update={"adapter": job.adapter.with_target_rule("linear")})


def has_per_site_eval(job: FederateJob) -> bool:
    """Whether each site evaluates on a held-out split of its own data."""
    eval_data = job.job.data.eval
    return not job.partitions_data and eval_data is not None and eval_data.split is not None


def evaluate_at_sites(
    job: FederateJob, busy: Collection[str], evaluate: Callable[[Site], Mapping[str, float]]
) -> dict[str, Mapping[str, float]]:
    """Evaluates concurrently at all sites that are not `busy`, and returns the metrics by site name. If the held-out
    data is shared, only the largest site evaluates, under the name "". Raises if no site succeeds."""
    sites = sorted(job.sites, key=lambda site: (site.name in busy, -site.gpus, -site.cpus))
    if not has_per_site_eval(job):
        return {"": _evaluate_at_first(sites, evaluate)}
    idle = [site for site in sites if site.name not in busy]
    with ThreadPoolExecutor(len(idle)) as pool:
        futures = {site.name: pool.submit(evaluate, site) for site in idle}
    results = {name: future.result() for name, future in futures.items() if future.exception() is None}
    return results or {idle[0].name: futures[idle[0].name].result()}


def _evaluate_at_first(sites: Sequence[Site], evaluate: Callable[[Site], Mapping[str, float]]) -> Mapping[str, float]:
    for site in sites[:-1]:
        try:
            return evaluate(site)
        except LmrayError:
            continue
    return evaluate(sites[-1])


def make_eval_job(job: FederateJob, site: Site) -> EvaluateJob:
    """The job with which `site` computes the held-out loss."""
    trained = make_site_job(job, site)
    data = trained.data if has_per_site_eval(job) else job.job.data

    # All sites and rounds are scored alike, so the evaluation gets nothing to choose from a site's own rows.
    model = job.job.model
    args = job.job.evaluate
    fixed = {"tasks": (TASKS.load("loss")(),), "group_by": (), "max_new_tokens": args.max_new_tokens}
    return EvaluateJob(
        name=site.name,
        storage=get_storage(job),
        model=model.model_copy(update={"chat_template_kwargs": model.chat_template_kwargs}),
        data=spell_out(data),
        targets=(Target(label="base"),),
        evaluate=args.model_copy(update=fixed),
        resources=trained.resources.model_copy(update={"workers": ONE_WORKER}),
    )
