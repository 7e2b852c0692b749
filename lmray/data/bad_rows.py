"""Unreadable rows: reported together in one error, or skipped and counted. Unusable rows are only counted."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal

from lmray.errors import DataError, Problem

BadRows = Literal["error", "skip"]
MAX_LISTED = 20
"""Maximum number of bad rows listed individually; the rest are only counted."""
_LOCATION = re.compile(r"(.+?):(\d+)(?::|$)")
SKIP_OPTION = "`data.bad_rows=skip`"


@dataclass(frozen=True)
class SkippedRows:
    """The bad rows skipped in a job's data. The fields are stored in the plan."""

    count: int
    named: tuple[str, ...]
    """`file:row: problem` for the first few."""

    @classmethod
    def from_dict(cls, record: Mapping[str, Any]) -> SkippedRows:
        return cls(record["count"], tuple(record["named"]))

    def __str__(self) -> str:
        more = self.count - len(self.named)
        return f"bad rows skipped: {self.count}: {'; '.join(self.named)}{f'; and {more} more' if more else ''}"


class UnusableRowError(DataError):
    """A valid row with nothing to learn from, such as a failed request in a log. It is left out and counted under
    `reason`, whatever `data.bad_rows` says. `turns` and `tools`: its conversation, if the response can be read."""

    def __init__(
        self,
        where: str,
        reason: str,
        *,
        turns: Sequence[dict[str, Any]] = (),
        tools: Sequence[dict[str, Any]] | None = None,
    ):
        super().__init__(where, f"is left out: {reason}")
        self.reason = reason
        self.turns = turns
        self.tools = tools


def describe_counts(counts: Mapping[str, int]) -> str:
    """For example `2 cut off, 1 failed`. Sorted, so that it does not depend on the order of the rows."""
    return ", ".join(f"{count} {reason}" for reason, count in sorted(counts.items()))


def describe_first_rows(locations: Sequence[str], count: int) -> str:
    """Names the rows at `locations`, which are the first of `count` rows, and counts the others."""
    named = ", ".join(locations)
    num_others = count - len(locations)
    return f"{named}, and {num_others} more" if num_others > 0 else named


def make_all_unusable_error(source: str, reasons: Mapping[str, int]) -> DataError:
    allowed = "requests with `messages`, and responses with `choices[].message`"
    hint = "the gateway must log whole messages; for other columns, set `mapping: {prompt: COLUMN, completion: COLUMN}`"
    found = f"has only rows that are left out: {describe_counts(reasons)}"
    return DataError(f"data source `{source}`", found, allowed=allowed, hint=hint)


class BadRowsError(DataError):
    """Several unreadable rows. The fields describe the first one; the message lists up to `MAX_LISTED`."""

    def __init__(self, errors: Sequence[DataError], found: str, *, can_skip: bool = True, has_good_rows: bool = True):
        first = errors[0]
        super().__init__(first.where, first.found, allowed=first.allowed, hint=first.hint)
        hint = f"fix them, or skip them with: {SKIP_OPTION}" if can_skip else "fix them, or remove them"
        if not has_good_rows:  # skipping them would leave nothing
            hint = "check that `mapping` fits the file's columns, and that this is the right file"
        self.problems = (Problem("data", found, hint=hint),)

    def __str__(self) -> str:
        return str(self.problems[0])


class BadRowCollector:
    """Collects bad rows while a source is read. `can_skip`: the job has the field `data.bad_rows`."""

    def __init__(self, policy: BadRows, *, can_skip: bool = True):
        self.can_skip = can_skip
        self.policy: BadRows = policy
        self.count = 0
        self.errors = list[DataError]()
        self._of_source: BadRowCollector | None = None
        """The bad rows since `begin_source`."""

    def begin_source(self) -> None:
        self._of_source = BadRowCollector(self.policy, can_skip=self.can_skip)

    def add(self, error: DataError) -> None:
        self.count += 1
        if len(self.errors) < MAX_LISTED:
            self.errors.append(error)
        if self._of_source is not None:
            self._of_source.add(error)

    @contextmanager
    def discarding_new(self) -> Iterator[None]:
        """Forgets the bad rows that are added within the block, unless the block raises. It is for rows that are read a
        second time, and have been counted."""
        count = self.count
        errors = self.errors.copy()
        yield
        self.count = count
        self.errors = errors

    def export(self) -> dict[str, Any]:
        """The bad rows as JSON, for `merge`."""
        fields = [[error.where, error.found, error.allowed, error.hint] for error in self.errors]
        return {"count": self.count, "errors": fields}

    def merge(self, exported: Mapping[str, Any]) -> None:
        self.count += exported["count"]
        for where, found, allowed, hint in exported["errors"][: MAX_LISTED - len(self.errors)]:
            self.errors.append(DataError(where, found, allowed=allowed, hint=hint))
        if self._of_source is not None:
            self._of_source.merge(exported)

    def check_head(self) -> None:
        """Fails early under the `error` policy. Called when no good row has been seen after the first few."""
        if self.policy == "error":
            self.check_source()

    def check_source(self, *, note: str | None = None) -> None:
        """Raises DataError if the current source, which has no good row, has bad rows. The bad rows of earlier sources
        are not the cause, and are left out."""
        (self._of_source or self).check(num_good=0, note=note)

    def check(self, *, num_good: int, note: str | None = None) -> None:
        """Raises DataError if there are bad rows, unless the policy is `skip` and good rows remain. The error includes
        `note`, about other rows that the user may want to mend at the same time."""
        if not self.count or (self.policy == "skip" and num_good):
            return
        if self.count > 1:
            found = self._describe(num_good)
            if note:
                found += f"\n  {note}"
            raise BadRowsError(self._sort_errors(), found, can_skip=self.can_skip, has_good_rows=num_good > 0)
        (error,) = self.errors
        skip_hint = f"{SKIP_OPTION} skips it" if num_good and self.can_skip else None
        error.hint = "; ".join(filter(None, (error.hint, skip_hint, note))) or None
        raise error

    def _describe(self, good: int) -> str:
        lines = [f"{self.count} of {self.count + good} rows cannot be read" if good else "no row can be read"]
        advice = set[tuple[str | None, str | None]]()
        listed = self._sort_errors()
        is_one_problem = not good and len({error.found for error in listed}) == 1
        if is_one_problem:  # such as a missing column, of which the first row says all
            listed = listed[:1]
        for number, error in enumerate(listed, start=1):
            text = str(error).splitlines()
            is_repeat = (error.allowed, error.hint) in advice  # show a repeated hint only once
            advice.add((error.allowed, error.hint))
            lines.append(f"  {number}. {text[0]}")
            lines += [] if is_repeat else [f"   {line}" for line in text[1:]]
        if is_one_problem:
            return "\n".join([*lines, f"  the next {len(self.errors) - 1} row(s) have the same problem"])
        more = self.count - len(self.errors)
        return "\n".join([*lines, f"  and {more} more"] if more else lines)

    def to_dict(self) -> dict[str, Any]:
        return {"count": self.count, "named": [str(error).splitlines()[0] for error in self._sort_errors()]}

    def _sort_errors(self) -> list[DataError]:
        """The errors by file and row. They arrive out of order: the head of a file is parsed before it is mapped."""
        matches = [_LOCATION.match(error.where) for error in self.errors]
        files = {name: number for number, name in reversed([*enumerate(match and match[1] for match in matches)])}
        keys = [(files[match and match[1]], int(match[2]) if match else 0) for match in matches]
        return [self.errors[index] for index in sorted(range(len(keys)), key=keys.__getitem__)]
