"""Quantizes a trained model, calibrated on its job's training rows: at the end of a run, or from the registry."""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from lmray.artifacts.artifact import GGUF_FILE, Artifact, Artifacts, name_unquantized
from lmray.context import RunContext
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.loss import held_out_loss
from lmray.job import TrainJob
from lmray.job.base import Output
from lmray.job.stored import load_stored_job
from lmray.metrics.progress_state import ProgressCallback
from lmray.models.exporting.compressed_tensors import (
    CALIBRATED_SCHEMES,
    SCHEMES,
    copy_metadata,
    find_quantizer,
    write_compressed,
)
from lmray.models.exporting.export import FIDELITY_FILE, check_new_folder, export
from lmray.models.exporting.fidelity import load_dequantized
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.load import get_pad_token_id, load_config, load_model
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.quantization import check_compressed_tensors, is_compressed
from lmray.models.loading.source import find_model
from lmray.runs.listing import list_run_names
from lmray.storage.files import (
    MANIFEST,
    link_or_copy,
    make_temporary_path,
    move_folder,
    write_json,
    write_manifest,
)
from lmray.train.callbacks.pruning import select_calibration_rows
from lmray.train.planning.prepare import PreparedTraining, prepare_training
from lmray.train.record import JOB, PLAN


def list_calibration_sequences(job: TrainJob, prepared: PreparedTraining) -> list[list[int]]:
    rows = prepared.sequences
    indices = select_calibration_rows(rows, job, (job.output or Output(artifact="default")).calibration_rows)
    return [example.input_ids.tolist() for index in indices for example in rows[index]]


@dataclass
class QuantizedResult:
    """The result of a run with `output.quantize`, made from the adapter or model that is saved in its folder."""

    job: TrainJob
    prepared: PreparedTraining
    ctx: RunContext
    dtype: str
    progress: ProgressCallback

    @property
    def folder(self) -> Path:
        return self.ctx.folder / self.job.result_folder

    @cached_property
    def _unquantized(self) -> Path:
        job = self.job
        saved = self.ctx.folder / self.job.kept
        if job.kept == "model":
            return saved
        base = self.prepared.model
        trust_remote_code = job.model.trust_remote_code
        if job.output is not None and job.output.merge_base is not None:
            merge_base = find_model(job.output.merge_base, storage=job.storage, trust_remote_code=trust_remote_code)
            base = merge_base.with_chat(base.chat, trust_remote_code=trust_remote_code)
        merged = self.ctx.scratch / "merged"
        write_merged(
            base.folder,
            saved,
            merged,
            rope_scaling=job.model.rope_scaling,
            progress=self.progress,
            trust_remote_code=trust_remote_code,
        )
        return merged

    def write(self, step: int) -> None:
        """Writes the weights of `step` atomically, unless an earlier attempt has."""
        scheme = str(self.job.quantize)
        facts = {"step": step, "quantize": self.job.quantization_settings}
        if (path := self.folder / MANIFEST).is_file() and facts.items() <= json.loads(path.read_bytes()).items():
            return
        source = self._unquantized
        staging = make_temporary_path(self.folder)
        try:
            if scheme in SCHEMES:
                sequences = list_calibration_sequences(self.job, self.prepared)
                write_compressed(source, staging, scheme, sequences, device=self.ctx.device, progress=self.progress)
            elif scheme == "merged":
                shutil.copytree(source, staging, copy_function=link_or_copy)
            else:
                staging.mkdir()
                write_gguf(source, staging / GGUF_FILE, type=scheme, name=self.job.name, progress=self.progress)
                copy_metadata(source, staging)
            write_manifest(staging, **facts)
            move_folder(staging, self.folder)
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def load(self) -> torch.nn.Module:
        """The model with the weights as saved, dequantized. It rounds activations as the scheme does, but for GGUF."""
        job = self.job
        trust_remote_code = job.model.trust_remote_code
        if not (self.folder / GGUF_FILE).is_file():
            return load_model(self.folder, self.dtype, device=self.ctx.device, trust_remote_code=trust_remote_code)
        model: Any = load_model(self._unquantized, self.dtype, trust_remote_code=trust_remote_code)
        load_dequantized(model, self.folder / GGUF_FILE)
        return model.to(self.ctx.device)


def export_quantized(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    scheme: str,
    *,
    job: TrainJob | None,
    compare: bool,
    progress: ProgressCallback,
) -> dict[str, Any]:
    """Writes `artifact` to the new folder `target` in a compressed-tensors `scheme`, atomically. The data is that of
    `job`, by default the one that trained it. With `compare`, returns the validation loss before and after."""
    check_new_folder(target)
    check_compressed_tensors("--quantize")
    find_quantizer()
    job = job or _find_job(artifacts, artifact)
    if job is None and scheme in CALIBRATED_SCHEMES:
        found = f"`{scheme}` needs calibration data, and the run of `{artifact.ref}` is not in the store"
        raise ConfigError("--quantize", found, hint="add `--job job.yaml`, or use `fp8`, which needs none")
    prepared = job and prepare_training(job)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    facts = dict[str, Any](type=scheme)
    with tempfile.TemporaryDirectory(dir=target.absolute().parent, prefix=".export-") as scratch:
        source = Path(scratch, "merged")
        written = Path(scratch, "quantized")
        export(artifacts, artifact, source, progress=progress)
        if is_compressed(load_config(source)):
            hint = f"export `{name_unquantized(artifact.name)}` instead"
            raise ArtifactError(f"artifact `{artifact.ref}`", "is quantized already", hint=hint)
        sequences = list_calibration_sequences(job, prepared) if job and prepared else []
        write_compressed(source, written, scheme, sequences, device=device, progress=progress)
        if compare and prepared and prepared.eval_sequences:
            measure = _make_loss_fn(prepared, device, progress)
            facts |= {"unquantized_loss": measure(source), "loss": measure(written)}
        write_json(written / FIDELITY_FILE, facts)
        move_folder(written, target)
    return facts


def _make_loss_fn(prepared: PreparedTraining, device: str, progress: ProgressCallback) -> Callable[[Path], float]:
    def measure(folder: Path) -> float:
        model = load_model(folder, "float32" if device == "cpu" else "bfloat16", device=device)
        return held_out_loss(
            model,
            prepared.chosen_sequences or prepared.eval_sequences,
            batch_size=1,
            pad_token_id=get_pad_token_id(prepared.tokenizer),
            device=device,
            progress=lambda done, total: progress(f"validation loss, {folder.name}", done, total),
        )

    return measure


def _find_job(artifacts: Artifacts, artifact: Artifact) -> TrainJob | None:
    """The job of the run or trial that made `artifact`, if that is still in the store."""
    store = artifacts.store
    runs = [f"runs/{name}" for name in list_run_names(store)]
    for place in (*runs, *(f"{run}/trials/{name}" for run in runs for name in store.folders(f"{run}/trials"))):
        if artifact.run_key and f'"{artifact.run_key}"'.encode() in (store.get(f"{place}/{PLAN}") or b""):
            with tempfile.TemporaryDirectory() as scratch:
                if not store.fetch(f"{place}/{JOB}", Path(scratch, JOB)):
                    raise ArtifactError(f"{store.location}/{place}", f"has no {JOB}", hint="add `--job job.yaml`")
                job = load_stored_job(TrainJob, Path(scratch, JOB))
            return job and job.model_copy(update={"storage": job.storage or store.location})
    return None
