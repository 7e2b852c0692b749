"""Exports an artifact for other tools: as a full model (`hf`, `gguf`) or as an adapter (`peft`)."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import ArtifactError, LmrayError
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.exporting.gguf_writer import TENSOR_TYPES, check_architecture, write_gguf
from lmray.models.loading.adapter_keys import match_adapter_to_base
from lmray.models.loading.merge_to_disk import PRUNING_FILE, write_merged
from lmray.models.loading.progress import track_writing
from lmray.models.loading.source import find_base
from lmray.models.rope import RopeScaling
from lmray.storage.files import move_folder

FORMATS = ("hf", "peft", "gguf")
DTYPES = ("auto", "float32", "bfloat16")
GGUF_TYPES = ("auto", *TENSOR_TYPES)


def export(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    format: str = "hf",
    *,
    dtype: str = "auto",
    gguf_type: str = "auto",
    progress: ProgressCallback = ignore_progress,
) -> None:
    """Writes `artifact` to the folder `target`, atomically.

    `hf`: model, tokenizer and chat template for `from_pretrained`; an adapter is merged into its base model in float32,
    and weights are cast once to `dtype` (`auto`: their own, or the base model's). `peft`: the adapter's files. `gguf`:
    a single file with matrices of `gguf_type`.

    Raises ArtifactError for an unknown or unsuitable format or dtype, a non-empty folder, or a base model that is
    missing or has changed since training.
    """
    check_export_options(artifact, format, dtype, gguf_type)
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise ArtifactError(str(target), "already exists and is not empty", hint="choose a new folder")
    target.absolute().parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.absolute().parent, prefix=".export-") as scratch:
        written = Path(scratch, format)
        if format == "gguf":
            _write_gguf(artifacts, artifact, written, gguf_type, progress)
        elif format == "peft" or (artifact.kind == "model" and dtype == "auto"):
            folder = _checkout_adapter(artifacts, artifact) if format == "peft" else artifacts.checkout(artifact)
            with track_writing(written, artifact.num_bytes, progress):
                shutil.copytree(folder, written)
        else:
            _write_full_model(artifacts, artifact, written, dtype, progress)
        move_folder(written, target)


def _checkout_adapter(artifacts: Artifacts, artifact: Artifact) -> Path:
    """The adapter's files, with the weight names of the published model. They need no base model unless renamed."""
    folder = artifacts.checkout(artifact)
    try:
        base = find_base(artifacts, artifact)
    except (LmrayError, KeyError):
        return folder
    return match_adapter_to_base(folder, base.folder)


def check_export_options(artifact: Artifact, format: str, dtype: str, gguf_type: str) -> None:
    """Raises ArtifactError if `artifact` cannot be exported with these options."""
    options = (("format", format, FORMATS), ("dtype", dtype, DTYPES), ("type", gguf_type, GGUF_TYPES))
    for option, value, allowed in options:
        if value not in allowed:
            raise ArtifactError(f"{option} `{value}`", "unknown", allowed=", ".join(allowed))
    if format == "gguf" and dtype != "auto":
        hint = f"use `--gguf-type`: {', '.join(GGUF_TYPES)}"
        raise ArtifactError(f"dtype `{dtype}`", "applies only to `hf`", hint=hint)
    if format != "gguf" and gguf_type != "auto":
        raise ArtifactError(f"type `{gguf_type}`", f"applies only to `gguf`, but the format is `{format}`")
    if format == "peft" and artifact.kind == "model":
        found, hint = "is a full model, not a PEFT adapter", f"lmray artifacts export {artifact.ref} ..."
        raise ArtifactError(f"artifact `{artifact.ref}`", found, allowed="--format hf", hint=hint)


def _write_full_model(
    artifacts: Artifacts, artifact: Artifact, target: Path, dtype: str, progress: ProgressCallback
) -> None:
    """Writes a full model in `dtype`; an adapter is merged into its base model."""
    folder = artifacts.checkout(artifact)
    is_full = artifact.kind == "model"
    base, adapter = (folder, None) if is_full else (find_base(artifacts, artifact).folder, folder)
    scaling = None if is_full else RopeScaling.from_record(artifact.base)
    write_merged(base, adapter, target, dtype=dtype, rope_scaling=scaling, progress=progress)


def _write_gguf(artifacts: Artifacts, artifact: Artifact, target: Path, type: str, progress: ProgressCallback) -> None:
    """Writes a folder with the GGUF file and, for a pruned model, its pruning record."""
    model = target.with_name("model")
    if artifact.kind == "adapter":
        check_architecture(find_base(artifacts, artifact).folder)
        dtype = {"auto": "auto", "bf16": "bfloat16"}.get(type, "float32")
        _write_full_model(artifacts, artifact, model, dtype, progress)
    else:
        model = artifacts.checkout(artifact)
    target.mkdir()
    write_gguf(model, target / f"{artifact.name}.gguf", type=type, name=artifact.name, progress=progress)
    if (model / PRUNING_FILE).is_file():
        shutil.copy(model / PRUNING_FILE, target)
