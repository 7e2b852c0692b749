"""A team's job as the console shows it: the preflight's findings, the job file and the report."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any

from lmray.config import dump
from lmray.config.tree import to_yaml_names
from lmray.config.writer import to_inline_yaml
from lmray.job import ModelSpec
from lmray.metrics.page import render_heading
from lmray.serve.fine_tuning.record import Validation

MAX_INLINE_CHARS = 90
_SHOWN_ELSEWHERE = re.compile(r"bad rows skipped: |\d+ rows have an empty completion|unused: ")
"""Warnings that the summary has as `bad_rows` and `unused_columns`."""


def summarize_validation(validation: Validation) -> dict[str, Any]:
    """Row counts, bad rows, examples with their loss mask, time and memory; or the `error`."""
    if validation.error is not None:
        return {"error": validation.error.message}
    report, data = validation.report, validation.report["data"]
    empty = [f"{where}: the answer is empty" for where in data["findings"]["empty_rows"]]
    return {
        "rows": data["row_counts"],
        "bad_rows": [*data.get("bad_rows", {}).get("named", ()), *empty],
        "unused_columns": [name for names in data["findings"]["unused_columns"].values() for name in names],
        "warnings": [warning for warning in validation.warnings if not _SHOWN_ELSEWHERE.match(warning)],
        "examples": report["examples"],
        "steps": report["steps"],
        "seconds": report["preflight"]["total_seconds"],
        "memory": {"needed": report["memory_bytes"]["total"], "available": report["preflight"]["worker_memory_bytes"]},
        "lines": [*validation.lines, *validation.warnings],
    }


def format_job_file(job: Mapping[str, Any], *, name: str, filenames: Sequence[str], base: str | None) -> str:
    """`job` as a file for `lmray run`: a run of its own called `name`, which reads the training file and the validation
    file from `filenames`. With `base`, the model's public name, nothing in it tells about the server."""
    defaults, data = dump(ModelSpec(source="-")), dict(job["data"])
    model = {key: value for key, value in job["model"].items() if value != defaults.get(key)}
    if base is not None and model["source"].startswith("/"):
        model["source"] = base
    data["train"] = [data["train"][0] | {"source": filenames[0]}]
    if len(filenames) > 1:
        data["eval"] = {"sources": [data["eval"]["sources"][0] | {"source": filenames[1]}]}
    tree = {"kind": "train", "name": name, "model": model, "data": data}
    hidden = ("storage", *(("report_to",) if base is not None else ()))
    tree |= {key: value for key, value in job.items() if key not in (*tree, *hidden)} | {"output": {"artifact": name}}
    return "\n".join(["# Keep the data in the same folder as this file.", *_format_lines(to_yaml_names(tree)), ""])


def _format_lines(tree: Mapping[str, Any]) -> Iterator[str]:
    """YAML with each short value on one line, and the longer ones as blocks."""
    for key, value in tree.items():
        name, inline = to_inline_yaml(key), to_inline_yaml(value)
        if len(inline) > MAX_INLINE_CHARS and isinstance(value, dict):
            yield from (f"{name}:", *(f"  {line}" for line in _format_lines(value)))
        elif len(inline) > MAX_INLINE_CHARS and isinstance(value, list) and len(value) == 1 and type(value[0]) is dict:
            first, *rest = _format_lines(value[0])
            yield from (f"{name}:", f"  - {first}", *(f"    {line}" for line in rest))
        else:
            yield f"{name}: {inline}"


def redact_report(html: str, names: Mapping[str, str]) -> str:
    """A training report with each key of `names` replaced by its value, and without its last section: the job as the
    server ran it, with the operator's settings."""
    escaped = {escape(text): escape(name) for text, name in names.items()}
    pattern = "|".join(map(re.escape, sorted(escaped, key=len, reverse=True)))
    return re.sub(pattern, lambda match: escaped[match[0]], html.partition(render_heading("Job"))[0])
