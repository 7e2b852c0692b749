"""A site's errors on the wire: codes. The text of an error may quote rows, so it stays at the site.

The codes and the keys of a reply are part of the wire format.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.errors import (
    ArtifactError,
    CapacityError,
    CheckpointError,
    ConfigError,
    DataError,
    DivergenceError,
    LmrayError,
    OutOfMemoryError,
    RemoteError,
)

CODES: Mapping[type[Exception], str] = {
    ConfigError: "invalid_job",
    DataError: "invalid_data",
    ArtifactError: "invalid_model",
    CapacityError: "no_capacity",
    OutOfMemoryError: "out_of_memory",
    DivergenceError: "diverged",
    CheckpointError: "storage_failed",
    OSError: "storage_failed",
}
"""The code of each class of errors. Any other has the code `failed`."""
SAME_RELEASE = "install the same release of lmray at the coordinator and at the site"
MEANINGS: Mapping[str, tuple[str, str]] = {
    "refused": ("its policy refuses", "leave that out of the job"),
    "unknown_field": ("does not know a key in", SAME_RELEASE),
    "outside_hours": ("is outside its working hours", "run the federation within the site's `agrees.hours`"),
    "name_in_use": (
        "has the runs of an earlier federation of this name, whose updates it would send again",
        "give the federation a new `name`",
    ),
    "invalid_policy": ("cannot read its policy file", "`lmray site POLICY` there says what is wrong with it"),
    "invalid_job": (
        "cannot run the job as it is set",
        "it needs the job's optional libraries and plug-ins, and a new `name` for a federation that starts again",
    ),
    "invalid_data": (
        "cannot use its data with this job",
        "check `job.data.eval.by`, `job.data.max_length`, the chat template, and the tasks' columns and labels",
    ),
    "private_system_message": (
        "has one system message in all rows, which stays at the site, so no endpoint could supply it",
        "name validation rows with the message that apps are to get in `job.data.eval.sources`, "
        "or take the message out of the site's rows",
    ),
    "invalid_model": ("cannot load the model or the adapter", "`job.model.source` must exist at the site"),
    "no_capacity": ("lacks hardware, or its store is in use or read-only", "check `site` and `storage` in its policy"),
    "out_of_memory": ("ran out of memory", "lower `job.data.max_length`, or raise `site.memory_gb` in its policy"),
    "diverged": ("its training diverged", "lower `job.train.learning_rate`"),
    "storage_failed": ("cannot read or write its files", "check the disk and the store at the site"),
    "failed": ("failed", "run the same command again"),
}
"""What the coordinator says for each code, and its hint."""


class PolicyError(ConfigError):
    """A site refuses a message, because of its policy or of what may leave the site.

    `code`, `field` (a dotted name in the job or request) and `setting` (the one of `agrees` that would allow it) are
    sent to the server, so they are always lmray's own words.
    """

    def __init__(self, where: str, found: str, *, code: str = "refused", field: str = "", setting: str = ""):
        super().__init__(where, found)
        self.code = code
        self.field = field
        self.setting = setting


def encode_error(error: Exception) -> dict[str, Any]:
    """The reply for `error`, which depends on its class and never on its text."""
    if isinstance(error, PolicyError):
        return {"error": error.code, "final": True, "field": error.field, "setting": error.setting}

    code = next((code for kind, code in CODES.items() if isinstance(error, kind)), "failed")
    return {"error": code, "final": isinstance(error, LmrayError) and bool(error.final)}


def decode_error(where: str, reply: Mapping[str, Any]) -> LmrayError:
    """The coordinator's error for a reply: ConfigError if it is final, else RemoteError."""
    kind = ConfigError if reply.get("final") else RemoteError
    code = str(reply["error"])
    if code not in MEANINGS:  # from Flower itself, or from a site that sends a text instead of a code
        return kind(where, code, hint="see the site's log")

    found, hint = MEANINGS[code]
    if code in ("refused", "unknown_field"):
        found += f" `{reply['field']}`" if reply.get("field") else " the message"
    if reply.get("setting"):
        hint = f"change it, or ask the site to allow it by `agrees.{reply['setting']}` in its policy"
    return kind(where, f"{found} ({code})", hint=f"{hint}; the site's log has the details")
