"""The released form of `draft_job`. The module's other old names are in `renamed.json`."""

from __future__ import annotations

from collections.abc import Mapping

from lmray.on_ray.preflight import find_cluster_machines
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.programs import draft as program


def draft_job(record: FineTuningRecord, sources: Mapping[str, str], *, storage: str, cluster: bool) -> program.JobDraft:
    """The training job that the request of `record` describes. `cluster` is whether to plan for Ray's nodes."""
    find_machines = find_cluster_machines if cluster else None
    return program.draft_job(record, sources, storage=storage, cluster=find_machines)
