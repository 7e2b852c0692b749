"""`lmray run`: runs a job and prints its result."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from lmray.cli.output import AsJson, Overrides, clean_stdout, emit, format_table

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from lmray.context import Result
    from lmray.launcher.supervisor import ExitInfo

ConfigArgument = Annotated[str, typer.Argument(metavar="CONFIG", help="A job file.")]
RestartOption = Annotated[
    bool, typer.Option("--restart", "--anew", help="Start from scratch and archive the earlier run.")
]
JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Set by Ray in the entrypoint of a submission."""
EXIT_CODES = {"succeeded": 0, "already-done": 0, "failed": 1, "stopped": 130}


def run(
    config: ConfigArgument, overrides: Overrides = None, restart: RestartOption = False, as_json: AsJson = False
) -> None:
    """Run a job to completion: on the cluster at RAY_ADDRESS, else on this machine.

    An endpoint reloads its job file on SIGUSR1, without dropping a request; see also `lmray endpoints`."""
    overrides = overrides or []

    def read_job() -> Any:
        from lmray.job import load

        return load(config, *overrides)

    with _supervise_job(config, overrides, as_json=as_json) as attempt:
        with clean_stdout(as_json):
            result = run_to_completion(read_job(), again=read_job, restart=restart and not attempt)
        print_result_and_exit(result, as_json=as_json)


def _supervise_job(config: str, overrides: Sequence[str], *, as_json: bool) -> AbstractContextManager[int]:
    """Supervises a submitted job as a queued driver, any other as a local job. The block gets the attempt number."""
    if JOB_VARIABLE in os.environ:
        from lmray.on_ray.jobs.supervisor import get_current_submission, make_driver_error, supervise_driver

        if (current := get_current_submission()) is not None:
            on_exit = partial(exit_like_child, error=partial(make_driver_error, current), as_json=as_json)
            return supervise_driver(current, config, overrides, on_exit=on_exit)
    return _supervise_local(_read_job_tree(config, overrides), as_json=as_json)


def _read_job_tree(config: str, overrides: Sequence[str]) -> Mapping[str, Any]:
    """The job file's undecoded tree. Empty if it is invalid (decoding reports that) or a pipe (readable once)."""
    from lmray.config import read_document, with_overrides
    from lmray.errors import ConfigError

    if Path(config).exists() and not Path(config).is_file():
        return {}
    try:
        return with_overrides(read_document(config), overrides).tree
    except ConfigError:
        return {}


@contextmanager
def _supervise_local(content: Mapping[str, Any], *, as_json: bool) -> Iterator[int]:
    from lmray.launcher.fork import can_fork, fork_supervised
    from lmray.runner.select import can_run_in_fork

    if can_fork() and can_run_in_fork(content):
        on_exit = partial(exit_like_child, error=lambda exit_info: exit_info.make_error(), as_json=as_json)
        with fork_supervised(on_exit) as child:
            yield child.attempt
    else:
        yield 0


def run_supervised(work: Callable[[int], None], content: Mapping[str, Any], *, as_json: bool) -> None:
    """Calls `work(attempt)`, which runs the job file `content` and exits; in a supervised fork if the job is local."""
    with _supervise_local(content, as_json=as_json) as attempt:
        work(attempt)


def exit_like_child(exit_info: ExitInfo, error: Callable[[ExitInfo], Exception], *, as_json: bool) -> NoReturn:
    """Exits with the child's exit code, or raises `error` if the child died."""
    from lmray.context import Result

    if not exit_info.died:
        raise typer.Exit(abs(exit_info.code))
    if not exit_info.num_signals:
        raise error(exit_info)
    print_result_and_exit(Result("stopped", run=exit_info.started.folder if exit_info.started else ""), as_json=as_json)


def run_to_completion(job: Any, *, again: Callable[[], Any] | None = None, restart: bool = False) -> Result:
    """Runs `job` through `lmray.run`; Ctrl-C gives a `stopped` result."""
    from lmray.runner.run import run as launch

    options: dict[str, Any] = {"restart": True} if restart else {}
    try:
        return launch(job, again=again, **options)
    except KeyboardInterrupt:
        return make_stopped_result(job)
    except RuntimeError as error:
        if isinstance(error.__context__, KeyboardInterrupt):  # Ray's startup failed while handling Ctrl-C
            return make_stopped_result(job)
        raise


def make_stopped_result(job: Any) -> Result:
    from lmray.context import Result
    from lmray.storage.store import run_folder

    folder = run_folder(job)
    return Result("stopped", run=str(folder) if folder.is_dir() else "")


def print_result_and_exit(result: Result, *, as_json: bool) -> NoReturn:
    emit(result.to_json(), "\n".join(_format_result(result)), as_json=as_json)
    raise typer.Exit(EXIT_CODES[result.status])


def _format_result(result: Result) -> list[str]:
    from lmray.units import human_seconds

    lines = [f"{result.status} in {human_seconds(result.seconds)}"]
    lines += [f"run       {result.run}"] if result.run else []
    lines += [f"artifact  {result.artifact}"] if result.artifact else []
    lines += [f"output    {result.details['answers']}"] if "answers" in result.details else []
    lines += [f"data      {result.details['data']}"] if "data" in result.details else []
    lines += [f"dropped   {count} {reason}" for reason, count in result.details.get("dropped", {}).items()]
    lines += [f"regressed {text}" for text in result.details.get("worse", ())]
    lines += [f"failed    {text}" for text in result.details.get("failed", ())]
    if "steps" in result.details:
        return [*lines, _format_steps(result.details["steps"])]
    deltas = result.details.get("deltas", {})
    if deltas and "targets" in result.details:
        from lmray.evaluate.comparison import comparison_rows

        return [*lines, format_table(*comparison_rows(result.details))]
    width = max(map(len, result.metrics), default=0)
    changes = {name: _format_delta(delta) for name, delta in deltas.get("tuned", {}).items()}
    values = {name: _format_number(value) + changes.get(name, "") for name, value in result.metrics.items()}
    lines += [f"{name:<{width}}  {value}" for name, value in values.items()]
    return [*lines, *_format_base_vs_tuned(result.metrics, deltas.get("tuned", {}))]


def _format_base_vs_tuned(metrics: Mapping[str, float], deltas: Mapping[str, Any]) -> list[str]:
    """The table that a training run ends with, if it scored more than its loss."""
    names = [name for name in deltas if name in metrics and name.replace("eval.", "base.", 1) in metrics]
    if set(names) <= {"eval.loss", "eval.perplexity"}:
        return []
    from lmray.evaluate.comparison import comparison_rows

    base = {name: metrics[name.replace("eval.", "base.", 1)] for name in names}
    targets = {"base": base, "tuned": {name: metrics[name] for name in names}}
    return ["", format_table(*comparison_rows({"targets": targets, "reference": "base", "deltas": {"tuned": deltas}}))]


def _format_steps(steps: Mapping[str, Any]) -> str:
    """Table of a pipeline's steps with their evaluation metrics."""
    from lmray.units import human_seconds

    rows = []
    for name, step in steps.items():
        metrics = {metric: value for metric, value in step["metrics"].items() if metric.startswith("eval.")}
        figures = "  ".join(f"{metric} {_format_number(value)}" for metric, value in metrics.items())
        rows.append((name, step["state"], human_seconds(step["seconds"]) if step["seconds"] else "-", figures))
    return format_table(("step", "state", "time", ""), rows)


def _format_delta(delta: Mapping[str, float]) -> str:
    from lmray.evaluate.page import format_delta

    return f"  ({format_delta(delta)} vs. base, 95% CI)"


def _format_number(value: Any) -> str:
    return f"{value:.6g}" if isinstance(value, float) else str(value)
