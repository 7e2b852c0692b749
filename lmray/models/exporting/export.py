"""Exports an artifact for other tools: as a full model (`hf`, `gguf`) or as an adapter (`peft`, `gguf-lora`)."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import asdict
from pathlib import Path

from lmray.artifacts.artifact import Artifact, Artifacts, name_unquantized
from lmray.errors import ArtifactError, LmrayError
from lmray.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.models.exporting.compressed_tensors import copy_metadata
from lmray.models.exporting.fidelity import Fidelity, Sequences, check_fidelity
from lmray.models.exporting.gguf_adapter import ADAPTER_TYPES, write_gguf_adapter
from lmray.models.exporting.gguf_writer import K_QUANT_TYPES, TENSOR_TYPES, check_architecture, write_gguf
from lmray.models.exporting.llama_cpp import QUANTIZE, find_program
from lmray.models.exporting.modelfile import MODELFILE, render_modelfile
from lmray.models.loading.adapter_keys import match_adapter_to_base
from lmray.models.loading.load import load_empty_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.progress import track_writing
from lmray.models.loading.source import find_base, find_merge_base
from lmray.models.pooling.spec import find_pooling_task, save_prompts
from lmray.models.rope import RopeScaling
from lmray.storage.files import move_folder, write_json

FORMATS = ("hf", "peft", "gguf", "gguf-lora")
ADAPTER_FORMATS = ("peft", "gguf-lora")
DTYPES = ("auto", "float32", "bfloat16")
GGUF_TYPES = ("auto", *TENSOR_TYPES, *K_QUANT_TYPES)
QUANTIZED_TYPES = ("q8_0", *K_QUANT_TYPES)
FIDELITY_FILE = "quantization.json"
REFUSED_HINT = "choose another scheme; `--no-compare` writes this one as it is"


def export(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    format: str = "hf",
    *,
    dtype: str = "auto",
    gguf_type: str = "auto",
    compare: bool = True,
    sequences: Sequences = (),
    progress: ProgressCallback = ignore_progress,
) -> Fidelity | None:
    """Writes `artifact` to the folder `target`, atomically.

    `hf`: model, tokenizer and chat template for `from_pretrained`; an adapter is merged into its base model in float32,
    and weights are cast once to `dtype` (`auto`: their own, or the base model's). `peft`: the adapter's files. `gguf`:
    a single file with matrices of `gguf_type`, a Modelfile for Ollama, and the model's files that are no weights.
    `gguf-lora`: the adapter as a GGUF file. With `compare`, a quantized file is compared with the original on the token
    ids `sequences`, or else on general texts; the result is returned and written beside it.

    Raises ArtifactError for an unknown or unsuitable format or dtype, a non-empty folder, a base model that is missing
    or has changed since training, or a quantized file that is far from the original; CapacityError if `gguf_type` needs
    `llama-quantize` and there is none.
    """
    check_export_options(artifact, format, dtype, gguf_type)
    is_converted = artifact.kind == "model" and artifact.gguf_file is None and (format, dtype) != ("hf", "auto")
    if is_converted and find_pooling_task(artifacts.checkout(artifact)):
        hint = "export it as it is, without `--format` and `--dtype`"
        raise ArtifactError(f"artifact `{artifact.ref}`", "generates no text, and is not converted", hint=hint)
    check_new_folder(target)
    with tempfile.TemporaryDirectory(dir=target.absolute().parent, prefix=".export-") as scratch:
        written = Path(scratch, format)
        fidelity = None
        if artifact.gguf_file is not None:
            shutil.copytree(artifacts.checkout(artifact), written)
            (written / MODELFILE).write_text(render_modelfile(written, artifact.gguf_file), encoding="utf-8")
        elif format == "gguf":
            fidelity = _write_gguf(
                artifacts, artifact, written, type=gguf_type, compare=compare, sequences=sequences, progress=progress
            )
        elif format == "gguf-lora":
            _write_gguf_adapter(artifacts, artifact, written, gguf_type)
        elif format == "peft" or (artifact.kind == "model" and dtype == "auto"):
            folder = _checkout_adapter(artifacts, artifact) if format == "peft" else artifacts.checkout(artifact)
            with track_writing(written, artifact.num_bytes, progress):
                shutil.copytree(folder, written)
            save_prompts(written, {})  # an imported embedder, or one of an earlier release, may lack `document`
        else:
            _write_full_model(artifacts, artifact, written, dtype, progress)
        move_folder(written, target)
    return fidelity


def check_new_folder(target: Path) -> None:
    """Raises ArtifactError unless `target` is missing or empty. Creates its parent."""
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise ArtifactError(str(target), "already exists and is not empty", hint="choose a new folder")
    target.absolute().parent.mkdir(parents=True, exist_ok=True)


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
    if artifact.gguf_file is not None and (format, gguf_type) != ("gguf", "auto"):
        hint = f"other formats come from `{name_unquantized(artifact.name)}`"
        raise ArtifactError(f"artifact `{artifact.ref}`", "is a GGUF file", allowed="--format gguf", hint=hint)
    if format.startswith("gguf") and dtype != "auto":
        hint = f"use `--gguf-type`: {', '.join(GGUF_TYPES)}"
        raise ArtifactError(f"dtype `{dtype}`", "applies only to `hf`", hint=hint)
    if not format.startswith("gguf") and gguf_type != "auto":
        raise ArtifactError(f"type `{gguf_type}`", f"applies only to `gguf`, but the format is `{format}`")
    if format == "gguf-lora" and gguf_type not in ("auto", *ADAPTER_TYPES):
        hint = "quantize the merged model: `--format gguf`"
        raise ArtifactError(f"type `{gguf_type}`", "is not for adapters", allowed=", ".join(ADAPTER_TYPES), hint=hint)
    if gguf_type in K_QUANT_TYPES:
        find_program(QUANTIZE, where=f"type `{gguf_type}`")
    if format in ADAPTER_FORMATS and artifact.kind == "model":
        found = "is a full model, not a PEFT adapter"
        hint = f"lmray artifacts export {artifact.ref} ..."
        raise ArtifactError(f"artifact `{artifact.ref}`", found, allowed="--format hf or gguf", hint=hint)


def _write_full_model(
    artifacts: Artifacts, artifact: Artifact, target: Path, dtype: str, progress: ProgressCallback, gguf_type: str = ""
) -> None:
    """Writes a full model in `dtype`, perhaps for a file of `gguf_type`; an adapter is merged into its base model."""
    folder = artifacts.checkout(artifact)
    is_full = artifact.kind == "model"
    base, adapter = (folder, None) if is_full else (find_merge_base(artifacts, artifact).folder, folder)
    scaling = None if is_full else RopeScaling.from_record(artifact.base)
    final_dtype = "float16" if gguf_type == "f16" else None
    rounding = write_merged(
        base, adapter, target, dtype=dtype, final_dtype=final_dtype, rope_scaling=scaling, progress=progress
    )
    rounding.warn_if_lossy(
        f"artifact `{artifact.ref}`", hint=_suggest_lossless_export(artifact.ref, gguf=bool(gguf_type))
    )


def _suggest_lossless_export(ref: str, *, gguf: bool = False) -> str:
    """The hint for an adapter whose update is rounded away. It is a whole command, since jobs export too."""
    command = f"lmray artifacts export {ref} merged-float32"
    if gguf:
        return f"`{command} --format gguf --gguf-type f32` keeps all of it, and so does `--format gguf-lora`"
    return f"`{command} --dtype float32` keeps all of it, if it is loaded in float32; or use the adapter unmerged"


def _write_gguf_adapter(artifacts: Artifacts, artifact: Artifact, target: Path, type: str) -> None:
    base = find_base(artifacts, artifact).folder
    check_architecture(base)
    if RopeScaling.from_record(artifact.base) is not None:
        found = "was trained with RoPE scaling, which a GGUF adapter cannot hold"
        hint = "merge it: `--format gguf`"
        raise ArtifactError(f"artifact `{artifact.ref}`", found, hint=hint)
    target.mkdir()
    write_gguf_adapter(
        artifacts.checkout(artifact),
        load_empty_model(base),
        target / f"{artifact.name}.gguf",
        name=artifact.name,
        type="f32" if type == "auto" else type,
    )


def _write_gguf(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    *,
    type: str,
    compare: bool,
    sequences: Sequences,
    progress: ProgressCallback,
) -> Fidelity | None:
    """Writes a folder with the GGUF file, its Modelfile, its fidelity if measured, and the model's other files."""
    model = target.with_name("model")
    if artifact.kind == "adapter":
        check_architecture(find_base(artifacts, artifact).folder)
        dtype = {"auto": "auto", "bf16": "bfloat16"}.get(type, "float32")
        _write_full_model(artifacts, artifact, model, dtype, progress, type)
    else:
        model = artifacts.checkout(artifact)
    target.mkdir()
    file = target / f"{artifact.name}.gguf"
    write_gguf(model, file, type=type, name=artifact.name, progress=progress)
    (target / MODELFILE).write_text(render_modelfile(model, file.name), encoding="utf-8")
    copy_metadata(model, target)
    if not compare or type not in QUANTIZED_TYPES:
        return None
    fidelity = check_fidelity(
        model, file, type, sequences, where=f"artifact `{artifact.ref}`", hint=REFUSED_HINT, progress=progress
    )
    write_json(target / FIDELITY_FILE, {"type": type, **asdict(fidelity)})
    return fidelity
