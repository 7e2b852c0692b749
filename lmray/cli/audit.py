"""`lmray audit`: lists, exports and verifies the audit log of a store."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from itertools import islice
from typing import Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import AsJson, emit, format_table, print_stderr
from lmray.cli.targets import print_store
from lmray.common.units import parse_seconds
from lmray.errors import ConfigError, LmrayError

app = typer.Typer(help="Audit log: who changed what and when, and usage per key and model. Alone: `list`.")
COLUMNS = ("sequence", "time", "actor", "action", "target", "details")
USAGE_COLUMNS = ("day", "endpoint", "key", "model", "requests", "errors", "prompt_tokens", "completion_tokens")
USAGE_COLUMNS += ("training_tokens",)
TIME_FORMATS = "2027-01-31, 2027-01-31T14:00 (UTC unless it has an offset), or an age like 30m, 12h, 7d"
Since = Annotated[str | None, typer.Option(metavar="TIME", help=f"From this time on: {TIME_FORMATS}.")]
Until = Annotated[str | None, typer.Option(metavar="TIME", help="Up to this time; a date includes its day.")]
AsCsv = Annotated[bool, typer.Option("--csv", help="Print CSV. Text that looks like a formula gets a leading `'`.")]
Pattern = str | None


@app.callback(invoke_without_command=True)
@app.command("list")
def list_(
    context: typer.Context,
    since: Since = None,
    until: Until = None,
    actor: Annotated[Pattern, typer.Option(help="Like alice, key:team-a or 'key:*'.")] = None,
    action: Annotated[Pattern, typer.Option(help="Like artifact.promote, promote or artifact.")] = None,
    target: Annotated[Pattern, typer.Option(help="Like NAME, NAME@VERSION or 'support-*'.")] = None,
    last: Annotated[int | None, typer.Option(min=1, help="Only this many of the newest matches.")] = None,
    store: StoreOption = None,
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """List the entries, oldest first."""
    if context.invoked_subcommand is not None:
        if any(context.params.values()):
            hint = f"lmray audit {context.invoked_subcommand} OPTIONS"
            raise ConfigError("lmray audit", f"has options before `{context.invoked_subcommand}`", hint=hint)
        return
    from lmray.store.audit.log import AuditLog
    from lmray.store.audit.usage import USAGE_ACTION
    from lmray.store.storage.store import open_store

    _check_one_format(as_csv, as_json)
    start, end = _parse_period(since, until)
    matches = (
        {column: getattr(entry, column) for column in COLUMNS}
        for entry in AuditLog(open_store(store)).read(newest_first=True)
        if start <= entry.time <= end
        and (action is not None or entry.action != USAGE_ACTION)
        and _matches(actor, entry.actor, entry.actor.partition(":")[2])
        and _matches(action, entry.action, *entry.action.split("."))
        and _matches(target, entry.target, entry.target.partition("@")[0])
    )
    rows = list(islice(matches, last))[::-1]
    if not rows:
        print_store(store)
    _print_rows("entries", COLUMNS, rows, as_csv=as_csv, as_json=as_json)


@app.command()
def usage(
    since: Since = None,
    until: Until = None,
    key: Annotated[Pattern, typer.Option(help="Name of an API key, or a pattern like 'team-*'.")] = None,
    model: Annotated[Pattern, typer.Option(help="Name of a model or adapter, or a pattern.")] = None,
    endpoint: Annotated[Pattern, typer.Option(help="Name of an endpoint, or a pattern.")] = None,
    store: StoreOption = None,
    as_csv: AsCsv = False,
    as_json: AsJson = False,
) -> None:
    """Show requests and tokens per key and model, by whole days in UTC."""
    from lmray.store.audit.usage import read_usage
    from lmray.store.storage.store import open_store

    _check_one_format(as_csv, as_json)
    first_day, last_day = (time[:10] for time in _parse_period(since, until))
    rows = [
        {"day": day, "endpoint": name, **asdict(item)}
        for (day, name, _, _), item in read_usage(open_store(store)).items()
        if first_day <= day <= last_day
        and _matches(key, item.key)
        and _matches(model, item.model, item.model.partition("@")[0])
        and _matches(endpoint, name)
    ]
    if not rows:
        print_store(store)
    _print_rows("usage", USAGE_COLUMNS, rows, as_csv=as_csv, as_json=as_json)


@app.command()
def verify(
    anchor: Annotated[
        list[str] | None,
        typer.Option(metavar="NUMBER:SHA256", help="What an earlier `verify` printed. May be given several times."),
    ] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Verify the hash chain, and print its head: an anchor to keep outside the store."""
    from lmray.store.audit.log import LOG, Anchor, AuditLog
    from lmray.store.storage.store import open_store

    anchors = [Anchor.parse(text) for text in anchor or ()]
    opened = open_store(store)
    head, problems = AuditLog(opened).verify(anchors)
    if problems:
        hint = "compare it with a backup of the store; new entries are still recorded"
        raise LmrayError(f"{opened.location}/{LOG}", "is not intact:\n  " + "\n  ".join(problems), hint=hint)
    if not head.sequence:
        print_store(store)
    print_stderr(f"{head.sequence} entries are intact" + (f", and match {len(anchors)} anchor(s)" if anchors else ""))
    emit({"verified": True, "entries": head.sequence, "anchor": str(head)}, str(head), as_json=as_json)


def _matches(pattern: Pattern, *texts: str) -> bool:
    return pattern is None or any(text == pattern or fnmatchcase(text, pattern) for text in texts)


def _parse_period(since: str | None, until: str | None) -> tuple[str, str]:
    """The first and the last time of the period, as entries write them. Raises ConfigError."""
    start = "0" if since is None else _parse_time("--since", since, timedelta())
    end = "A" if until is None else _parse_time("--until", until, timedelta(days=1, milliseconds=-1))
    if start > end:
        raise ConfigError("--since", f"{start} is after --until, {end}", hint="swap them")
    return start, end


def _parse_time(option: str, text: str, time_of_day: timedelta) -> str:
    """A date alone stands for its `time_of_day`."""
    from lmray.store.audit.log import format_time

    try:
        if (age_s := parse_seconds(text)) is not None:
            return format_time(datetime.now(UTC) - timedelta(seconds=age_s))
        moment = datetime.fromisoformat(text) + (time_of_day if len(text) <= len("2027-01-31") else timedelta())
        return format_time(moment if moment.tzinfo else moment.replace(tzinfo=UTC))
    except (ValueError, OverflowError):
        raise ConfigError(option, f"`{text}` is not a time", allowed=TIME_FORMATS) from None


def _check_one_format(as_csv: bool, as_json: bool) -> None:
    if as_csv and as_json:
        raise ConfigError("--csv", "cannot be combined with --json", hint="remove one of them")


def _print_rows(name: str, head: Sequence[str], rows: list[dict[str, Any]], *, as_csv: bool, as_json: bool) -> None:
    from lmray.store.storage.sheets import format_csv

    cells = [[_to_cell(row[column]) for column in head] for row in rows]
    if as_csv:
        print(format_csv([head, *cells]), end="")
        return
    table = format_table(head, ([_escape(str(cell)) or "-" for cell in row] for row in cells))
    emit({name: rows}, table if rows else f"no {name}", as_json=as_json)


def _to_cell(value: object) -> object:
    if not isinstance(value, dict):
        return value
    return json.dumps(value, ensure_ascii=False) if value else ""


def _escape(text: str) -> str:
    """Escapes line ends and control characters, with which a name could forge a row or command the terminal."""
    return "".join(character if character.isprintable() else repr(character)[1:-1] for character in text)
