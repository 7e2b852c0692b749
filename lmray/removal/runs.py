"""The checks before runs are removed or archived."""

from __future__ import annotations

from collections.abc import Collection

from lmray.errors import ArtifactError
from lmray.logs import get_logger
from lmray.removal.reader import StoreReader, explain_read_errors
from lmray.removal.references import References, has_full_model, refuse_if_referenced
from lmray.runs.listing import LOCKS, RUNS_FOLDER
from lmray.storage.store import Store

RUN_FILES = (*LOCKS, "job.yaml", "plan.json", "result.json", "events.jsonl", "checkpoint-0", "trials", "steps")
"""A run has an entry that begins with one of these. Other tools write folders below `runs/` too."""
logger = get_logger(__name__)


def check_runs_unneeded(reader: StoreReader, names: Collection[str], *, ignored: Collection[str] = ()) -> None:
    """Raises ArtifactError if a file of the runs `names` is needed by anything but these and the `ignored` runs, or
    if one of them is a folder that lmray did not write."""
    references = References(reader, ignored={*names, *ignored})
    for name in names:
        folder = f"{RUNS_FOLDER}/{name}"
        with explain_read_errors(reader.store):
            files = reader.store.list(folder)
            entries = reader.store.scan(folder)
        if files and not any(entry.startswith(RUN_FILES) for entry in (*entries.stamps, *entries.folders)):
            where = f"{reader.store.location}/{folder}"
            raise ArtifactError(where, "is not a run of lmray", hint="if you no longer need it, delete it yourself")
        refuse_if_referenced(f"run `{name}`", references.list_for_folder(folder, files))


def check_archivable(store: Store, name: str) -> None:
    """An adapter finds its base model by path, so it no longer loads once the run `name` with that model is renamed.
    Raises ArtifactError if a stage or an endpoint needs such an adapter, and warns of the others."""
    folder = f"{RUNS_FOLDER}/{name}"
    with explain_read_errors(store):
        if not has_full_model(store.list(folder)):
            return

    references = References(StoreReader(store))
    adapters = references.list_adapters_on(folder)
    for adapter in adapters:
        if deployments := references.list_deployments(adapter):
            found = f"cannot be restarted: it holds the base model of `{adapter.ref}`, and {deployments[0].reason}"
            hint = "give the job another `name`; an adapter that is trained on `artifact:NAME` needs no run"
            raise ArtifactError(f"run `{name}`", found, hint=hint)

    for adapter in adapters:
        logger.warning(f"`{adapter.ref}` has its base model in run `{name}`, and cannot use it once that is archived")
