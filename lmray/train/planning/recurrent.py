"""What a plan says about the kernels of a hybrid model's recurrent layers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from lmray.job import TrainJob
from lmray.models.architectures import get_architecture
from lmray.models.kernels.recurrent import SCAN_PACKAGES
from lmray.scheduling.resources.hardware import Machine

INSTALL = {
    "fla": ("flash-linear-attention", "pip install 'lmray[gpu]'"),
    "mamba_ssm": ("mamba-ssm", "pip install mamba-ssm --no-build-isolation"),
}
"""For each import name, the package's name and the command that installs it."""
FALLBACK = "the recurrent layers run in plain PyTorch, which is much slower and needs more memory than planned"


def find_recurrent_warnings(
    job: TrainJob, model_type: str, machines: Sequence[Machine], *, teacher_type: str | None = None
) -> Iterator[str]:
    """Warnings if the recurrent layers of a model of `model_type`, or of its teacher, would run on GPUs without their
    kernels."""
    recurrences = [get_architecture(name).recurrence for name in (model_type, teacher_type) if name is not None]
    packages = {SCAN_PACKAGES[recurrence] for recurrence in recurrences if recurrence is not None}
    if not packages or not job.resources.num_gpus:
        return
    if job.model.kernels == "plain":
        yield f"with `model.kernels: plain`, {FALLBACK}: set `model.kernels: auto`"
        return

    for package in sorted(packages):
        lacking = [machine.name for machine in machines if package not in machine.libraries]
        if lacking:
            name, command = INSTALL[package]
            yield f"`{name}` is not installed on {lacking[0]}, so {FALLBACK}: run `{command}` there"
