"""On the PYTHONPATH of a cluster whose GPUs are fake: what asks for one computes on the CPU.

A driver also stops in the preparation and in the planning of a run until the test creates a file of that name in the
folder `$TEST_GATES`, as it would for a large model. The scoring of a run's ending goes on for as long as the run's
folder has a file `hold`. A step takes three seconds while the file `$TEST_BRAKE` exists.
With `$TEST_HURRY`, idle replicas go after ten seconds, and a job's minimum running time ends with its first step.
"""

import os
import signal
import sys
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


def hold_scoring(module):
    evaluate = module._evaluate_targets

    def evaluate_when_let(trainer, trained):
        ctx = trainer.ctx
        rounds = 0
        while (ctx.folder / "hold").exists():
            rounds += 1
            ctx.report_progress("held", rounds, 10**6)
            module.check_stop(ctx)
            threading.Event().wait(0.1)
        return evaluate(trainer, trained)

    module._evaluate_targets = evaluate_when_let


def brake(cls, name, when=lambda self: True):
    method = getattr(cls, name)

    def call_slowly(self, *arguments, **named):
        result = method(self, *arguments, **named)
        if os.path.exists(os.environ.get("TEST_BRAKE", "")) and when(self):
            threading.Event().wait(3)
        return result

    setattr(cls, name, call_slowly)


def brake_steps(module):
    brake(module.LocalContext, "report")
    brake(module.LocalContext, "report_progress", when=lambda context: context.folder.name == "evaluation")


def shorten_downscale_delay(module):
    if "TEST_HURRY" in os.environ:
        module.PRESETS["balanced"] = replace(module.PRESETS["balanced"], downscale_delay_s=10.0)


def shorten_min_run(module):
    if "TEST_HURRY" in os.environ:
        module.MIN_RUN_PER_START = 0.0


PATCHES = {
    "lmray.context": brake_steps,
    "lmray.generate.worker": lambda module: brake(module.GenerateWorker, "generate_shard"),
    "lmray.scheduling.preemption": shorten_min_run,
    "lmray.scheduling.autoscaling": shorten_downscale_delay,
    "lmray.on_ray.train.driver": patch_driver,
    "lmray.train.ending.final_evaluation": hold_scoring,
    "lmray.scheduling.resources.cuda": lambda module: setattr(module, "select_device", lambda num_gpus: "cpu"),
    "lmray.on_ray.capacity.resources": lambda module: setattr(module, "_check_gpus", lambda *_, **__: None),
}


def execute_and_patch(loader, module, execute=SourceFileLoader.exec_module):
    execute(loader, module)
    if module.__name__ in PATCHES:
        PATCHES[module.__name__](module)


# In the loader, since lmray's finder for deprecated names would precede a finder of ours, and uses a subclass of it.
SourceFileLoader.exec_module = execute_and_patch

# This file hides the fork server's client. A supervisor is not forked: it must stay in the session that Ray starts.
if "TEST_HURRY" in os.environ and sys.argv[0] != "-m":
    if sys.argv[0] == "-c":  # a driver unblocks SIGTERM itself, but the client that passes it on to the fork does not
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    exec((Path(__file__).parents[2] / "support" / "fork_site" / "sitecustomize.py").read_bytes(), {})
