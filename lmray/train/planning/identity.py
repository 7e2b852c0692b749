"""What makes a run the one it is, and what it keeps of the plan that it began with, wherever it goes on."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmray.config import identity
from lmray.errors import ArtifactError
from lmray.job import TrainJob
from lmray.runs.archive import HINT
from lmray.runs.resume_check import check_same_plan
from lmray.storage.files import read_json, sha256_json
from lmray.train.planning.prepare import PreparedTraining

PLACEMENT = ("name", "storage", "sharding", "resources", "output", "report_to")
"""Fields of a job that are not part of what it computes."""
WATCHED = ("train.divergence_factor", "data.bad_rows")
"""Fields below those that decide when a run is given up, not what it computes: a run may go on under another value."""
KEPT = ("run_key", "fields", "rows_per_step", "samples", "steps", "dtype")
"""What a run keeps: so its curve stays what it is on other machines, and on more or fewer of them."""


def identity_of(job: TrainJob, prepared: PreparedTraining) -> dict[str, Any]:
    """What `check_same_plan` compares: `name`, `run_key`, `fields`, and the digests of `model` and `data`."""
    job = job.model_copy(update={"adapter": job.adapter.with_tokens(prepared.model.token_ids)})
    fields = _flat({key: value for key, value in identity(job).items() if key not in PLACEMENT})
    fields = {key: value for key, value in fields.items() if key not in WATCHED}
    model, data = prepared.model.digest, prepared.digest
    digests = {"model": {"digest": model}, "data": {"digest": data}}
    return {"name": job.name, "run_key": sha256_json([fields, model, data]), "fields": fields, **digests}


def begun(job: TrainJob, prepared: PreparedTraining, folder: Path) -> Mapping[str, Any] | None:
    """The plan that the run in `folder` began with, if there is one. Raises ConfigError where it is another run than
    that of `job`, naming what differs, ArtifactError where it is spoilt."""
    path = folder / "plan.json"
    if not path.is_file():
        return None
    hint = f"remove it, and the job as it was goes on from its last checkpoint; {HINT}"
    found = read_json(path, hint=hint)
    if not isinstance(found, dict) or not {"model", "data", *KEPT} <= found.keys():
        raise ArtifactError(str(path), "is spoilt: it is no plan", hint=hint)
    check_same_plan(found, identity_of(job, prepared), folder)
    return found


def _flat(tree: Any, prefix: str = "") -> dict[str, Any]:
    if isinstance(tree, dict):
        return {name: value for key, item in tree.items() for name, value in _flat(item, f"{prefix}{key}.").items()}
    return {prefix[:-1]: tree}
