"""Quantizes a trained model, calibrated and checked on its job's rows: at the end of a run, or from the registry."""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch

from lmray.common.logs import get_logger
from lmray.context import RunContext
from lmray.errors import ArtifactError, CapacityError, ConfigError, LmrayError
from lmray.evaluate.loss import held_out_loss
from lmray.job import TrainJob
from lmray.job.base import Output
from lmray.job.stored import load_stored_job
from lmray.models.chat import CALL_FILES
from lmray.models.exporting.compressed_tensors import (
    CALIBRATED_SCHEMES,
    SCHEMES,
    check_quantizer_environment,
    copy_metadata,
    find_quantizer,
    list_input_widths,
    write_compressed,
)
from lmray.models.exporting.export import FIDELITY_FILE, REFUSED_HINT, export
from lmray.models.exporting.fidelity import MAX_SEQUENCES, Fidelity, check_fidelity
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.models.loading.load import get_pad_token_id, load_config, load_empty_model, load_tokenizer
from lmray.models.loading.merge_to_disk import write_merged
from lmray.models.loading.opened import OpenedModel
from lmray.models.loading.quantization import check_compressed_tensors, is_compressed
from lmray.models.loading.source import find_model
from lmray.models.merge_rounding import needs_float32
from lmray.models.saved import SavedModel
from lmray.scheduling.resources.disk import DiskNeed, check_disk, count_bytes
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.artifacts.artifact import GGUF_FILE, Artifact, Artifacts, name_unquantized
from lmray.store.metrics.progress_state import ProgressCallback
from lmray.store.run_folder import RunFolder
from lmray.store.runs.listing import list_run_names
from lmray.store.runs.written import clear_subfolder
from lmray.store.storage.files import (
    MANIFEST,
    link_or_copy,
    make_temporary_path,
    move_folder,
    write_atomic,
    write_json,
    write_manifest,
)
from lmray.store.storage.scratch import check_new_folder, open_scratch
from lmray.train.callbacks.pruning import select_calibration_rows
from lmray.train.planning.prepare import PreparedTraining, prepare_training

FROM_FLOAT32 = ("f32", "f16", "q8_0", "q4_k_m")
"""The schemes that keep more of a small update if they are made from a merge in float32."""
logger = get_logger(__name__)


def list_calibration_sequences(job: TrainJob, prepared: PreparedTraining) -> list[list[int]]:
    rows = prepared.sequences
    indices = select_calibration_rows(rows, job, (job.output or Output(artifact="default")).calibration_rows)
    return [example.input_ids.tolist() for index in indices for example in rows[index]]


def list_comparison_sequences(job: TrainJob, prepared: PreparedTraining) -> list[list[int]]:
    """A sample of the validation rows, to which no calibration has fitted the weights; without any, of the training
    rows."""
    rows = prepared.chosen_sequences or prepared.eval_sequences or prepared.sequences
    indices = select_calibration_rows(rows, job, MAX_SEQUENCES)
    return [example.input_ids.tolist() for index in indices for example in rows[index]]


def find_comparison_sequences(artifacts: Artifacts, artifact: Artifact) -> list[list[int]]:
    """`list_comparison_sequences` of the job that trained `artifact`; none if that job or its data is gone."""
    try:
        job = _find_job(artifacts, artifact)
        if job is None or not job.method.is_generative:
            return []
        return list_comparison_sequences(job, prepare_training(job))
    except LmrayError as error:
        logger.warning("comparing on general texts, as the job's rows cannot be read: %s: %s", error.where, error.found)
        return []


@dataclass
class QuantizedResult:
    """The result of a run with `output.quantize`, made from the adapter or model that is saved in its folder."""

    job: TrainJob
    prepared: PreparedTraining
    ctx: RunContext
    dtype: str
    progress: ProgressCallback
    warnings: list[str] = field(default_factory=list)
    """What the merge has warned of, in whichever attempt."""

    @property
    def folder(self) -> Path:
        return self.ctx.folder / self.job.result_folder

    @cached_property
    def _unquantized(self) -> Path:
        job = self.job
        saved = self.ctx.folder / self.job.artifact_kind
        if job.artifact_kind == "model":
            return saved
        base = self.prepared.model
        trust_remote_code = job.model.trust_remote_code
        if job.output is not None and job.output.merge_base is not None:
            merge_base = find_model(job.output.merge_base, storage=job.storage, trust_remote_code=trust_remote_code)
            base = merge_base.with_chat(base.chat, trust_remote_code=trust_remote_code)
        merged = self.ctx.scratch / "merged"
        merge = partial(
            write_merged,
            base.folder,
            saved,
            merged,
            rope_scaling=job.model.rope_scaling,
            progress=self.progress,
            trust_remote_code=trust_remote_code,
        )

        rounding = merge(dtype="float32" if job.quantize == "f32" else "auto")
        if rounding.is_lossy and job.quantize == "merged":  # the other schemes name their type
            logger.info("output.quantize: the model is saved in float32, since %s; load it in float32 too", rounding)
            shutil.rmtree(merged)
            rounding = merge(is_widened=True)
        elif rounding.is_lossy and job.quantize in FROM_FLOAT32 and self._has_room_to_widen(merged):
            shutil.rmtree(merged)
            rounding = merge(dtype="float32", final_dtype="float16" if job.quantize == "f16" else None)
        hint = "with `output.quantize=null`, the same command makes the adapter the result without training again"
        self.warnings = rounding.warn_if_lossy("output.quantize", hint=f"{hint}; serve it unmerged, or export it")
        return merged

    def _has_room_to_widen(self, merged: Path) -> bool:
        """Whether the 16-bit model in `merged` can double in size. The plan has reserved no disk space for that."""
        size = count_bytes(merged.iterdir())
        hint = "point TMPDIR to a larger disk"
        needs = [DiskNeed("a wider merge", merged, size, hint), DiskNeed("the result", self.folder, size, hint)]
        try:
            check_disk(lambda: needs)
        except CapacityError as error:
            logger.warning("the adapter is not merged in float32: %s", error)
            return False
        return True

    def write(self, step: int) -> None:
        """Writes the weights of `step` and compares them with the unquantized ones, as far as no earlier attempt has.
        Raises ArtifactError, and removes them, if they are far off."""
        facts = {"step": step, "quantize": self.job.quantization_settings}
        path = self.folder / MANIFEST
        manifest = json.loads(path.read_bytes()) if path.is_file() else {}

        # `fidelity` is null until the comparison has passed. Weights whose manifest lacks it are not trusted.
        if not (facts.items() <= manifest.items() and "fidelity" in manifest):
            self._write_weights(facts | {"fidelity": None})
            manifest = json.loads(path.read_bytes())
        if manifest["fidelity"] is None and self.job.quantize != "merged":  # a merge checks its own logits
            write_json(path, manifest | {"fidelity": asdict(self._check())})
        self.warnings = manifest.get("warnings", [])

    def update_call(self) -> None:
        """Gives the result the call of the unquantized model. Weights of an earlier ending have that ending's call."""
        saved = self.ctx.folder / self.job.artifact_kind
        for name in CALL_FILES:
            if (saved / name).is_file():
                write_atomic(self.folder / name, (saved / name).read_bytes())
            else:
                (self.folder / name).unlink(missing_ok=True)

    def _check(self) -> Fidelity:
        scheme = str(self.job.quantize)
        source = self._unquantized
        try:
            fidelity = check_fidelity(
                source,
                self.folder if scheme in SCHEMES else self.folder / GGUF_FILE,
                scheme,
                list_comparison_sequences(self.job, self.prepared),
                where="output.quantize",
                hint="with another scheme, or `output.quantize=null`, the same command finishes without training",
                device=self.ctx.device,
                progress=self.progress,
            )
        except ArtifactError:
            shutil.rmtree(self.folder)
            raise
        logger.info("%s against the unquantized model: %s", scheme, fidelity)
        return fidelity

    def _write_weights(self, facts: dict[str, Any]) -> None:
        """Writes the folder atomically, with `facts` in its manifest."""
        scheme = str(self.job.quantize)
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
            write_manifest(staging, warnings=self.warnings, **facts)
            clear_subfolder(self.folder)
            move_folder(staging, self.folder)
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def load(self) -> torch.nn.Module:
        """The model with the weights as saved, dequantized. It rounds activations as the scheme does, but for GGUF."""
        job = self.job
        opened = OpenedModel.from_folder(self.folder, trust_remote_code=job.model.trust_remote_code)
        return opened.load("float32" if needs_float32(self.folder) else self.dtype, device=self.ctx.device)


def export_quantized(
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    scheme: str,
    *,
    job: TrainJob | None,
    compare: bool,
    progress: ProgressCallback,
    on_written: Callable[[], object] = lambda: None,
) -> dict[str, Any]:
    """Writes `artifact` to the new folder `target` in a compressed-tensors `scheme`, atomically. The data is that of
    `job`, by default the one that trained it. With `compare`, returns its fidelity and the validation loss before and
    after, and raises ArtifactError if it is far from the original. For `on_written`, see `export`."""
    check_new_folder(target)
    _check_language_model(artifacts, artifact)
    check_compressed_tensors("--quantize")
    find_quantizer()
    job = job or _find_job(artifacts, artifact)
    if job is None and scheme in CALIBRATED_SCHEMES:
        found = f"`{scheme}` needs calibration data, and the run of `{artifact.ref}` is not in the store"
        raise ConfigError("--quantize", found, hint="add `--job job.yaml`, or use `fp8`, which needs none")
    prepared = job and prepare_training(job)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    facts = dict[str, Any](type=scheme)
    with open_scratch(target) as scratch:
        source = scratch.folder / "merged"
        written = scratch.folder / "quantized"
        export(artifacts, artifact, source, progress=progress, may_widen=False)  # the scheme names the type
        _check_source(artifact, source, prepared)
        calibration = list_calibration_sequences(job, prepared) if job and prepared else []
        write_compressed(source, written, scheme, calibration, device=device, progress=progress)

        if compare:
            sequences = list_comparison_sequences(job, prepared) if job and prepared else []
            where = f"artifact `{artifact.ref}`"
            fidelity = check_fidelity(
                source, written, scheme, sequences, where=where, hint=REFUSED_HINT, device=device, progress=progress
            )
            facts |= asdict(fidelity)
        if compare and prepared and prepared.reference_sequences:
            facts |= _measure_losses(source, written, prepared, device, progress)
        write_json(written / FIDELITY_FILE, facts)
        scratch.move_to(written, target)
        on_written()
    return facts


def _check_language_model(artifacts: Artifacts, artifact: Artifact) -> None:
    """Raises ArtifactError for an embedder, a reranker or a reward model. An embedder may load as a language model, and
    would pass the accuracy check as one, though the weights of its other modules are lost."""
    if not SavedModel.from_artifact(artifacts, artifact).is_language_model:
        hint = "export it as it is, without `--quantize`"
        raise ArtifactError(f"artifact `{artifact.ref}`", "generates no text, and is not quantized", hint=hint)


def _check_source(artifact: Artifact, source: Path, prepared: PreparedTraining | None) -> None:
    """Raises unless the full model of `artifact`, in `source`, can be quantized here on the rows of `prepared`."""
    config = load_config(source)
    if is_compressed(config):
        hint = f"export `{name_unquantized(artifact.name)}` instead"
        raise ArtifactError(f"artifact `{artifact.ref}`", "is quantized already", hint=hint)
    list_input_widths(load_empty_model(source), where="--quantize")
    check_quantizer_environment(config, where="--quantize")
    if (
        prepared
        and not prepared.tokenizer.get_vocab().items() <= load_tokenizer(source, chat=False).get_vocab().items()
    ):
        found = f"its model has other tokens than `{artifact.ref}`, so its rows would mean something else"
        raise ConfigError("--job", found, hint="give a job whose `model.source` is the artifact's base model")


def _measure_losses(
    source: Path, quantized: Path, prepared: PreparedTraining, device: str, progress: ProgressCallback
) -> dict[str, float]:
    """The validation loss of both models, one after the other; nothing if one does not fit on `device`."""

    def measure(folder: Path) -> float:
        model = OpenedModel.from_folder(folder).load_weights(
            "float32" if device == "cpu" else "bfloat16", device=device
        )
        return held_out_loss(
            model,
            prepared.reference_sequences,
            batch_size=1,
            pad_token_id=get_pad_token_id(prepared.tokenizer),
            device=device,
            progress=lambda done, total: progress(f"validation loss, {folder.name}", done, total),
        )

    try:
        return {"unquantized_loss": measure(source), "loss": measure(quantized)}
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        logger.warning("the validation loss is left out: the unquantized model does not fit on `%s`", device)
        return {}


def _find_job(artifacts: Artifacts, artifact: Artifact) -> TrainJob | None:
    """The job of the run or trial that made `artifact`, if that is still in the store."""
    store = artifacts.store
    runs = [f"runs/{name}" for name in list_run_names(store)]
    for place in (*runs, *(f"{run}/trials/{name}" for run in runs for name in store.folders(f"{run}/trials"))):
        if artifact.run_key and f'"{artifact.run_key}"'.encode() in (store.get(f"{place}/{RunFolder.PLAN}") or b""):
            with tempfile.TemporaryDirectory() as scratch:
                if not store.fetch(f"{place}/{RunFolder.JOB}", Path(scratch, RunFolder.JOB)):
                    raise ArtifactError(
                        f"{store.location}/{place}", f"has no {RunFolder.JOB}", hint="add `--job job.yaml`"
                    )
                job = load_stored_job(TrainJob, Path(scratch, RunFolder.JOB), store.location)
            if job is None:
                return None
            # Whoever trained it trusted the model's code on their machines, which says nothing for this user.
            model = job.model.model_copy(update={"trust_remote_code": False})
            return job.model_copy(update={"storage": job.storage or store.location, "model": model})
    return None
