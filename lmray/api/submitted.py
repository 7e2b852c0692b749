"""What `lmray.submit` returns."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field

from lmray.api.data import SourceIndexes
from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.common.logs import get_logger
from lmray.errors import RemoteError
from lmray.on_ray.jobs.submission import Run
from lmray.store.metrics.display import display_polled, is_in_notebook
from lmray.store.metrics.progress_state import ProgressState

logger = get_logger(__name__)


@dataclass(frozen=True)
class SubmittedJob(Run):
    """A job that `lmray.submit` has queued on a cluster."""

    location: Location
    """The cluster's `address`, and the `store` that the job writes to."""
    _indexes: SourceIndexes = field(default_factory=SourceIndexes, repr=False, compare=False)

    def result(self) -> JobResult:
        """Waits for the job's result, and shows its progress in a notebook. An interrupt ends the wait, and not the
        job. Raises RemoteError if the job failed; an error of lmray also keeps its own class, such as DataError."""
        try:
            with display_polled(self._read_progress) if is_in_notebook() else nullcontext():
                return JobResult.from_result(super().result(), self.location, self._indexes)
        except KeyboardInterrupt:
            stop = f"lmray jobs stop {self.id} --address {self.location.address}"
            logger.info(f"job `{self.id}` goes on: the same call waits for it again, and `{stop}` stops it")
            raise

    def _read_progress(self) -> ProgressState | None:
        try:
            record = self.read_record()
        except RemoteError:  # `wait` reports an outage that lasts
            return None
        if record is None:
            return None
        return record.progress or ProgressState("job", 0, None, facts=record.state)
