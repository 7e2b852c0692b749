"""The path from `lmray run` to the optimizer step stays short enough to read in a traceback."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import yaml

from lmray.config import dump
from lmray.testing.jobs import tiny_job
from tests.unit.launcher.drivers import inject_into_driver

MAX_FRAMES, MAX_LAUNCHER_FRAMES = 15, 8
IN_DRIVER = """
import json, os, sys, traceback

def record(*_):
    frames = [(frame.f_globals.get("__name__", ""), frame.f_code.co_name) for frame, _ in traceback.walk_stack(None)]
    with open(os.environ["STACK_FILE"], "w") as file:
        json.dump([".".join(frame) for frame in reversed(frames) if frame[0].startswith("lmray.")], file)

def install_hook():
    from torch.optim.optimizer import register_optimizer_step_pre_hook
    register_optimizer_step_pre_hook(record)

install_hook()
"""
COMMAND = (
    inject_into_driver(IN_DRIVER)
    + """
import sys
from lmray.cli import main
main()
"""
)


def test_optimizer_step_is_within_15_frames_of_the_command(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", resources__cpus_per_worker=1, train__max_steps=1)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump(job)), encoding="utf-8")
    command = [sys.executable, "-c", COMMAND, "run", str(tmp_path / "job.yaml")]
    variables = os.environ | {"STACK_FILE": str(tmp_path / "stack.json")}
    process = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    stack = json.loads((tmp_path / "stack.json").read_text(encoding="utf-8"))
    in_program = next(index for index, frame in enumerate(stack) if frame.startswith("lmray.train.program."))
    assert stack[0] == "lmray.launcher.supervised.main" and in_program <= MAX_LAUNCHER_FRAMES, stack
    assert len(stack) <= MAX_FRAMES, stack
