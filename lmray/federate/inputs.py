"""Checks that a stored federation has the job's data and model."""

from __future__ import annotations

from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import RunChangedError
from lmray.federate.jobs import get_partition_file, list_federation_inputs, make_site_job
from lmray.federate.partition import make_partitions
from lmray.job import FederateJob
from lmray.job.inputs import check_unchanged, read_inputs
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json
from lmray.train.planning.prepare import prepare_training

logger = get_logger(__name__)


def check_same_inputs(job: FederateJob, folder: Path) -> None:
    """Raises ConfigError if the federation in `folder` began with other data or another model. The data of sites
    behind a `superlink` is out of reach."""
    what = f"federation `{job.name}`"
    inputs = list_federation_inputs(job)
    if read_inputs(folder) is not None:
        check_unchanged(what, inputs, folder, job.storage)
    elif gone := [one.source for one in inputs if one.is_gone]:
        logger.warning("%s: `%s` is gone, so its inputs are not compared", what, gone[0])
    elif job.superlink is None and (change := _find_change_by_plans(job, folder)):
        raise RunChangedError(what, f"already exists with different {change}", hint=RESTART_HINT)


def _find_change_by_plans(job: FederateJob, folder: Path) -> str | None:
    """For a federation without `inputs.json`: each site's run has the digests in its plan."""
    if job.partitions_data:
        files = {site.name: get_partition_file(job, site.name) for site in job.sites}
        if not all(path.is_file() for path in files.values()):
            return None
        for name, text in make_partitions(job).items():
            # A stored partition may be shuffled or not, so the order is not compared.
            if sorted(text.split("\n")) != sorted(files[name].read_bytes().decode().split("\n")):
                return "data: the rows of `job.data.train` have changed"

    for site in job.sites:
        path = max(folder.glob(f"sites/{site.name}/*/{RunFolder.PLAN}"), default=None)
        if path is None:
            continue
        plan = read_json(path, hint=RESTART_HINT)
        prepared = prepare_training(make_site_job(job, site))
        if plan["model"]["digest"] != prepared.model.digest:
            return f"inputs: `{job.job.model.source}` has changed"
        if plan["data"]["digest"] != prepared.digest:
            return f"data: the rows of site `{site.name}` have changed"
    return None
