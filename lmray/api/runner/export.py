"""What `lmray artifacts export` and `Model.export` do: write a version to a folder or to the Hub, and audit that."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any, get_args

from lmray.api.runner.downloads import Download, suggest_direct_access
from lmray.common.logs import get_logger
from lmray.errors import ConfigError
from lmray.job import TrainJob, load
from lmray.job.base import GgufType
from lmray.models.exporting.adapter_base import find_base_config
from lmray.models.exporting.card import ADAPTER_FORMATS
from lmray.models.exporting.compressed_tensors import SCHEMES
from lmray.models.exporting.export import QUANTIZED_TYPES, check_export_options, export
from lmray.models.exporting.fidelity import Fidelity
from lmray.models.loading.load import load_empty_model
from lmray.models.saved import SavedBase
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.audit.log import record
from lmray.store.metrics.display import display_progress
from lmray.store.storage.cache_gc import discard_new_models
from lmray.train.choices import complete_job
from lmray.train.ending.quantization import export_quantized, find_comparison_sequences

BYTES_PER_WEIGHT = {"float32": 4, "f32": 4, "q8_0": 1, "fp8": 1, "w8a8": 1, "q4_k_m": 0.5, "w4a16": 0.5}
"""The fewest bytes that a weight of each type takes. A type that is not listed takes two bytes."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class ExportOptions:
    """The options of `lmray artifacts export` that say what is written."""

    format: str | None = None
    dtype: str = "auto"
    gguf_type: str = "auto"
    quantize: str | None = None
    job: Path | None = None
    compare: bool = True
    trust_remote_code: bool = False

    def __post_init__(self) -> None:
        if self.trust_remote_code and (self.quantize is not None or (self.format or "").startswith("gguf")):
            problem = "a model that needs its own code can be neither quantized nor written as GGUF"
            allowed = "--format hf or peft, without --quantize"
            hint = "if only the job needs such code, as for its teacher, give `--job job.yaml` instead (not for GGUF)"
            raise ConfigError("--trust-remote-code", problem, allowed=allowed, hint=hint)

    def resolve(self, push: str | None) -> ExportOptions:
        """Checks `quantize` against the other options, and returns the options to export with.

        A GGUF type in `quantize` moves to `gguf_type`, so `quantize` remains only for a compressed-tensors scheme.
        """
        if self.quantize is None and self.job is None:
            return self
        others = {"--format": self.format, "--dtype": self.dtype, "--gguf-type": self.gguf_type}
        if check_quantize_options(self.quantize, self.job, push, others):
            return self
        return replace(self, format="gguf", gguf_type=self.quantize, quantize=None)


def export_to_folder(
    registry: Artifacts, version: Artifact, target: Path, options: ExportOptions, *, destination: str | None = None
) -> dict[str, Any]:
    """Writes `version` to `target`, and returns what the command prints as JSON.

    If `target` will be downloaded to another machine, `destination` is the folder on that machine.
    """
    options = options.resolve(push=None)
    if options.quantize is not None:
        return export_compressed(
            registry,
            version,
            target,
            options.quantize,
            job_file=options.job,
            compare=options.compare,
            destination=destination,
        )

    format = options.format or "hf"
    folder = destination or str(target.absolute())
    logger.info(f"writing {version.ref} as {format} to {destination or target}")
    sequences = find_gguf_sequences(registry, version, options.gguf_type, compare=options.compare)
    with display_progress() as progress:
        fidelity = export(
            registry,
            version,
            target,
            format,
            dtype=options.dtype,
            gguf_type=options.gguf_type,
            compare=options.compare,
            sequences=sequences,
            trust_remote_code=options.trust_remote_code,
            progress=progress,
            copy_base=destination is None,
            on_written=lambda: record(registry.store, "artifact.export", version.ref, folder=folder, format=format),
        )

    value: dict[str, Any] = {"artifact": version.ref, "folder": str(target), "format": format}
    if fidelity is not None:
        logger.info(f"{options.gguf_type} against the original: {fidelity}")
        value["quantization"] = asdict(fidelity)
    return value


def export_for_download(
    registry: Artifacts, version: Artifact, download: Download, options: ExportOptions
) -> dict[str, Any]:
    """`export_to_folder` on the head, for a client. Raises CapacityError if the result is too large, mostly before
    any weights are read."""
    options = options.resolve(push=None)
    if options.quantize is None:
        check_export_options(version, options.format or "hf", options.dtype, options.gguf_type)
    base = SavedBase.needed_by(version)
    where = f"artifact `{version.ref}`"
    hint = "an absolute FOLDER is written on the cluster, and `--push hf:OWNER/NAME` on the Hub; "
    hint += f"{suggest_direct_access(registry.store.location)}, but needs the full install"
    if base is not None and options.format not in ADAPTER_FORMATS:
        hint = f"`--format peft` downloads only the adapter; {hint}"

    with discard_new_models():
        download.check_size(where, _estimate_min_bytes(registry, version, options), hint=hint)
        value = export_to_folder(registry, version, download.folder, options, destination=download.destination)
    num_bytes = sum(path.stat().st_size for path in download.folder.rglob("*") if path.is_file())
    download.check_size(where, num_bytes, hint=hint, num_copies=1)

    if options.format == "peft" and base is not None and str(base.source).startswith("/"):
        logger.info(f"note: its base model is the cluster's folder {base.source}; `--format hf` needs no other model")
    return value


def _estimate_min_bytes(registry: Artifacts, version: Artifact, options: ExportOptions) -> int:
    """Estimates a lower bound on the size of the exported files."""
    if options.format in ADAPTER_FORMATS:
        return version.num_bytes

    weight_type = options.quantize or (options.gguf_type if options.format == "gguf" else options.dtype)
    if (base := SavedBase.needed_by(version)) is not None:
        num_weights = _count_merged_weights(registry, base, trust_remote_code=options.trust_remote_code)
    elif weight_type == "auto":
        return version.num_bytes
    else:
        num_weights = version.num_bytes // 4
    return int(num_weights * BYTES_PER_WEIGHT.get(weight_type, 2))


def _count_merged_weights(registry: Artifacts, base: SavedBase, *, trust_remote_code: bool) -> int:
    with tempfile.TemporaryDirectory() as scratch:
        folder = find_base_config(registry, base, Path(scratch), for_merge=True, trust_remote_code=trust_remote_code)
        if folder is None:
            return 0  # the export says what is missing
        return load_empty_model(folder, trust_remote_code=trust_remote_code).num_parameters()


def export_to_hub(
    registry: Artifacts,
    version: Artifact,
    repository: str,
    options: ExportOptions,
    *,
    public: bool = False,
    with_system_message: bool = False,
) -> str:
    """Pushes `version` to the Hub, and returns its URL."""
    from lmray.models.exporting.publish import publish

    options = options.resolve(push=repository)
    logger.info(f"publishing {version.ref} as {repository}")
    sequences = find_gguf_sequences(registry, version, options.gguf_type, compare=options.compare)
    with display_progress() as progress:
        url = publish(
            registry,
            version,
            repository,
            options.format,
            public=public,
            with_system_message=with_system_message,
            dtype=options.dtype,
            gguf_type=options.gguf_type,
            compare=options.compare,
            sequences=sequences,
            trust_remote_code=options.trust_remote_code,
            progress=progress,
        )
    record(registry.store, "artifact.export", version.ref, repository=repository, private=not public)
    return url


def check_quantize_options(
    scheme: str | None, job: Path | None, push: str | None, others: Mapping[str, str | None]
) -> bool:
    """Returns True for a compressed-tensors scheme, and False for a GGUF type.

    Raises ConfigError if `scheme` is neither, or conflicts with another option.
    """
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
    artifacts: Artifacts,
    artifact: Artifact,
    target: Path,
    scheme: str,
    *,
    job_file: Path | None,
    compare: bool,
    destination: str | None = None,
) -> dict[str, Any]:
    """Writes the folder, and returns what the command prints as JSON."""
    job = job_file and load(job_file)
    if job is not None and not isinstance(job, TrainJob):
        raise ConfigError("--job", f"{job_file} is of kind `{job.kind}`", allowed="a job of kind `train`")
    job = job and complete_job(job)
    logger.info(f"writing {artifact.ref} as {scheme} to {destination or target}")
    folder = destination or str(target.absolute())
    with display_progress() as progress:
        facts = export_quantized(
            artifacts,
            artifact,
            target,
            scheme,
            job=job,
            compare=compare,
            progress=progress,
            on_written=lambda: record(artifacts.store, "artifact.export", artifact.ref, folder=folder, format=scheme),
        )
    if "kl" in facts:
        fidelity = Fidelity(**{field.name: facts[field.name] for field in fields(Fidelity)})
        logger.info(f"{scheme} against the original: {fidelity}")
    if "loss" in facts:
        logger.info(f"validation loss {facts['loss']:.4f} in {scheme}, {facts['unquantized_loss']:.4f} unquantized")
    return {"artifact": artifact.ref, "folder": str(target), "format": "hf", "quantization": facts}
