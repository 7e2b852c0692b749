"""On the PYTHONPATH of a cluster whose nodes only declare their H100s: what is placed on one computes on the CPU.

Each training worker notes in the folder `$TEST_WORKERS` what Ray gave it. It then waits while that folder has the file
`hold`, as if its model were large.
"""

import json
import os
import sys
import threading
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from pathlib import Path


def patch_probe(module):
    inspect = module.inspect_machine

    def inspect_h100(speed_in, on_gpu):
        return replace(inspect(speed_in and "float32", False), gpu_memory_bytes=80 * 2**30, torch_gpus=True)

    module.inspect_machine = inspect_h100


def patch_training(module):
    train = module.train

    def note_and_train(job, context, **options):
        ray = sys.modules["ray"]
        folder = Path(os.environ["TEST_WORKERS"])
        note = {"run": job.name, "node": ray.get_runtime_context().get_node_id(), "gpus": ray.get_gpu_ids()}
        note["cpus"] = ray.get_runtime_context().get_assigned_resources()["CPU"]
        staged = folder / f"{job.name}-{os.getpid()}.new"
        staged.write_text(json.dumps(note))
        staged.replace(staged.with_suffix(".json"))
        while (folder / "hold").exists():
            threading.Event().wait(0.1)
        return train(job, context, **options)

    module.train = note_and_train


PATCHES = {
    "lmray.on_ray.capacity.node_probe": patch_probe,
    "lmray.scheduling.resources.cuda": lambda module: setattr(module, "select_device", lambda num_gpus: "cpu"),
    "lmray.train.program": patch_training,
    "torch": lambda module: setattr(module, "set_num_threads", lambda count: None),  # the cores are declared too
}


def execute_and_patch(loader, module, execute=SourceFileLoader.exec_module):
    execute(loader, module)
    if module.__name__ in PATCHES:
        PATCHES[module.__name__](module)


SourceFileLoader.exec_module = execute_and_patch
