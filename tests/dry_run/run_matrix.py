"""Runs cases of the matrix on fake GPUs, and prints a line of JSON for each: its counts, or its error.

    PYTHONPATH=.venv/dry-run python -m tests.dry_run.run_matrix [T4-sft-lora-single-packing ...]

Any words of `matrix.py` make a case. Without one, it runs those that it reads from standard input, a line each.
Importing takes longer than a case, so it happens once, and each case runs in a fork.
"""

import argparse
import gc
import json
import os
import pickle
import sys
import tempfile
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.dry_run.matrix import Case
from tests.dry_run.shim import load_shim, set_environment


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        set_environment(root)
        load_shim()
        from tests.dry_run import fake_gpu, meter  # noqa: PLC0415

        fake_gpu.install(counter := meter.Meter())
        from tests.dry_run.matrix_case import prepare_cases, run_case  # noqa: PLC0415

        prepare_cases(Path(root))
        gc.freeze()  # a run collects garbage several times, and would traverse all that is imported
        for name in args.cases or sys.stdin:
            case = Case.parse(name)
            with tempfile.TemporaryDirectory(dir=root) as folder:
                report = _run_in_fork(partial(run_case, case, counter, Path(folder)), counter.shapes.entries)
            print(json.dumps({"case": case.name, **report}), flush=True)


def _run_in_fork(run: Callable[[], dict], shapes: dict) -> dict:
    """The report of `run`. What it adds to `shapes` is added here too, for the next case."""
    num_known = len(shapes)
    with tempfile.TemporaryFile() as file:
        child = os.fork()
        if child == 0:
            try:
                os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # standard output is for the reports
                report = _report_error(run)
                pickle.dump((report, list(shapes.items())[num_known:]), file)
                file.flush()
                os._exit(0)
            finally:
                os._exit(1)

        _, status, usage = os.wait4(child, 0)
        if status:
            return {"error": f"its process ended with status {status}"}
        file.seek(0)
        report, new_shapes = pickle.load(file)

    shapes.update(new_shapes)
    return report | {"seconds": round(usage.ru_utime + usage.ru_stime, 1)}


def _report_error(run: Callable[[], dict]) -> dict:
    try:
        return run()
    except Exception:
        return {"error": traceback.format_exc()}


main()
