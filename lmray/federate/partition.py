"""The data of a federation whose sites share one: dealt out in files, as if each had its own."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.split import question_group
from lmray.errors import DataError
from lmray.federate.jobs import dealt_file
from lmray.job import FederateJob
from lmray.storage.files import write_atomic


def deal(job: FederateJob) -> None:
    """Writes a file for each site, of what `job` does not hold out. Rows of one question go to one site. Raises
    DataError where there are fewer questions than sites."""
    files = {site.name: dealt_file(job, site.name) for site in job.sites}
    if all(path.is_file() for path in files.values()):
        return
    lines: dict[str, list[str]] = {name: [] for name in files}
    rows: Sequence[Example] = read_examples(job.job.data).train
    turns: dict[int, str] = {}
    for row in rows:
        name = turns.setdefault(question_group(row, None), [*files][len(turns) % len(files)])
        lines[name].append(json.dumps(_plain(row), ensure_ascii=False))
    if empty := [name for name, own in lines.items() if not own]:
        found = f"has {len(turns)} question(s), and none is left for site `{empty[0]}`"
        raise DataError("job.data.train", found, hint="fewer sites, or more data")
    for name, own in lines.items():
        write_atomic(files[name], "\n".join(own) + "\n")


def _plain(row: Example) -> dict[str, Any]:
    if row.text is not None:
        return {"text": row.text}
    return {"messages": list(row.messages)} | ({"tools": list(row.tools)} if row.tools else {})
