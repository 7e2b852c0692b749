"""The error hierarchy. Each error says where, what was found, what is allowed, and gives a hint.

The command line prints an error and exits with its `exit_code`: 1 if the job failed, 2 if the input is invalid. Errors
cross process boundaries (Ray pickles them), so each can be rebuilt from its fields. Between a cluster and its client,
and in a job's record, they are JSON: see `encode_error`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from difflib import get_close_matches
from functools import cache
from typing import Any, cast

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
        # Callers add to `hint` after the error is made, such as that a training is safe.
        first, *others = self.problems
        return "\n".join(str(problem) for problem in (replace(first, hint=self.hint), *others))


class UnsharedStoreError(ConfigError):
    """A worker cannot see the store that the job's driver uses."""


class RunConflictError(ConfigError):
    """A stored run has the job's name, and the job cannot resume it. A restart, or another name, would do."""


class RunChangedError(RunConflictError):
    """The job has other data, another model or other settings than the stored run of its name."""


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
    """A cluster or endpoint is unreachable or returns an error.

    An error that lmray raised on a cluster is also an instance of the class that it had there, such as `DataError`,
    and has the fields of that error. Its attribute `origin` names the cluster or the job.
    """

    origin: str | None = None


class _ForwardedError(LmrayError):
    """The first base of the classes that `decode_remote_error` makes. The second base is `local_class`."""

    local_class: type[LmrayError]
    origin: str | None = None
    origin_hint: str | None = None

    def __reduce__(self):
        return _rebuild_forwarded, (self.local_class, self.__dict__)  # pickle cannot find the made class by its name

    def __str__(self) -> str:
        text = super().__str__()
        if self.origin:
            text = f"{self.origin}: {text}"
        if self.origin_hint:
            text += f"\n  hint: {self.origin_hint}"
        return text


@cache
def _make_forwarded_class(cls: type[LmrayError]) -> type[LmrayError]:
    if cls is LmrayError:
        cls = RemoteError
    bases = (_ForwardedError, cls) if issubclass(cls, RemoteError) else (_ForwardedError, cls, RemoteError)
    return type(cls.__name__, bases, {"local_class": cls, "__module__": cls.__module__})


def _rebuild_forwarded(cls: type[LmrayError], fields: dict) -> LmrayError:
    return _rebuild(_make_forwarded_class(cls), fields)


def encode_error(error: LmrayError) -> dict[str, Any]:
    """Returns `error` as JSON. Job records store these keys, so a key may be added, and none may change."""
    names = [cls.__name__ for cls in type(error).__mro__ if _is_own_class(cls)]
    encoded: dict[str, Any] = {
        "type": names[0],
        "bases": names[1:],  # for a reader that lacks the class
        "where": error.where,
        "found": error.found,
        "allowed": error.allowed,
        "hint": error.hint,
    }

    encoded["attributes"] = {
        name: value
        for name, value in vars(error).items()
        if name not in encoded and isinstance(value, str | int | float | None)
    }
    if problems := getattr(error, "problems", ()):
        encoded["problems"] = [asdict(problem) for problem in problems]
    return encoded


def decode_error(encoded: Mapping[str, Any]) -> LmrayError:
    """Returns the error of `encode_error`, as the nearest of its classes that this process has."""
    # No module is imported for a name: it may need PyTorch, and a caller that catches a class has imported the class.
    classes = {cls.__name__: cls for cls in _walk_subclasses(LmrayError) if _is_own_class(cls)}
    names = [encoded["type"], *encoded.get("bases", ())]
    cls = next((classes[name] for name in names if name in classes), RemoteError)

    error = _rebuild(cls, {**encoded.get("attributes", {}), **_select_parts(encoded)})
    problems = tuple(Problem(**_select_parts(problem)) for problem in encoded.get("problems", ()))
    if issubclass(cls, ConfigError):
        vars(error)["problems"] = problems or (Problem(**_select_parts(encoded)),)
    elif problems:
        vars(error)["problems"] = problems
        if cls.__str__ is LmrayError.__str__:  # only the class that this process lacks would print the problems
            error.found += "".join(f"\n{problem}" for problem in problems)
    return error


def decode_remote_error(
    encoded: Mapping[str, Any], origin: str | None = None, *, hint: str | None = None
) -> RemoteError:
    """Returns the error of `decode_error` as an instance of both its own class and RemoteError.

    Args:
        origin: The cluster or the job that raised the error. The message begins with it.
        hint: A further hint, with which the message ends.
    """
    error = decode_error(encoded)
    fields = vars(error) | {"origin": redact_urls(origin), "origin_hint": redact_urls(hint)}
    return cast(RemoteError, _rebuild_forwarded(type(error), fields))


def _select_parts(encoded: Mapping[str, Any]) -> dict[str, Any]:
    return {name: encoded.get(name) for name in ("where", "found", "allowed", "hint")}


def _is_own_class(cls: type) -> bool:
    """Whether lmray defines the error class `cls`. A plug-in's class may have the name of one of those."""
    is_error = issubclass(cls, LmrayError) and not issubclass(cls, _ForwardedError)
    return is_error and cls.__module__.startswith("lmray.")


def _walk_subclasses(cls: type[LmrayError]) -> Iterator[type[LmrayError]]:
    yield cls
    for subclass in cls.__subclasses__():
        yield from _walk_subclasses(subclass)


def did_you_mean(word: str, known: Iterable[str]) -> str | None:
    """A hint naming the closest of `known`, or None when nothing is close."""
    close = get_close_matches(word, list(known), n=1, cutoff=0.6)
    return f"did you mean `{close[0]}`?" if close else None
