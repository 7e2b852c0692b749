"""The command that started a job, and the error that repeats it with the choices that new labels need."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.cli.output import CLIENT
from lmray.common.redaction import REDACTED, redact_urls
from lmray.errors import DataError, LmrayError
from lmray.job_kinds import JOB_KINDS
from lmray.launcher.command_line import COMMAND_KEY, COMMAND_VARIABLE, CommandLine

if TYPE_CHECKING:
    from lmray.data.spec import DataSpec
    from lmray.job import Job
    from lmray.on_ray.jobs.queue import Submission

RUNTIME_ENV_FILE = ContextVar[str | None]("lmray_runtime_env_file", default=None)
"""The `--runtime-env` of the current command."""


def make_run_command(
    config: str, overrides: Sequence[str], submission: Submission | None, *, restart: bool
) -> CommandLine | None:
    """The command behind this `lmray run`. None if a program has submitted the job."""
    options = ["--restart"] if restart else []
    if submission is None:
        return CommandLine([*_name_program(), config], list(overrides), options)
    if COMMAND_KEY in submission.metadata:
        return CommandLine.decode(submission.metadata[COMMAND_KEY])
    if any(key.startswith("lmray.") for key in submission.metadata):
        return None
    from lmray.on_ray.runtime_env import read_own_runtime_env

    start = ["ray", "job", "submit"]
    if working_dir := read_own_runtime_env().get("working_dir"):
        start += ["--working-dir", "." if working_dir.startswith("gcs://") else working_dir]
    return CommandLine([*start, "--", *_name_program(), config], list(overrides), options)


def make_submit_command(config: str, overrides: Sequence[str], address: str | None, options: list[str]) -> CommandLine:
    # The address is spelled out, so that the command also works in a shell without these variables.
    address = address or os.environ.get("RAY_API_SERVER_ADDRESS") or os.environ.get("RAY_ADDRESS")
    if address:
        options = [*options, "--address", address]
    if runtime_env := RUNTIME_ENV_FILE.get():
        options = [*options, "--runtime-env", runtime_env]
    return CommandLine(["lmray", "submit", config], list(overrides), options)


def make_checked_command(config: str, overrides: Sequence[str]) -> CommandLine:
    """The command that runs what this `lmray check` checks."""
    if CLIENT.get() is not None and COMMAND_VARIABLE in os.environ:
        return CommandLine.decode(os.environ[COMMAND_VARIABLE])
    return CommandLine([*_name_program(), config], list(overrides), [])


def _name_program() -> list[str]:
    """Where lmray is not installed, there is no command `lmray`."""
    program = Path(sys.argv[0])
    if program.match("jobs/run.py"):
        return ["python", str(program)]
    return ["python", "-m", "lmray", "run"] if program.match("lmray/__main__.py") else ["lmray", "run"]


@contextmanager
def suggest_choices(job: Job, command: CommandLine | None) -> Iterator[None]:
    """Adds the command to an error of the block that more choices would avoid."""
    try:
        yield
    except DataError as error:
        raise explain_new_labels(job, command, str(error)) or error from None


def explain_new_labels(job: Job, command: CommandLine | None, failure: str) -> DataError | None:
    """An error that names all new labels of the job's data, if `failure` is the message about rows that have one."""
    from lmray.data.guessing.new_labels import find_new_labels
    from lmray.data.mappings.decision import UNKNOWN_LABEL
    from lmray.store.runs.changes import join_some

    first = re.search(rf"^(?:\s*\d+\. )?(.+): `.*` {UNKNOWN_LABEL}$", failure, re.MULTILINE)
    if first is None or not JOB_KINDS[job.kind].trains:
        return None

    counts: dict[str, int] = {}
    changes: dict[str, str] = {}
    skips: list[str] = []
    for section, data in _list_data_sections(job):
        with suppress(LmrayError):  # a step's data may be what an earlier step is yet to write
            labels = find_new_labels(data)
            counts = dict(labels.counts) | counts
            if labels.counts:
                skips.append(f"{section}.bad_rows=skip")
            for key, choices in labels.choices.items():
                changes[f"{section}.{key}"] = json.dumps(choices, ensure_ascii=False)
    if not changes:
        return None

    listed = join_some([f"`{label[:80]}` in {count:,} row(s)" for label, count in sorted(counts.items())], ", ")
    hint = f"correct a misspelled label, or skip its rows with `{' '.join(skips)}`; a new one belongs in `choices`"
    hint += f"\n  {_describe_command(command, changes)}"
    return DataError(first[1], f"the data has labels that are not among the job's choices: {listed}", hint=hint)


def _list_data_sections(job: Job, prefix: str = "") -> Iterator[tuple[str, DataSpec]]:
    from lmray.data.spec import DataSpec
    from lmray.job import FederateJob, PipelineJob, SweepJob

    if isinstance(job, PipelineJob):
        for name, step in job.steps.items():
            if step.job is not None:
                yield from _list_data_sections(step.job, f"steps.{name}.job.")
    elif isinstance(job, SweepJob | FederateJob):
        yield from _list_data_sections(job.job, f"{prefix}job.")
    elif isinstance(data := getattr(job, "data", None), DataSpec):
        yield f"{prefix}data", data


def _describe_command(command: CommandLine | None, changes: Mapping[str, str]) -> str:
    """The command has a line to itself, to be copied."""
    purpose = "to train"
    if command is None:
        command = CommandLine([], [], [])
        purpose += ", submit the job with these overrides"
    elif command.start[0] == "ray":  # Ray does not tell a job how it was submitted
        purpose += " (with your other options of `ray job submit`, such as --address)"

    lines = [f"{purpose}:", f"  {redact_urls(command.format(changes))}"]
    if REDACTED in lines[-1]:
        lines.append(f"credentials are not shown: replace {REDACTED} with what you had typed there")
    return "\n  ".join(lines)
