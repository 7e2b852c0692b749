"""The command that starts a job, as its user would type it, for hints that repeat the command with a change.

A cluster gets a resolved copy of the job, so the file's name and the overrides travel beside that copy.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import asdict, dataclass

from lmray.common.redaction import REDACTED, SECRET_SETTING, redact

COMMAND_KEY = "lmray.command"
"""The key of a submission's metadata that holds the encoded command."""
DESTINATION_VARIABLE = "LMRAY_DOWNLOAD_TO"
"""The environment variable that names the client's folder when the client downloads the files of a remote command.
Messages and the audit log show that folder."""
RAISES_VARIABLE = "LMRAY_CLIENT_RAISES"
"""The environment variable by which the client of a remote command asks for an error in the reply, not in the log."""
COMMAND_VARIABLE = "LMRAY_COMMAND_LINE"
"""The environment variable that holds the encoded command for `lmray check` and `lmray runs download` on a cluster."""
_SECRET_FIELD = re.compile(rf"({SECRET_SETTING})['\"]?\s*[=:]", re.IGNORECASE)


@dataclass(frozen=True)
class CommandLine:
    start: list[str]
    """The words up to and including the job file."""
    overrides: list[str]
    options: list[str]

    def format(self, changes: Mapping[str, str]) -> str:
        """The command for a shell, with `changes` as its last overrides."""
        kept = [override for override in self.overrides if override.partition("=")[0].strip() not in changes]
        added = [f"{key}={value}" for key, value in changes.items()]
        return shlex.join([*self.start, *kept, *added, *self.options])

    def encode(self) -> str:
        """Returns the command as JSON.

        Credentials are redacted, since Ray shows a submission's metadata and variables to everybody.
        """
        parts = {part: list(map(redact, words)) for part, words in asdict(self).items()}
        for index, override in enumerate(self.overrides):
            if _SECRET_FIELD.search(override):
                parts["overrides"][index] = f"{override.partition('=')[0]}={REDACTED}"
        return json.dumps(parts)

    @classmethod
    def decode(cls, text: str) -> CommandLine:
        return cls(**json.loads(text))


SUBMITTING = ContextVar[CommandLine | None]("lmray_submitting_command", default=None)


@contextmanager
def submit_as(command: CommandLine) -> Iterator[None]:
    """Records `command` as the command line of every job that is submitted within the block."""
    token = SUBMITTING.set(command)
    try:
        yield
    finally:
        SUBMITTING.reset(token)
