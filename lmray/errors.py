"""The error hierarchy. Each error says where, what was found, what is allowed, and gives a hint.

The command line prints an error and exits with its `exit_code`: 1 if the job failed, 2 if the input is invalid. Errors
cross process boundaries (Ray pickles them), so each can be rebuilt from its fields.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from difflib import get_close_matches

from lmray.common.redaction import redact_urls


class LmrayError(Exception):
    """The base class of every error that lmray raises on purpose.

    Args:
        where: The file, dotted path, row or service that the error is about.
        found: What is wrong there.
        allowed: What would be right.
        hint: What to do next.
    """

    exit_code = 1
    final = False
    """True if the same job would fail the same way again, so it is not retried."""

    def __init_subclass__(cls) -> None:
        cls.final = cls.final or cls.exit_code == 2

    def __init__(self, where: str, found: str, *, allowed: str | None = None, hint: str | None = None):
        # Errors end up in records, reports and an endpoint's responses, often shortened, so they are redacted first.
        self.where = redact_urls(where)
        self.found = redact_urls(found)
        self.allowed = redact_urls(allowed)
        self.hint = redact_urls(hint)
        super().__init__(self.where, self.found)

    def __reduce__(self):
        return _rebuild, (type(self), self.__dict__)

    def __str__(self) -> str:
        lines = [f"{self.where}: {self.found}"]
        if self.allowed:
            lines.append(f"  allowed: {self.allowed}")
        if self.hint:
            lines.append(f"  hint: {self.hint}")
        return "\n".join(lines)


def _rebuild(cls: type[LmrayError], fields: dict) -> LmrayError:
    error = cls.__new__(cls)
    Exception.__init__(error, fields.get("where"), fields.get("found"))
    error.__dict__.update(fields)
    return error


@dataclass(frozen=True)
class Problem:
    """One problem in a job file; `where` is `file:line: dotted.path`."""

    where: str
    found: str
    allowed: str | None = None
    hint: str | None = None

    def __str__(self) -> str:
        return str(LmrayError(self.where, self.found, allowed=self.allowed, hint=self.hint))


class ConfigError(LmrayError):
    """A job cannot be decoded, or contradicts itself. The attribute `problems` lists every problem of the file."""

    exit_code = 2

    def __init__(self, where: str, found: str, *, allowed: str | None = None, hint: str | None = None):
        super().__init__(where, found, allowed=allowed, hint=hint)
        self.problems: tuple[Problem, ...] = (Problem(where, found, allowed, hint),)

    @classmethod
    def of(cls, problems: Sequence[Problem]) -> ConfigError:
        """Returns one error that prints all `problems`, one below the other. `problems` must not be empty."""
        first = problems[0]
        error = cls(first.where, first.found, allowed=first.allowed, hint=first.hint)
        error.problems = tuple(problems)
        return error

    def __str__(self) -> str:
        return "\n".join(str(problem) for problem in self.problems)


class UnsharedStoreError(ConfigError):
    """A worker cannot see the store that the job's driver uses."""


class RunConflictError(ConfigError):
    """A stored run has the job's name, and the job cannot resume it. A restart, or another name, would do."""


class DataError(LmrayError):
    """Training or evaluation data that is missing, malformed or empty."""

    exit_code = 2


class ContextLengthError(DataError):
    """A prompt, or an input of an embedder or a reranker, that has more tokens than the engine or its server takes."""


class ArtifactError(LmrayError):
    """An artifact, a model or a stage is unknown or corrupt, or does not match its description."""

    exit_code = 2


class CapacityError(LmrayError):
    """A requested resource (GPUs, workers, a port) is not available."""

    exit_code = 2


class RunInUseError(CapacityError):
    """Another process is writing to the run's folder."""


class AdapterCacheFullError(CapacityError):
    """An adapter cannot be loaded because pinned and active adapters fill the cache."""


class CheckpointError(LmrayError):
    """A checkpoint or other run state cannot be written, read or verified."""


class DivergenceError(LmrayError):
    """The training loss became NaN or infinite, or diverged."""

    final = True


class OutOfMemoryError(LmrayError):
    """Out of memory (OOM) while loading or training a model. Raised only on the affected rank."""

    final = True
    micro_batch: int | None = None
    """The micro-batch size with which the run can resume from its last checkpoint; None if it cannot."""


class HangError(LmrayError):
    """A training step or a collective hung repeatedly."""


class RemoteError(LmrayError):
    """A cluster or endpoint is unreachable or returns an error."""


def did_you_mean(word: str, known: Iterable[str]) -> str | None:
    """A hint naming the closest of `known`, or None when nothing is close."""
    close = get_close_matches(word, list(known), n=1, cutoff=0.6)
    return f"did you mean `{close[0]}`?" if close else None
