"""The endpoint of `lmray ui` in this process: real routes and a real engine, without Ray."""

from __future__ import annotations

import hashlib
import inspect
import io
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import openpyxl
from fastapi import FastAPI

from lmray.cli.ui import give_key, make_console_job
from lmray.serve.http.build import ModelReplicas
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.teams.app import build_endpoint_app
from lmray.teams.console.cluster_routes import Cluster
from lmray.testing.listening import free_port, listening
from lmray.testing.waiting import wait_until

MAX_LENGTH = 512
HOSTILE = '<script>document.title="owned"</script><img src=x onerror="document.title=1">'


class InProcessReplicas:
    """One replica, started by its first call."""

    def __init__(self, plan, engine):
        self._plan, self._engine = plan, engine

    @cached_property
    def _live(self) -> LiveEngine:
        return LiveEngine(start_engine(self._plan, self._engine, dtype="float32", num_cpus=1, num_gpus=0), self._plan)

    def stream(self, request):
        return self._live.stream(request)

    async def call_all(self, method: str, *arguments: Any) -> list[Any]:
        result = getattr(self._live, method)(*arguments)
        return [await result if inspect.isawaitable(result) else result]


def build_console_app(
    model: Path, store: Path, queue, *overrides: str, cluster: Cluster | None = None, has_key: bool = True
) -> FastAPI:
    """`app.state.secret` is the key that `lmray ui` makes, if any."""
    changes = (f"engine.max_length={MAX_LENGTH}", "resources.gpus_per_worker=0", "model.dtype=float32", *overrides)
    job = make_console_job([str(model)], port=free_port(), store=str(store), overrides=changes)
    job, secret = give_key(job) if has_key else (job, None)
    plans = prepare_models(job).values()
    replicas = [ModelReplicas(plan, InProcessReplicas(plan, job.engine), {}, MAX_LENGTH, 4) for plan in plans]
    app = build_endpoint_app(replicas, queue=queue, cluster=cluster)
    app.state.secret = secret
    return app


@contextmanager
def serving(app: FastAPI, prefix: str = "") -> Iterator[str]:
    """The URL of `app` on loopback, below the route prefix `prefix`."""
    (outer := FastAPI(openapi_url=None)).mount(prefix, app)
    with closing(app.state.teams), listening(outer, path=prefix) as url:
        yield url


def run_job(queue) -> None:
    """Runs the next submission to an `InlineQueue`."""
    wait_until(lambda: "active" in queue.states.values(), "a submission")
    queue.run_pending()


def write_keys(folder: Path) -> tuple[str, ...]:
    """Overrides for keys that equal their names: `ann` and `bob` train in teams of their own, `guest` does not train,
    and `root` is an admin."""

    def write(name: str, keys: Mapping[str, dict[str, Any]]) -> Path:
        entries = [{"name": key, "sha256": hashlib.sha256(key.encode()).hexdigest(), **keys[key]} for key in keys]
        (folder / name).write_text(json.dumps({"keys": entries}))
        return folder / name

    clients = write("keys.json", {"ann": {"training": True}, "bob": {"training": True}, "guest": {}})
    return f"http.api_keys_file={clients}", f"http.admin_keys_file={write('admins.json', {'root': {}})}"


def make_workbook(**sheets: Sequence[Sequence[Any]]) -> bytes:
    book, content = openpyxl.Workbook(write_only=True), io.BytesIO()
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(content)
    return content.getvalue()


def make_tickets(count: int = 24) -> list[Sequence[Any]]:
    """A header and `count` rows. The first has a script tag, and one has no answer."""
    rows = [(number, f"Parcel {number} is late", "shipping") for number in range(1, count + 1)]
    rows[0], rows[3] = (1, HOSTILE, "<b>billing</b>"), (4, "Nobody answered this", None)
    return [("id", "Ticket", "Team"), *rows]
