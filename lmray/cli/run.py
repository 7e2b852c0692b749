"""`lmray run`: runs a job and prints its result."""

from __future__ import annotations

import gc
import logging
import os
import shutil
import sys
import tempfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from lmray.cli.output import (
    CLIENT,
    AsJson,
    Overrides,
    Yes,
    can_ask,
    clean_stdout,
    configure_process,
    emit,
    exit_on_error,
    format_table,
    has_terminal_output,
    print_stderr,
)
from lmray.cli.owners import confirm_restart
from lmray.cli.retraining import explain_new_labels, make_run_command, suggest_choices
from lmray.cli.targets import note_local_work
from lmray.evaluate.hosted.usage import describe_usage
from lmray.result_details import (
    BatchDetails,
    Details,
    EvaluationDetails,
    PipelineDetails,
    SweepDetails,
    TrainingDetails,
    parse_details,
)
from lmray.store.storage.target import needs_local_option

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lmray.context import Result
    from lmray.job import Job
    from lmray.launcher.command_line import CommandLine
    from lmray.launcher.summary import StoreAccess, Summary
    from lmray.launcher.supervisor import Call, ExitInfo
    from lmray.launcher.tracker import JobTracker
    from lmray.on_ray.jobs.queue import Submission

ConfigArgument = Annotated[str, typer.Argument(metavar="CONFIG", help="A job file.")]
JobArgument = Annotated[
    str,
    typer.Argument(metavar="CONFIG", help="A job file; or artifact:NAME@VERSION, to train that version again."),
]
VERSION_PREFIX = "artifact:"
RestartOption = Annotated[bool, typer.Option("--restart", help="Start from scratch and archive the earlier run.")]
JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Set by Ray in the entrypoint of a submission."""
EXIT_CODES = {"succeeded": 0, "already-done": 0, "failed": 1, "stopped": 130}
MAX_SUMMARY_WIDTH = 100
COLORS = {"good": "green", "warn": "yellow", "bad": "red"}
"""By the tone of a summary's line."""


def run(
    config: JobArgument,
    overrides: Overrides = None,
    restart: RestartOption = False,
    as_json: AsJson = False,
    yes: Yes = False,
    # What `lmray submit artifact:...` has sent along: the inputs that the version was made from.
    expected: Annotated[Path | None, typer.Option(hidden=True)] = None,
) -> None:
    """Run a job to completion: on the cluster at RAY_ADDRESS, else on this machine.

    An endpoint reloads its job file on SIGUSR1, without dropping a request; see also `lmray endpoints`."""
    current = _find_submission()
    overrides = overrides or []
    command = make_run_command(config, overrides, current, restart=restart)
    start = partial(_start, overrides, current, command, restart=restart, as_json=as_json, yes=yes)
    if not config.startswith(VERSION_PREFIX):
        start(config=config, expected=expected)
        return

    from lmray.launcher import remake

    fetched = remake.fetch_recipe(config, remake.find_storage(overrides))
    with tempfile.TemporaryDirectory() as scratch:
        job_file = remake.write_job_file(fetched, overrides, Path(scratch))
        start(config=str(job_file), expected=job_file.with_name(remake.EXPECTED_FILE))


def _start(
    overrides: list[str],
    current: Submission | None,
    command: CommandLine | None,
    *,
    config: str,
    expected: Path | None,
    restart: bool,
    as_json: bool,
    yes: bool,
) -> None:
    """Runs the job file `config`: in its turn if it is the `current` submission, and else at once."""
    arguments = (config, tuple(overrides), restart, as_json, command, expected)
    if current is None:
        tree = _read_job_tree(config, overrides)
        note_local_work(tree.get("storage"))
        if can_ask() and not yes:
            confirm_restart(tree, restart=restart)
        run_supervised(run_job_file, arguments, tree, as_json=as_json)
        return

    from lmray.api.runner.launch import QueuedJob, launch
    from lmray.on_ray.jobs.queue import publish_record
    from lmray.on_ray.jobs.tracking import keep_job_files, track_submission

    with track_submission(current, restart=restart) as tracker:
        publish_record(current, tracker)
        decoded = keep_job_files(tracker, config, overrides)
        driver = make_driver(run_job_file, arguments, as_json=as_json, is_submitted=True)
        exit_info = launch(driver, tracker, QueuedJob(current, config, overrides, decoded))
    _exit_like_driver(exit_info, tracker, as_json=as_json)


def run_job_file(
    config: str,
    overrides: Sequence[str],
    restart: bool,
    as_json: bool,
    command: CommandLine | None = None,
    expected: Path | None = None,
) -> NoReturn:
    """What the driver of `lmray run` does. `expected` is given for the job of a version's recipe."""
    from lmray.job import load

    read_job = partial(load, config, *overrides)
    with clean_stdout(as_json):
        job = read_job()
        if expected is not None:
            from lmray.launcher.remake import match_expected

            job = match_expected(job, expected)
        with suggest_choices(job, command):
            result = run_to_completion(job, reload_job=read_job, restart=restart)

        failures = Details.from_json(result.details).failed  # a pipeline returns the errors of its steps
        if failures and (error := explain_new_labels(job, command, "\n".join(failures))):
            print_stderr(f"error: {error}")
        if getattr(job, "superlink", None) is not None and result.status == "already-done":
            # No digest of its data leaves a site, so new data gets the earlier result.
            found = f"federation `{job.name}` finished earlier, and lmray cannot tell whether its sites' data is new"
            print_stderr(f"note: {found}; to retrain, give it another `name`")
    access = replace(find_store_access(job.storage), command=command)
    print_result_and_exit(result, as_json=as_json, access=access)


def find_store_access(storage: str | None) -> StoreAccess:
    """How the user's next command reaches the store that this process has opened as `storage`."""
    from lmray.launcher.summary import StoreAccess

    options = ["--store", storage] if storage else []
    if _is_in_job_log():  # Ray does not tell a job the address that it was submitted to
        return StoreAccess(options, comment="on a laptop, add --address")
    if not storage and needs_local_option():
        options.append("--local")
    return StoreAccess(options)


def _is_in_job_log() -> bool:
    """Whether stdout goes to the log of a submitted job. A command with `--address` sends its stdout to the client."""
    return JOB_VARIABLE in os.environ and CLIENT.get() is None


def _are_streams_joined() -> bool:
    """Whether stdout and stderr go to one file or pipe, as after `2>&1`."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except (AttributeError, OSError):  # a stream is closed, or is kept in memory for a client
        return False


def _can_supervise() -> bool:
    """Not in a program that has imported torch or may have defined plug-ins, which a new process would lack."""
    return sys.modules.keys().isdisjoint(("torch", "lmray.plugins"))


def _find_submission() -> Submission | None:
    if JOB_VARIABLE not in os.environ or not _can_supervise():
        return None
    from lmray.on_ray.jobs.queue import get_current_submission

    return get_current_submission()


def _read_job_tree(config: str, overrides: Sequence[str]) -> Mapping[str, Any]:
    """The job file's undecoded tree. Empty if it is invalid (decoding reports that) or a pipe (readable once)."""
    from lmray.config import read_document, with_overrides
    from lmray.errors import ConfigError

    if Path(config).exists() and not Path(config).is_file():
        return {}
    # Nobody reads `data` from this tree, and an override of its short form would need the job's type.
    outer = [override for override in overrides if not override.startswith(("data.", "job.data."))]
    try:
        return with_overrides(read_document(config), outer).tree
    except ConfigError:
        return {}


def run_supervised(
    work: Callable[..., None],
    arguments: tuple[Any, ...],
    content: Mapping[str, Any],
    *,
    as_json: bool,
    is_one_job: bool = True,
) -> None:
    """Calls `work`, which runs the job file `content` and prints its result; in a supervised driver if the job is
    local. If it runs several jobs, each keeps its own record."""
    from lmray.api.runner.launch import launch
    from lmray.api.runner.select import can_run_in_driver
    from lmray.config.installation import require_full_install
    from lmray.launcher.tracker import JobTracker

    require_full_install("running a job on this machine")
    if not (_can_supervise() and can_run_in_driver(content)):
        work(*arguments)
        return
    with JobTracker() as tracker:
        tracker.log_messages()
        exit_info = launch(make_driver(work, arguments, as_json=as_json), tracker, is_one_job=is_one_job)
    _exit_like_driver(exit_info, tracker, as_json=as_json)


def make_driver(
    work: Callable[..., None], arguments: tuple[Any, ...], *, as_json: bool, is_submitted: bool = False
) -> Call:
    """A driver that calls `work`, and prints its result or its error itself."""
    from lmray.common.logs import is_routed
    from lmray.launcher.supervisor import Call

    has_handlers = is_routed() or bool(logging.getLogger().handlers)
    return Call(
        _run_in_driver, (work, arguments, as_json), forwards_logs=has_handlers, is_signaled_directly=is_submitted
    )


def _run_in_driver(work: Callable[..., None], arguments: tuple[Any, ...], as_json: bool) -> int:
    """The command's exit code."""
    from lmray.launcher.supervisor import EXIT_RETRY
    from lmray.launcher.tracker import get_reporter, report_error

    gc.disable()  # until the job's libraries are imported
    configure_process()
    try:
        with exit_on_error(["--json"] if as_json else []):
            try:
                work(*arguments)
            except typer.Exit as end:
                return end.exit_code
            except Exception as error:
                report_error(error, get_reporter())
                raise
    except SystemExit as end:
        if end.code == EXIT_RETRY or not isinstance(end.code, int):
            raise
        return end.code
    return 0


def _exit_like_driver(exit_info: ExitInfo, tracker: JobTracker, *, as_json: bool) -> NoReturn:
    """Exits with the driver's status. If the driver died, prints what it had returned, or that it was stopped."""
    if not exit_info.died and exit_info.outcome is not None:
        raise typer.Exit(exit_info.outcome.value)
    from lmray.context import Result
    from lmray.errors import RemoteError

    outcome = tracker.record.outcome or {
        "status": "stopped",
        "run": exit_info.started.folder if exit_info.started else "",
    }
    if "error" in outcome:
        raise RemoteError(f"job `{tracker.record.name}`", outcome["error"])
    print_result_and_exit(Result(**outcome), as_json=as_json)


def run_to_completion(job: Job, *, reload_job: Callable[[], Job] | None = None, restart: bool = False) -> Result:
    """Runs `job` through `lmray.run`; Ctrl-C gives a `stopped` result. The result has the warnings of the run."""
    from lmray.api.runner.run import run as run_job
    from lmray.launcher.run_warnings import add_warnings, collect_warnings

    try:
        with collect_warnings() as warnings:
            result = run_job(job, reload_job=reload_job, restart=restart, download=False)
    except KeyboardInterrupt:
        return make_stopped_result(job)
    except RuntimeError as error:
        if isinstance(error.__context__, KeyboardInterrupt):  # Ray's startup failed while handling Ctrl-C
            return make_stopped_result(job)
        raise
    return add_warnings(job, result, warnings)


def make_stopped_result(job: Job) -> Result:
    from lmray.context import Result
    from lmray.launcher.state import Returned
    from lmray.launcher.tracker import get_reporter
    from lmray.store.storage.store import run_folder

    folder = run_folder(job)
    result = Result("stopped", run=str(folder) if folder.is_dir() else "")
    get_reporter()(Returned(result.to_json()))
    return result


def print_result_and_exit(
    result: Result, *, as_json: bool, access: StoreAccess | None = None, is_followed: bool = False
) -> NoReturn:
    """Prints the summary for a person, and JSON or every metric for a script. A log may be read by both.

    Args:
        access: How the next command reaches the run's store. Without it, the summary suggests no command.
        is_followed: Whether the job's log has been streamed to stderr, which ends with the summary even with `as_json`.
    """
    from lmray.launcher.summary import summarize

    if as_json:
        emit(result.to_json(), "", as_json=True)
        if is_followed:
            print_summary(result, access, to_stderr=True)
    elif has_terminal_output():
        print_summary(result, access)
    elif _is_in_job_log() or _are_streams_joined():
        summary = summarize(result, access).format_text(MAX_SUMMARY_WIDTH)
        # A script that looks for a line, such as the artifact's, must not find it twice.
        others = [line for line in format_result(result) if not line or line not in summary]
        print("\n".join([*others, "", *summary]), flush=True)
    else:
        print("\n".join(format_result(result)), flush=True)
        print_summary(result, access, to_stderr=True)
    raise typer.Exit(EXIT_CODES[result.status])


def print_summary(result: Result, access: StoreAccess | None, *, to_stderr: bool = False) -> None:
    from lmray.launcher.summary import summarize

    text = format_for_terminal(summarize(result, access))
    typer.echo(f"\n{text}", err=to_stderr)  # it removes the colors outside a terminal


def format_for_terminal(summary: Summary) -> str:
    """`summary` in the terminal's width, with colors."""
    from lmray.launcher.summary import TONES

    width = min(shutil.get_terminal_size((MAX_SUMMARY_WIDTH, 24)).columns, MAX_SUMMARY_WIDTH)
    lines = []
    for line in summary.format_text(max(width, 40)):
        word = line.partition(" ")[0]
        if word in TONES and not os.environ.get("NO_COLOR"):
            line = typer.style(word, fg=COLORS[TONES[word]], bold=True) + line.removeprefix(word)
        lines.append(line)
    return "\n".join(lines)


def format_result(result: Result) -> list[str]:
    """Every fact and metric of `result`, without units. Scripts read these lines, so they must stay."""
    from lmray.common.units import human_seconds

    lines = [f"{result.status} in {human_seconds(result.seconds)}"]
    lines += [f"run       {result.run}"] if result.run else []
    lines += [f"artifact  {result.artifact}"] if result.artifact else []
    details = parse_details(result.details)
    lines += _format_details(details)
    if isinstance(details, PipelineDetails):
        return [*lines, _format_steps(details.steps)]
    deltas = details.deltas
    if deltas and isinstance(details, EvaluationDetails):
        from lmray.evaluate.metric_table import comparison_rows

        return [*lines, format_table(*comparison_rows(details))]
    width = max(map(len, result.metrics), default=0)
    changes = {name: _format_delta(delta) for name, delta in deltas.get("tuned", {}).items()}
    values = {name: _format_number(value) + changes.get(name, "") for name, value in result.metrics.items()}
    lines += [f"{name:<{width}}  {value}" for name, value in values.items()]
    return [*lines, *_format_base_vs_tuned(result.metrics, deltas.get("tuned", {}))]


def _format_details(details: Details) -> list[str]:
    lines = []
    if isinstance(details, TrainingDetails) and details.early_stop:
        lines.append(f"stopped   {details.early_stop}")
    if isinstance(details, TrainingDetails) and details.production:
        from lmray.launcher.summary import StoreAccess, list_production_lines

        lines += [f"{line.label:<9} {line.text or line.code}" for line in list_production_lines(details, StoreAccess())]
    if isinstance(details, BatchDetails):
        if details.answers:
            lines.append(f"output    {details.answers}")
        if details.data:
            lines.append(f"data      {details.data}")
        lines += [f"dropped   {count} {reason}" for reason, count in details.dropped.items()]
    lines += [f"server    {line}" for line in describe_usage(details.servers)]

    if isinstance(details, EvaluationDetails):
        lines += [f"regressed {text}" for text in details.worse]
    lines += [f"failed    {text}" for text in details.failed]
    if isinstance(details, SweepDetails):
        for group in details.failures:
            lines.append(f"{group['cause']:<9} {len(group['trials'])} trial(s): {group['reason']}")
        for region in details.unknown:
            lines.append(f"unknown   {region['key']} {region['relation']} {region['value']}: every such trial failed")
    return lines


def _format_base_vs_tuned(metrics: Mapping[str, float], deltas: Mapping[str, Any]) -> list[str]:
    """The table that a training run ends with, if it scored more than its loss."""
    names = [name for name in deltas if name in metrics and name.replace("eval.", "base.", 1) in metrics]
    if set(names) <= {"eval.loss", "eval.perplexity"}:
        return []
    from lmray.evaluate.metric_table import comparison_rows

    names += [f"{name}_chance" for name in names if f"{name}_chance" in metrics]
    base = {name: metrics[name.replace("eval.", "base.", 1)] for name in names}
    targets = {"base": base, "tuned": {name: metrics[name] for name in names}}
    comparison = EvaluationDetails(targets=targets, reference="base", deltas={"tuned": deltas})
    return ["", format_table(*comparison_rows(comparison))]


def _format_steps(steps: Mapping[str, Any]) -> str:
    """Table of a pipeline's steps with their evaluation metrics."""
    from lmray.common.units import human_seconds

    rows = []
    for name, step in steps.items():
        metrics = {metric: value for metric, value in step["metrics"].items() if metric.startswith("eval.")}
        figures = "  ".join(f"{metric} {_format_number(value)}" for metric, value in metrics.items())
        rows.append((name, step["state"], human_seconds(step["seconds"]) if step["seconds"] else "-", figures))
    return format_table(("step", "state", "time", ""), rows)


def _format_delta(delta: Mapping[str, float]) -> str:
    from lmray.evaluate.metric_table import format_delta

    return f"  ({format_delta(delta)} vs. base, 95% CI)"


def _format_number(value: object) -> str:
    return f"{value:.6g}" if isinstance(value, float) else str(value)
