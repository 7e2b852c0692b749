"""How a run gives back the workers that its ending does not use.

Ray cannot shrink a placement group, so all workers exit once the model is saved, and the driver starts a smaller group.
A marker tells the queue how many workers the job still needs, and so the job keeps its place.
"""

from __future__ import annotations

from lmray.job import TrainJob
from lmray.job.ending import narrow_to_ending
from lmray.launcher.records import decode_record
from lmray.on_ray.cluster_state import RECORD_FILE
from lmray.on_ray.markers import JobMarkers, find_driver_markers
from lmray.scheduling.queue import to_request


def find_own_markers(*, is_trial: bool) -> JobMarkers | None:
    """The markers of this driver's submission, which do nothing if the job was not submitted. None if the training is
    only a part of its submission: the later work of a pipeline or a sweep needs the whole request."""
    if is_trial:
        return None
    markers = find_driver_markers()
    if markers.folder is None:
        return markers

    try:
        record = decode_record((markers.folder / RECORD_FILE.format(markers.id)).read_bytes())
    except OSError:
        return None
    return markers if record is not None and record.kind == "train" else None


def narrow_after_handover(job: TrainJob) -> TrainJob | None:
    """`job` with only the workers that go on after a handover. None if a handover would free no worker, or if the
    ending has too little to do to be worth the start of another group."""
    registers = job.output is not None and job.output.registry
    if not (job.evaluate.tasks or job.quantize or registers):
        return None

    narrowed = narrow_to_ending(job, "whole")  # the shards score their tasks before the handover
    return narrowed if to_request(narrowed.resources) != to_request(job.resources) else None


def publish_workers(markers: JobMarkers, narrowed: TrainJob | None) -> None:
    """Tells the queue that the submission needs only the workers of `narrowed`, or with None all that it asked for."""
    markers.set_workers(None if narrowed is None else to_request(narrowed.resources).workers)
