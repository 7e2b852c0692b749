"""The request that creates a batch, and its stored state. Gateways write a cancellation, its process all else."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import BaseModel, Field

from lmray.inference.protocol.failures import HttpError, error_body
from lmray.job.generate import BatchEndpoint
from lmray.scheduling.queue import Placement, to_request
from lmray.scheduling.resources.spec import Resources
from lmray.teams.dispatcher import QueuedRecord
from lmray.teams.queue import Submission
from lmray.teams.records import Records
from lmray.teams.request import FileExpiry, Metadata, RequestSection

PROGRAM = "lmray.cli.team_jobs.batch"
BatchStatus = Literal["validating", "in_progress", "finalizing", "completed", "failed", "cancelling", "cancelled"]
TIMED_STATUSES = ("in_progress", "finalizing", "completed", "failed", "cancelling", "cancelled", "expired")


class BatchRequest(RequestSection):
    """The body of `POST /v1/batches`. No field names a path or a URL."""

    input_file_id: Annotated[str, Field(max_length=256)]
    endpoint: BatchEndpoint
    completion_window: Literal["24h"]
    """Not enforced: a batch waits in the queue for as long as it takes."""
    metadata: Metadata | None = None
    output_expires_after: FileExpiry | None = None


class BatchError(BaseModel):
    """The reason that a whole batch failed."""

    code: str
    message: str
    param: str | None = None
    line: int | None = None


class RequestCounts(BaseModel):
    total: int = 0
    completed: int = 0
    failed: int = 0


class BatchRecord(QueuedRecord):
    """A batch. Its id is also the name of its run."""

    folder: ClassVar[str] = "batches"
    prefix: ClassVar[str] = "batch_"
    label: ClassVar[str] = "batch"

    request: BatchRequest
    model: str
    """The name in its requests."""
    usage_model: str
    """The name under which usage is counted."""
    job: dict[str, Any]
    """The batch inference job, with pinned versions, but without its name, store and input file."""
    placement: Placement = "auto"
    status: BatchStatus = "validating"
    times: dict[str, int] = Field(default_factory=dict)
    """Status -> when it was reached."""
    counts: RequestCounts = RequestCounts()
    input_tokens: int = 0
    output_tokens: int = 0
    cached_tokens: int = 0
    error: BatchError | None = None
    output_file_id: str | None = None
    error_file_id: str | None = None

    @property
    def is_finished(self) -> bool:
        return self.status in ("completed", "failed", "cancelled")

    @property
    def file_ids(self) -> Sequence[str]:
        return [self.request.input_file_id]

    @property
    def may_generate(self) -> bool:
        """Whether requests are still to be run. Afterwards, only the output files are left to write."""
        return self.status in ("validating", "in_progress")

    @property
    def will_run(self) -> bool:
        return not self.is_finished and self.status != "cancelling" and self.error is None

    def advance(self, status: BatchStatus, **changes: object) -> Self:
        return self.replace(status=status, times={status: int(time.time())} | self.times, **changes)

    def fail(self, message: str) -> Self:
        """Responses that are finished are still delivered, by attempts that only write the files."""
        error = self.error or BatchError(code="server_error", message=message)
        if self.error is None and self.status != "validating":
            return self.advance("finalizing", error=error, num_lost=0)
        return self.advance("failed", error=error)

    def record_external_stop(self) -> Self:
        return self.advance("cancelling") if self.may_generate else self

    def to_submission(self, store_location: str, endpoint: str) -> Submission:
        arguments = self.make_arguments(PROGRAM, store_location, endpoint)
        request = to_request(Resources(**self.job["resources"]))
        return Submission(
            self.submission_id,
            arguments,
            "generate",
            self.id,
            request,
            self.actor,
            self.placement,
            self.get_cache_folder(store_location, endpoint),
        )

    def to_object(self) -> dict[str, Any]:
        """OpenAI's `batch` object."""
        usage = {
            "input_tokens": self.input_tokens,
            "output_tokens": self.output_tokens,
            "total_tokens": self.input_tokens + self.output_tokens,
            "input_tokens_details": {"cached_tokens": self.cached_tokens},
            "output_tokens_details": {"reasoning_tokens": 0},
        }
        return {
            "object": "batch",
            **self.model_dump(include={"id", "created_at", "model", "status", "output_file_id", "error_file_id"}),
            **self.request.model_dump(exclude={"output_expires_after"}),
            **{f"{status}_at": self.times.get(status) for status in TIMED_STATUSES},
            "expires_at": None,
            "errors": {"object": "list", "data": [self.error.model_dump()]}
            if self.error and self.is_finished
            else None,
            "request_counts": self.counts.model_dump(),
            "usage": usage,
        }


def cancel_batch(records: Records[BatchRecord], team: str, id: str) -> tuple[BatchRecord, bool]:
    """Stops the current attempt; the next one writes the responses so far. Also returns whether it was running."""
    was_running = False

    def change(record: BatchRecord) -> BatchRecord:
        nonlocal was_running
        if was_running := record.may_generate:
            return record.advance("cancelling", stopping=True)
        if record.status not in ("cancelling", "cancelled"):
            raise HttpError(400, error_body(f"`{id}` has already ended: {record.status}", code="batch_finished"))
        return record

    return records.update(team, id, change), was_running
