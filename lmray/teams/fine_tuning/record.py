"""The stored state of a fine-tuning job. Gateways write what a client asks for, the job's process what happens."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, ClassVar, Literal, Self

from pydantic import BaseModel, Field

from lmray.scheduling.queue import Placement, to_request
from lmray.scheduling.resources.spec import Resources
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import RUNS_FOLDER, parse_file, remove_run_files
from lmray.store.runs.written import rewrite_file
from lmray.store.storage.store import Store
from lmray.teams.dispatcher import QueuedRecord
from lmray.teams.fine_tuned import FineTunedModel
from lmray.teams.fine_tuning.request import FineTuningRequest
from lmray.teams.queue import Submission
from lmray.teams.records import StoredDocument, get_team_folder

PROGRAM = "lmray.cli.team_jobs.fine_tune"
MAX_MESSAGES = 500
"""Older messages are dropped, so that the record stays small however often a job is paused or waits."""
KEPT_RUN_FILES = (
    RunFolder.EVENTS,
    "attempts.json",
    RunFolder.JOB,
    "owner.json",
    RunFolder.RESULT,
    RunFolder.WRITTEN,
    "adapter/",
)
"""What a run keeps when one of its files is deleted."""
QUOTING_DETAILS = ("groups", "group_problems")
"""The entries of a result's details that hold text of the rows."""
FORGOTTEN = "This message was deleted with the job's file"
JobStatus = Literal["validating_files", "queued", "running", "succeeded", "failed", "cancelled"]
Level = Literal["info", "warn", "error"]


class JobError(BaseModel):
    """The `error` of a failed job."""

    code: str
    message: str
    param: str | None = None


class JobMessage(BaseModel):
    """An event that is not a step's metrics."""

    time: float
    level: Level
    text: str


class Validation(StoredDocument):
    """The result of `lmray check` on the job that a request describes. Only `job` has paths of the server."""

    job: dict[str, Any] = Field(default_factory=dict)
    """The training job; empty if none could be made."""
    report: dict[str, Any] = Field(default_factory=dict)
    """The output of `lmray check --json`."""
    lines: list[str] = Field(default_factory=list)
    warnings: list[str] = Field(default_factory=list)
    row_warnings: list[str] = Field(default_factory=list)
    """Those of `warnings` that name unused rows and columns, which `report` has too."""
    hyperparameters: dict[str, Any] = Field(default_factory=dict)
    """The request's, with a number for each `auto`."""
    held_out: list[dict[str, Any]] = Field(default_factory=list)
    """The first validation rows: `where`, `messages`, `tools` and `expected`."""
    error: JobError | None = None


class FineTuningRecord(QueuedRecord):
    """A fine-tuning job."""

    folder: ClassVar[str] = "fine-tuning"
    prefix: ClassVar[str] = "ftjob-"
    label: ClassVar[str] = "fine-tuning job"

    request: FineTuningRequest
    template: dict[str, Any]
    """The endpoint's template when the job was created, so that an update of the endpoint does not change it."""
    placement: Placement = "auto"
    base: str | None = None
    """The base model's name, if the request's `model` is a fine-tuned one."""
    model_endpoint: str = ""
    """See `FineTunedModel.endpoint`."""
    served_length: int | None = None
    """The most tokens that the endpoint takes in a request."""
    max_adapter_bytes: int
    status: JobStatus = "validating_files"
    messages: tuple[JobMessage, ...] = ()
    hyperparameters: dict[str, Any] = Field(default_factory=dict)
    """Those of its validation."""
    total_steps: int | None = None
    estimated_s: float | None = None
    error: JobError | None = None
    finished_at: int | None = None
    version: str | None = None
    """The id of the artifact version that it registered."""
    result_step: int | None = None
    """The step whose weights that version has."""
    trained_tokens: int | None = None
    result_files: tuple[str, ...] = ()

    @property
    def is_finished(self) -> bool:
        return self.status in ("succeeded", "failed", "cancelled")

    @property
    def file_ids(self) -> Sequence[str]:
        return [id for id in (self.request.training_file, self.request.validation_file) if id is not None]

    @property
    def model_ref(self) -> FineTunedModel:
        return FineTunedModel(self.base or self.request.model, self.team, self.request.suffix, self.model_endpoint)

    @property
    def seed(self) -> int:
        return self.template.get("train", {}).get("seed", 0) if self.request.seed is None else self.request.seed

    def get_validation_key(self, endpoint: str) -> str:
        return f"{get_team_folder(endpoint, self.team)}/validations/{self.id}.json"

    def read_validation(self, store: Store, endpoint: str) -> Validation | None:
        """Returns the result of the job's validation; None until the job has been validated."""
        key = self.get_validation_key(endpoint)
        stored = store.get(key)
        return None if stored is None else Validation.from_record(json.loads(stored), f"{store.location}/{key}")

    def log(self, text: str, level: Level = "info") -> Self:
        """This record with one more message. Their times increase strictly, whichever machine's clock is ahead."""
        now = max(time.time(), self.messages[-1].time + 1e-5) if self.messages else time.time()
        return self.replace(messages=(*self.messages, JobMessage(time=now, level=level, text=text))[-MAX_MESSAGES:])

    def finish(self, status: JobStatus, text: str, **changes: object) -> Self:
        finished = self.replace(status=status, finished_at=int(time.time()), paused=False, **changes)
        return finished.log(text, "error" if status == "failed" else "info")

    def fail(self, message: str) -> Self:
        return self.finish("failed", message, error=JobError(code="server_error", message=message))

    def pause(self, text: str) -> Self:
        """OpenAI has no status for a paused job, and clients reject other words."""
        return self.replace(paused=True, status="queued" if self.status == "running" else self.status).log(text)

    def list_leftovers(self, store: Store, endpoint: str) -> list[str]:
        return [self.get_validation_key(endpoint), *super().list_leftovers(store, endpoint)]

    def forget_rows(self, store: Store, endpoint: str) -> Self:
        """Keeps the run's figures and weights. Findings and errors may quote rows, so they go too."""
        key = self.get_validation_key(endpoint)
        if (validation := self.read_validation(store, endpoint)) is not None:
            store.put(key, Validation(job=validation.job, hyperparameters=validation.hyperparameters).encode())
        _forget_groups(store, self.run_name)
        remove_run_files(store, self.run_name, keep=KEPT_RUN_FILES)
        self.remove_leftovers(store, endpoint, keep=(key, f"{RUNS_FOLDER}/{self.run_name}/"))

        messages = tuple(
            one if one.level == "info" else one.model_copy(update={"text": FORGOTTEN}) for one in self.messages
        )
        error = self.error and self.error.model_copy(update={"message": FORGOTTEN})
        return self.replace(messages=messages, error=error, why="")

    def record_external_stop(self) -> Self:
        return self.pause("An administrator paused the job")

    def to_submission(self, store_location: str, endpoint: str) -> Submission:
        arguments = self.make_arguments(PROGRAM, store_location, endpoint)
        request = to_request(Resources(**self.template.get("resources", {})))
        request = replace(request, priority=int(self.template.get("priority", 0)))
        sharding = self.template.get("sharding")
        uses_nvme = isinstance(sharding, dict) and sharding.get("nvme_path") is not None  # such a job cannot resume
        request = replace(request, is_preemptible=bool(self.template.get("preemptible")) and not uses_nvme)
        return Submission(
            self.submission_id,
            arguments,
            "train",
            self.run_name,
            request,
            self.actor,
            self.placement,
            self.get_cache_folder(store_location, endpoint),
        )


def _forget_groups(store: Store, run_name: str) -> None:
    """Removes the names of groups, which are labels and other cells of the rows, from the result that a run keeps."""
    key = f"{RUNS_FOLDER}/{run_name}/{RunFolder.RESULT}"
    result = parse_file(key, store.get(key) or b"")
    details = result.get("details", {})
    kept = {name: value for name, value in details.items() if name not in QUOTING_DETAILS}
    if len(kept) < len(details):
        content = json.dumps(result | {"details": kept}, indent=2).encode()
        rewrite_file(store, f"{RUNS_FOLDER}/{run_name}", RunFolder.RESULT, content)
