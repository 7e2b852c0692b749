"""`lmray gc`: shows what fills the store and the cache, and removes what is old and no longer needed."""

from __future__ import annotations

import json
import math
import os
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import AsJson, Yes, confirm_removal, emit, format_table, print_stderr
from lmray.cli.remote import StoreAddress, call_on_cluster, check_cluster_path
from lmray.common.units import human_bytes
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from lmray.api.runner.gc import GarbageCollection

DEFAULT_DAYS = 30.0
LABELS = {
    "jobs": "job record(s) with files and logs",
    "inputs": "uploaded input(s)",
    "snapshots": "data snapshot(s)",
    "checkpoints": "checkpoint(s) of finished runs",
    "submissions": "finished submission(s) of Ray",
    "leftovers": "leftover(s) of interrupted commands",
    "cache_entries": "cache entries",
}
Garbage = Mapping[str, Mapping[str, int]]


def gc(
    older_than: Annotated[
        float,
        typer.Option(metavar="DAYS", help="Remove only what ended, or was last used, at least this many days ago."),
    ] = DEFAULT_DAYS,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the sizes, and what would be removed.")] = False,
    yes: Yes = False,
    store: StoreOption = None,
    address: StoreAddress = None,
    as_json: AsJson = False,
    # What the client's user has agreed to: a later run on the cluster takes nothing that has come of age since.
    before: Annotated[float | None, typer.Option(hidden=True)] = None,
) -> None:
    """Show what fills the store and the cache; remove old job records, logs, checkpoints and cache entries.

    Asks first. Of runs, only the checkpoints of finished ones are removed.
    Artifacts, keys and the audit log are never removed, nor what a job or an endpoint needs."""
    if not (math.isfinite(older_than) and older_than >= 0):
        raise ConfigError("--older-than", f"is {older_than:g}", allowed="a number of days, 0 or more")

    if address is not None:
        report = _collect_on_cluster(address, store, older_than, dry_run=dry_run, yes=yes)
    else:
        with _plan(store, time.time() - older_than * 86_400 if before is None else before) as collection:
            report = collection.describe() | {"removed": None}
            if not dry_run:
                _confirm(report, yes=yes)
                report["removed"] = collection.remove()

    emit(report, _format_report(report, has_asked=not (yes or dry_run)), as_json=as_json)
    if not report["has_cluster"]:
        print_stderr("note: with `--address http://HOST:8265`, also Ray's submissions and the cache of every node")


@contextmanager
def _plan(location: str | None, before: float) -> Iterator[GarbageCollection]:
    """With the cluster that RAY_ADDRESS names, as it does in a submission, or on a node that names its store. An
    address of a dashboard may be that of a cluster with another store, so it does not count."""
    from lmray.api.runner.gc import GarbageCollection
    from lmray.store.storage.store import open_store

    store = open_store(location)
    ray_address = os.environ.get("RAY_ADDRESS", "")
    if ray_address in ("", "local") or "://" in ray_address:
        yield GarbageCollection(store, None, before=before)
        return

    from lmray.on_ray.gc import join_cluster

    with join_cluster() as cluster:
        yield GarbageCollection(store, cluster, before=before)


def _collect_on_cluster(address: str, store: str | None, days: float, *, dry_run: bool, yes: bool) -> dict[str, Any]:
    arguments = ["gc", "--json", f"--older-than={days}"]
    if store is not None:
        check_cluster_path("--store", store)
        arguments.append(f"--store={store}")

    if dry_run or not yes:
        report = json.loads(call_on_cluster([*arguments, "--dry-run"], address))
        if dry_run or not _has_any(report["garbage"]):
            return report
        _confirm(report, yes=False)
        arguments.append(f"--before={report['before']}")
    return json.loads(call_on_cluster([*arguments, "--yes"], address))


def _confirm(report: Mapping[str, Any], *, yes: bool) -> None:
    if not yes and _has_any(report["garbage"]):
        print_stderr(f"{_format_sizes(report)}\n")
        confirm_removal(f"Remove {_format_garbage(report['garbage'])}?", yes=False)


def _has_any(garbage: Garbage) -> bool:
    return any(any(amounts.values()) for amounts in garbage.values())


def _format_report(report: Mapping[str, Any], *, has_asked: bool) -> str:
    if not _has_any(report["garbage"]):
        moment = time.strftime("%Y-%m-%d %H:%M", time.localtime(max(0, report["before"])))
        return f"{_format_sizes(report)}\n\nnothing to remove from before {moment}; `--older-than DAYS` sets the age"
    if report["removed"] is None:
        return f"{_format_sizes(report)}\n\nwould remove {_format_garbage(report['garbage'])}"

    outcome = f"removed {_format_garbage(report['removed'])}"
    return outcome if has_asked else f"{_format_sizes(report)}\n\n{outcome}"


def _format_garbage(garbage: Garbage) -> str:
    parts = []
    for kind, amounts in garbage.items():
        if any(amounts.values()):
            size = f" ({human_bytes(amounts['bytes'])})" if "bytes" in amounts else ""
            parts.append(f"{amounts['count']:,} {LABELS[kind]}{size}")
    return ", ".join(parts) or "nothing"


def _format_sizes(report: Mapping[str, Any]) -> str:
    sections = [_format_place(f"store {report['store']['location']}", report["store"])]
    sections += [_format_place(f"cache {cache['location']} on {cache['host']}", cache) for cache in report["caches"]]
    return "\n\n".join(sections)


def _format_place(title: str, place: Mapping[str, Any]) -> str:
    if not place["kinds"]:
        return f"{title}: empty"

    rows = []
    for kind in place["kinds"]:
        largest = ", ".join(f"{_shorten(item['name'])} ({human_bytes(item['bytes'])})" for item in kind["largest"])
        rows.append([kind["kind"], human_bytes(kind["bytes"]), kind["command"] or "-", largest or "-"])
    total = human_bytes(sum(kind["bytes"] for kind in place["kinds"]))
    return f"{title}: {total}\n{format_table(('kind', 'size', 'removed by', 'largest'), rows)}"


def _shorten(name: str) -> str:
    """`name` with a long digest cut to the twelve digits by which versions are known."""
    return re.sub(r"([0-9a-f]{12})[0-9a-f]{20,}", r"\1", name)
