"""On the PYTHONPATH of a cluster whose GPUs are fake: what asks for one computes on the CPU.

A driver also stops in the preparation and in the planning of a run until the test creates a file of that name in the
folder `$TEST_GATES`, as it would for a large model. A step takes three seconds while the file `$TEST_BRAKE` exists, and
idle replicas go after `$TEST_DOWNSCALE_DELAY_S`.
"""

import os
import threading
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from pathlib import Path


def gate(function, name):
    def gated(*arguments, **named):
        if folder := os.environ.get("TEST_GATES"):
            Path(folder, f"{name}-began").touch()
            while not Path(folder, name).exists():
                threading.Event().wait(0.05)
        return function(*arguments, **named)

    return gated


def patch_driver(module):
    preamble = module.TrainPreamble
    preamble.__init__ = gate(preamble.__init__, "prepare")
    preamble.make_plan = gate(preamble.make_plan, "plan")


def brake_steps(module):
    report = module.LocalContext.report

    def report_slowly(*arguments, **named):
        report(*arguments, **named)
        if os.path.exists(os.environ.get("TEST_BRAKE", "")):
            threading.Event().wait(3)

    module.LocalContext.report = report_slowly


def shorten_downscale_delay(module):
    if delay_s := os.environ.get("TEST_DOWNSCALE_DELAY_S"):
        module.PRESETS["balanced"] = replace(module.PRESETS["balanced"], downscale_delay_s=float(delay_s))


PATCHES = {
    "lmray.context": brake_steps,
    "lmray.scheduling.autoscaling": shorten_downscale_delay,
    "lmray.on_ray.train.driver": patch_driver,
    "lmray.resources.cuda": lambda module: setattr(module, "select_device", lambda num_gpus: "cpu"),
    "lmray.on_ray.resources": lambda module: setattr(module, "_check_gpus", lambda *_, **__: None),
}


def execute_and_patch(loader, module, execute=SourceFileLoader.exec_module):
    execute(loader, module)
    if module.__name__ in PATCHES:
        PATCHES[module.__name__](module)


# In the loader, since lmray's finder for deprecated names would precede a finder of ours, and uses a subclass of it.
SourceFileLoader.exec_module = execute_and_patch
