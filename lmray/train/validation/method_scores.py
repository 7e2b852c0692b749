"""The digests of the scores that only training measures, such as `train.loss` or the validation loss of DPO.

No evaluation job can measure these scores again. So for a version that was registered without digests, they are
computed from the files of its run.
"""

from __future__ import annotations

import json
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import TrainJob
from lmray.job.stored import load_stored_job
from lmray.result_details import SweepDetails
from lmray.store.artifacts.artifact import Artifact
from lmray.store.artifacts.evaluations import Scores, is_score, make_digest
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import RUNS_FOLDER
from lmray.store.runs.storage import make_run_storage
from lmray.store.storage.files import read_json
from lmray.store.storage.store import Store
from lmray.train.validation.digests import read_validation_digests

logger = get_logger(__name__)


def hash_method_score(job: TrainJob, name: str, *, model: str, data: str, validation: str | None) -> str | None:
    """The digest of the score `name`, from the plan's digests of the `model` and the `data`, and that of the
    `validation` tokens. None for the per-token loss, which an evaluation job measures too."""
    if name == "train.loss":
        return make_digest([data, job.data.max_length, job.data.over_long, job.data.mask_history, dump(job.method)])

    metric = "eval." + name.partition(".")[2].removeprefix("unquantized_")
    formula = job.method.get_metric_settings(metric)
    if metric == "eval.loss" and not formula:
        return None

    # The implicit rewards of DPO are relative to the base model, unlike the reward of a sampled completion.
    is_relative = job.method.needs_reference and bool(formula) and metric != "eval.reward"
    return make_digest([validation, formula, model if is_relative else None, job.evaluate.max_examples])


def read_registered_scores(store: Store, version: Artifact) -> Scores:
    """The scores that `version` was registered with. If they have no digests, every run's result may be read."""
    scores = Scores.from_version(version)
    if scores.digests or not version.run_key or (folder := _find_run(store, version)) is None:
        return scores

    try:
        job = load_stored_job(TrainJob, folder / RunFolder.JOB)
    except ConfigError as error:
        logger.warning("the rows on which %s was scored are unknown: %s %s", version.ref, error.where, error.found)
        return scores
    if job is None or job.quantize:  # the scores may be of the model before quantization
        return scores

    plan = read_json(folder / RunFolder.PLAN, hint="restore the file, or remove the gate for one run")
    validation = read_validation_digests(folder)
    tokens = validation.tokens if validation else None
    digests = {}
    for name in filter(is_score, version.metrics):
        is_validated = validation is not None and not any(task.reports(name) for task in job.evaluate.tasks)
        digest = hash_method_score(
            job, name, model=plan["model"]["digest"], data=plan["data"]["digest"], validation=tokens
        )
        if digest is not None and (is_validated or name == "train.loss"):
            digests[name] = digest
    return Scores(version.metrics, digests)


def _find_run(store: Store, version: Artifact) -> Path | None:
    """The folder of the training run, or of the sweep's winning trial, that registered `version`."""
    for name in store.scan(RUNS_FOLDER).folders:
        place = f"{RUNS_FOLDER}/{name}"
        try:
            result = json.loads(store.get(f"{place}/{RunFolder.RESULT}") or b"{}")
        except (ValueError, PermissionError) as error:  # at worst, a gate then refuses to compare
            logger.warning("cannot read the result of run `%s`: %s", name, error)
            continue
        if result.get("artifact") != version.ref:
            continue

        if best := SweepDetails.from_json(result.get("details")).best:
            place = f"{place}/trials/{best}"
        if store.stamp(f"{place}/{RunFolder.PLAN}") is not None:  # a pipeline may name the version too
            storage = make_run_storage(store, place)
            storage.pull()
            return storage.folder
    return None
