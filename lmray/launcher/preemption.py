"""How the supervisor of a preemptible job learns that the job must give way to an endpoint or another job.

The supervisor has no connection to Ray, where notices are left. So it names a file in its driver's environment, and the
process that sees a notice copies it there. That process may be a step of a pipeline, which inherits the environment.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

from lmray.scheduling.preemption import JOB_PREFIX as JOB_PREFIX
from lmray.store.storage.files import write_atomic

INBOX_VARIABLE = "LMRAY_PREEMPTION_INBOX"
PREEMPTED_VARIABLE = "LMRAY_WAS_PREEMPTED"


def describe_claimant(name: str) -> str:
    """The endpoint or job that `Notice.endpoint` names, as a message calls it."""
    if name.startswith(JOB_PREFIX):
        return f"job {name.removeprefix(JOB_PREFIX)}"
    return f"endpoint `{name}`"


@dataclass(frozen=True)
class Notice:
    """Tells a preempted job or trial to save its work and release its resources to `endpoint`."""

    endpoint: str
    deadline_s: float
    """When the workers are ended whether or not they have saved, in seconds since the epoch."""

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, content: bytes) -> Notice:
        tree = json.loads(content)
        return cls(tree["endpoint"], tree["deadline_s"])


@dataclass(frozen=True)
class NoticeInbox:
    """The file in which a supervisor expects the notice for one driver."""

    path: Path
    priority: int
    """The priority of the submitted job, which a pipeline's step does not know."""
    was_preempted: bool = False
    """Whether an earlier driver of the job has given way."""

    def to_variables(self) -> dict[str, str]:
        return {INBOX_VARIABLE: f"{self.priority}:{self.path}", PREEMPTED_VARIABLE: str(int(self.was_preempted))}

    def write(self, notice: Notice) -> None:
        write_atomic(self.path, notice.encode())

    def read(self) -> Notice | None:
        try:
            return Notice.decode(self.path.read_bytes())
        except FileNotFoundError:
            return None


def find_inbox() -> NoticeInbox | None:
    """The inbox of this process's job; None unless the job is preemptible and has a queue to go back to."""
    priority, _, path = os.environ.get(INBOX_VARIABLE, "").partition(":")
    was_preempted = os.environ.get(PREEMPTED_VARIABLE) == "1"
    return NoticeInbox(Path(path), int(priority), was_preempted) if path else None
