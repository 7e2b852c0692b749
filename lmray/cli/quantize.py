"""`lmray artifacts export --quantize`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any, get_args

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.audit.log import record
from lmray.cli.output import print_stderr
from lmray.errors import ConfigError
from lmray.job import TrainJob, load
from lmray.job.base import GgufType
from lmray.metrics.display import display_progress
from lmray.models.exporting.compressed_tensors import SCHEMES
from lmray.models.exporting.export import QUANTIZED_TYPES
from lmray.models.exporting.fidelity import Fidelity
from lmray.train.quantization import export_quantized, find_comparison_sequences


def check_quantize_options(
    scheme: str | None, job: Path | None, push: str | None, others: Mapping[str, str | None]
) -> bool:
    """Whether `scheme` is one of compressed-tensors, and not a GGUF type. Raises ConfigError if it is neither, or
    conflicts with another option."""
    is_compressed = scheme in SCHEMES
    if job is not None and not is_compressed:
        raise ConfigError("--job", f"applies only with `--quantize` {', '.join(SCHEMES)}", hint="leave it out")
    if not is_compressed and scheme not in get_args(GgufType):
        raise ConfigError("--quantize", f"`{scheme}` is unknown", allowed=", ".join([*SCHEMES, *get_args(GgufType)]))
    for option, value in others.items():
        if value not in (None, "auto", "hf" if is_compressed else "gguf"):
            raise ConfigError(option, f"is `{value}`, but `--quantize {scheme}` decides it", hint="leave it out")
    if push is not None and is_compressed:
        hint = f"run the job again with `output.quantize={scheme}`, and push that artifact"
        raise ConfigError("--push", "uploads only what is in the registry", hint=hint)
    return is_compressed


def find_gguf_sequences(artifacts: Artifacts, artifact: Artifact, gguf_type: str, *, compare: bool) -> list[list[int]]:
    """The token ids on which a GGUF file of `gguf_type` is compared with `artifact`; none if it is not compared."""
    if not compare or gguf_type not in QUANTIZED_TYPES:
        return []
    return find_comparison_sequences(artifacts, artifact)


def export_compressed(
    artifacts: Artifacts, artifact: Artifact, target: Path, scheme: str, *, job_file: Path | None, compare: bool
) -> dict[str, Any]:
    """Writes the folder, and returns what the command prints as JSON."""
    job = job_file and load(job_file)
    if job is not None and not isinstance(job, TrainJob):
        raise ConfigError("--job", f"{job_file} is of kind `{job.kind}`", allowed="a job of kind `train`")
    print_stderr(f"writing {artifact.ref} as {scheme} to {target}")
    with display_progress() as progress:
        facts = export_quantized(artifacts, artifact, target, scheme, job=job, compare=compare, progress=progress)
    record(artifacts.store, "artifact.export", artifact.ref, folder=str(target.absolute()), format=scheme)
    if "kl" in facts:
        fidelity = Fidelity(**{field.name: facts[field.name] for field in fields(Fidelity)})
        print_stderr(f"{scheme} against the original: {fidelity}")
    if "loss" in facts:
        print_stderr(f"validation loss {facts['loss']:.4f} in {scheme}, {facts['unquantized_loss']:.4f} unquantized")
    return {"artifact": artifact.ref, "folder": str(target), "format": "hf", "quantization": facts}
