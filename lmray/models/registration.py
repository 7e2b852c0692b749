"""The one way into the registry: `verify_model` opens a saved model as its users will, and `register_model` takes the
outcome. They are two calls because a run evaluates in between, and a sweep verifies on a worker.

Imports of model code are local: a gateway registers without torch.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.models.saved import SavedBase, SavedModel
from lmray.result_details import ModelDetails
from lmray.scheduling.resources.hardware import is_out_of_memory
from lmray.store.artifacts.artifact import Artifact, Artifacts, BucketFolder
from lmray.store.artifacts.failed_checks import record_failed_check
from lmray.store.artifacts.fingerprints import FINGERPRINTS_FILE, get_fingerprints_key
from lmray.store.artifacts.version_recipe import RECIPE_FILE
from lmray.store.metrics.names import QUANTIZED_PREFIX, rename_scores
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import folder_digests
from lmray.store.storage.store import open_store

PROBE_FILE = "probe.json"
"""In a run folder, the trained model's outputs on a few rows; see `lmray.models.probe`."""
SCHEME_BITS = {"merged": 32, "f32": 32, "f16": 16, "bf16": 16, "q8_0": 8, "w8a8": 8, "fp8": 8, "w4a16": 4, "q4_k_m": 4}
MODEL_CODE_ERRORS = (RuntimeError, ValueError, LookupError, TypeError, AssertionError, AttributeError, ImportError)
logger = get_logger(__name__)


@dataclass(frozen=True)
class Candidate:
    """A saved adapter or model, with the lineage that its artifact will record."""

    folder: Path | BucketFolder
    kind: str
    base: Mapping[str, Any]
    parents: tuple[str, ...] = ()
    run_key: str = ""
    origin: Mapping[str, Any] = field(default_factory=dict)
    probe: Path | None = None
    """The probe of its training. The file may be missing."""
    bits: int = 32
    """The coarsest quantization by which `output.quantize` has made it differ from what was trained."""
    has_quantized_scores: bool = False
    """Whether it was too large to be evaluated as saved, so that its run's scores are those on a quantized base."""
    run_folder: Path | None = None
    """The folder of its run, with the recipe and the fingerprints of the training rows. Either may be missing."""

    @classmethod
    def from_details(cls, details: Mapping[str, Any]) -> Candidate:
        """The result of the run whose `Result` has `details`."""
        made = ModelDetails.from_json(details)
        folder = Path(made.folder)
        probe = folder.with_name(PROBE_FILE)
        bits = 32
        if settings := made.quantize:
            # A QLoRA adapter is merged into the original weights.
            bits = 4 if made.origin.get("quantization") == "nf4" else SCHEME_BITS[settings["quantize"]]
            if settings.get("merge_base"):  # other weights than those that the trainer had
                probe = None
        if made.is_frozen:  # the result is the embedder that training began with
            probe = None
        return cls(
            folder,
            made.kind,
            made.base,
            parents=tuple(made.parents),
            run_key=made.run_key,
            origin=made.origin,
            probe=probe,
            bits=bits,
            has_quantized_scores=made.has_quantized_scores,
            run_folder=folder.parent,
        )

    def describe(self, *, storage: str | None, trust_remote_code: bool) -> SavedModel:
        """The model in the local folder, as its artifact will describe it."""
        assert isinstance(self.folder, Path)
        saved = SavedModel.from_folder(self.folder, storage=storage, trust_remote_code=trust_remote_code)
        return replace(saved, base=SavedBase.from_artifact(self.to_artifact()))

    def to_artifact(self) -> Artifact:
        """Its record, as yet without a name, a version and files."""
        return Artifact("", "", self.kind, self.base, {}, self.parents, self.run_key, {}, 0.0, self.origin)


@dataclass(frozen=True)
class Verification:
    difference: float | None = None
    """How far the model's outputs are from the trainer's, as a fraction. None: they were not compared."""
    seconds: float = 0.0


NOT_COMPARED = Verification()


def verify_model(
    candidate: Candidate,
    *,
    storage: str | None,
    trust_remote_code: bool = False,
    device: str = "cpu",
    progress: ProgressCallback = ignore_progress,
) -> Verification:
    """Opens `candidate` from its local folder and its lineage alone, and compares it with its probe, if it has one.
    Raises ArtifactError if it does not open, or is another model. The store then notes that against its weights."""
    from safetensors import SafetensorError

    from lmray.models.probe import Probe
    from lmray.models.probe_comparison import check_opens, compare_with_probe
    from lmray.models.quiet import quiet

    started = time.perf_counter()
    probe = Probe.read(candidate.probe) if candidate.probe and candidate.probe.is_file() else None
    is_advisory = probe is not None and probe.is_advisory

    difference = None
    problem = None
    try:
        saved = candidate.describe(storage=storage, trust_remote_code=trust_remote_code)
        with quiet():
            if probe is None:
                check_opens(saved)
            else:
                difference = compare_with_probe(saved, probe, bits=candidate.bits, device=device, progress=progress)
    except (ArtifactError, ConfigError) as error:
        problem = error
    except CapacityError as error:  # this machine lacks a library, or the disk space for the base model
        is_advisory = True
        problem = error
    except (*MODEL_CODE_ERRORS, MemoryError, SafetensorError) as error:
        # Neither too little memory nor a model's own code, which may run only on GPUs, says anything about the files.
        is_advisory |= is_out_of_memory(error) or (trust_remote_code and not isinstance(error, SafetensorError))
        problem = ArtifactError(str(candidate.folder), f"does not run: {error!r:.200}")

    if problem is not None and not is_advisory:
        if probe is not None and isinstance(problem, ArtifactError) and isinstance(candidate.folder, Path):
            with suppress(OSError):  # an outage must not hide the problem
                record_failed_check(open_store(storage), folder_digests(candidate.folder), problem.found)
        raise ArtifactError(problem.where, problem.found, allowed=problem.allowed, hint=_make_hint(candidate, storage))
    if problem is not None:
        logger.warning("the saved model is not verified: %s: %s", problem.where, problem.found)
    return Verification(difference, round(time.perf_counter() - started, 3))


def _make_hint(candidate: Candidate, storage: str | None) -> str:
    command = ["lmray", "artifacts", "add", str(candidate.folder), "--name", "unverified"]
    if base := SavedBase.needed_by(candidate.to_artifact()):
        command += ["--base", base.source or "MODEL"]
    if storage is not None:
        command += ["--store", storage]
    kept = "it is not registered, its files are kept, and the same command checks it again without training"
    if candidate.bits < 32:
        return f"{kept}; try another `output.quantize`"
    return f"{kept}; to use it as it is: `{shlex.join(command)}`"


def register_model(
    artifacts: Artifacts,
    name: str,
    candidate: Candidate,
    verification: Verification,
    *,
    metrics: Mapping[str, float] | None = None,
    link: bool = True,
    is_repeated: bool = False,
) -> Artifact:
    """Registers `candidate` as a version of `name`, with its `verification`. See `Artifacts.register` for `link` and
    `is_repeated`."""
    origin = dict(candidate.origin)
    if verification.difference is not None:
        origin["probe_difference"] = verification.difference
    if candidate.has_quantized_scores:
        metrics = rename_scores(metrics or {}, QUANTIZED_PREFIX)
    version = artifacts.register(
        name,
        candidate.folder,
        kind=candidate.kind,
        base=candidate.base,
        parents=candidate.parents,
        run_key=candidate.run_key,
        metrics=metrics,
        origin=origin,
        recipe=_read_run_file(artifacts, candidate, RECIPE_FILE),
        link=link,
        is_repeated=is_repeated,
    )
    if content := _read_run_file(artifacts, candidate, FINGERPRINTS_FILE):
        artifacts.store.put(get_fingerprints_key(version), content)
    return version


def _read_run_file(artifacts: Artifacts, candidate: Candidate, name: str) -> bytes | None:
    """Reads the file `name` of the run that has made `candidate`. None if there is no such run or file."""
    if isinstance(candidate.folder, BucketFolder):  # this machine may have no copy of the run
        run = candidate.folder.prefix.rpartition("/")[0]
        return artifacts.store.get(f"{run}/{name}")
    if candidate.run_folder is None or not (candidate.run_folder / name).is_file():
        return None
    return (candidate.run_folder / name).read_bytes()
