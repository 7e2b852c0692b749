"""Partitions a shared dataset into one file per site, to simulate sites with their own data."""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from typing import Any

from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.images.files import to_rows
from lmray.data.splitting.group_ids import hash_prompt
from lmray.errors import DataError
from lmray.federate.jobs import get_partition_file, make_site_job
from lmray.job import FederateJob, Site
from lmray.models.loading.source import find_job_model
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import read_json, write_atomic
from lmray.train.planning.prepare import prepare_training


def partition_dataset(job: FederateJob) -> None:
    """Writes each site's partition of the training split. Rows with the same prompt go to the same site. Raises
    DataError if there are fewer prompts than sites."""
    files = {site.name: get_partition_file(job, site.name) for site in job.sites}
    if all(path.is_file() for path in files.values()):
        return

    # The sites of a stored federation may all draw their batches with one seed, and their files must stay as they were.
    # So each site has an order of its own here too. The first site keeps the order of plain training.
    partitions = make_partitions(job)
    for index, site in enumerate(job.sites):
        lines = partitions[site.name].removesuffix("\n").split("\n")
        if index:
            random.Random(index).shuffle(lines)
        write_atomic(files[site.name], "\n".join(lines) + "\n")

        # A site whose run has trained on the dataset's own order gets a lost file back as it was.
        if index and _has_trained_on_other_data(job, site):
            write_atomic(files[site.name], partitions[site.name])


def _has_trained_on_other_data(job: FederateJob, site: Site) -> bool:
    path = max(open_run_storage(job).folder.glob(f"sites/{site.name}/*/{RunFolder.PLAN}"), default=None)
    if path is None:
        return False
    return read_json(path, hint=RESTART_HINT)["data"]["digest"] != prepare_training(make_site_job(job, site)).digest


def make_partitions(job: FederateJob) -> dict[str, str]:
    """The text of each site's partition, in the order of the dataset."""
    names = [site.name for site in job.sites]
    lines: dict[str, list[str]] = {name: [] for name in names}
    trust_remote_code = job.job.model.trust_remote_code
    takes_images = find_job_model(job.job).find_image_processor(trust_remote_code=trust_remote_code)
    rows: Sequence[Example] = read_examples(job.job.data, takes_images=takes_images).train
    site_of_group: dict[int, str] = {}
    for row in rows:
        name = site_of_group.setdefault(hash_prompt(row, None), names[len(site_of_group) % len(names)])
        lines[name].append(json.dumps(_to_record(row), ensure_ascii=False))
    if empty := [name for name, partition in lines.items() if not partition]:
        problem = f"has {len(site_of_group)} distinct prompt(s), which leaves none for site `{empty[0]}`"
        raise DataError("job.data.train", problem, hint="use fewer sites or more data")
    return {name: "\n".join(partition) + "\n" for name, partition in lines.items()}


def _to_record(row: Example) -> dict[str, Any]:
    if row.text is not None:
        return {"text": row.text}
    return {"messages": to_rows(row.messages)} | ({"tools": list(row.tools)} if row.tools else {})
