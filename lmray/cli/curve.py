"""`lmray curve`: whether more training data would help."""

from __future__ import annotations

from typing import Annotated

import typer

from lmray.cli.output import (
    AsJson,
    Overrides,
    Yes,
    can_ask,
    clean_stdout,
    emit,
    format_table,
    print_stderr,
)
from lmray.cli.owners import confirm_archiving
from lmray.cli.run import ConfigArgument, RestartOption, print_result_and_exit, run_to_completion
from lmray.result_details import SweepDetails
from lmray.store.run_folder import RunFolder

MetricOption = Annotated[
    str | None,
    typer.Option(help="Metric to plot, like rougeL. Default: the first task's, else the method's."),
]
Seeds = Annotated[int, typer.Option(min=1, max=100, help="Runs per size, each with its own seed and subsets.")]
Concurrency = Annotated[int, typer.Option(min=1, help="Runs that train at the same time.")]


def curve(
    config: ConfigArgument,
    overrides: Overrides = None,
    metric: MetricOption = None,
    seeds: Seeds = 1,
    max_concurrent_trials: Concurrency = 2,
    restart: RestartOption = False,
    as_json: AsJson = False,
    yes: Yes = False,
) -> None:
    """Train on 1/8, 1/4, 1/2 and all of the data, and say what doubling it is likely to bring.

    Runs as the sweep NAME-curve, which the same command resumes. It registers nothing."""
    with clean_stdout(as_json):
        from lmray.job import load

        job = load(config, *(overrides or ()))
        from lmray.sweep.curve.jobs import make_curve_sweep
        from lmray.sweep.curve.report import tabulate_curve

        sweep = make_curve_sweep(
            job, metric=metric, num_seeds=seeds, max_concurrent_trials=max_concurrent_trials, restart=restart
        )
        if skipped := [task.name for task in job.evaluate.tasks if task not in sweep.job.evaluate.tasks]:
            print_stderr(f"note: tasks without scores of single examples are not run: {', '.join(skipped)}")
        if restart and can_ask() and not yes:
            confirm_archiving([sweep.name], sweep.storage, restart=True)
        result = run_to_completion(sweep, restart=restart)
    if (found := SweepDetails.from_json(result.details).curve) is None:
        if as_json:  # else the summary says so
            print_stderr("the same command resumes")
        print_result_and_exit(result, as_json=as_json)
    lines = [format_table(*tabulate_curve(found)), "", found["summary"], "", *found["notes"], ""]
    emit(result.to_json(), "\n".join([*lines, f"report    {result.run}/{RunFolder.REPORT}"]), as_json=as_json)
