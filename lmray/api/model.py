"""`lmray.open_model`: one version of an artifact, or a folder, to prompt, export and promote."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import tempfile
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from lmray.api.data import Rows, iterate_rows
from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.common.logs import get_logger
from lmray.config.installation import require_full_install
from lmray.context import Result
from lmray.data.question import format_choice
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate.verdict import PromotionRefusedError
from lmray.models.saved import SavedBase, SavedModel, is_saved_folder
from lmray.result_details import ModelDetails
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts, check_stage, describe_newest
from lmray.store.audit.owners import is_colleague
from lmray.store.storage.store import open_store

if TYPE_CHECKING:
    from lmray.api.inference import LocalModel
    from lmray.inference.protocol.decisions import ChoiceAnswer

Prompts: TypeAlias = "Iterable[str] | Iterable[Sequence[Mapping[str, Any]]] | Rows"
OTHER_TASKS = {
    "embed": ("an embedder", "sentence_transformers.SentenceTransformer({}).encode(texts)"),
    "rerank": ("a reranker", "sentence_transformers.CrossEncoder({}).rank(query, documents)"),
    "reward": ("a reward model", "transformers.AutoModelForSequenceClassification.from_pretrained({})"),
}
"""For each task whose models write no text: what such a model is called, and the call that loads its folder."""
logger = get_logger(__name__)


def open_model(
    source: Result | str | os.PathLike[str],
    *,
    address: str | None = None,
    store: str | os.PathLike[str] | None = None,
    local: bool = False,
    device: str | None = None,
    trust_remote_code: bool = False,
) -> Model:
    """Opens a model to prompt, export or promote. No weights are read yet.

    A result's model is in the store that its job wrote to. For an artifact's name, `address`, `store` and `local`
    choose the store, as the options of `lmray artifacts` do.

    Args:
        source: A job's result, an artifact (`NAME`, `NAME@STAGE` or `NAME@VERSION`), or a folder on this machine (a
            `Path`, or a string with a slash).
        address: The dashboard URL of the cluster that opens the store.
        store: The folder or URL of the store.
        local: Work on this machine, and contact no cluster.
        device: The torch device on which the model runs. The default is a GPU if there is one.
        trust_remote_code: Let the model's own Python code run.

    Raises:
        ArtifactError: `source` names no model.
        RemoteError: The cluster is unreachable, or does not find the model.
    """
    if isinstance(source, JobResult):
        if address or store or local:
            found = f"is in {source.location}, so `address`, `store` and `local` do not apply"
            raise ConfigError("the result", found, hint="leave them out, or pass `result.artifact`")
        location = source.location
        source = _name_model(source, is_here=location.address is None)
    else:
        if isinstance(source, Result):
            source = _name_model(source, is_here=True)
        if not isinstance(source, str | os.PathLike):
            found = f"got a value of type `{type(source).__name__}`"
            hint = "pass what `lmray.run(job)` or `lmray.submit(job).result()` returns"
            raise ConfigError("lmray.open_model", found, allowed="a result, an artifact's name or a folder", hint=hint)
        location = Location.choose(address=address, store=store, local=local or (_is_path(source) and not address))

    if _is_path(source):
        folder = Path(source).expanduser().absolute()
        if location.address is not None or not is_saved_folder(folder):
            found = "cannot be opened with `address`" if location.address else "contains no model"
            hint = "`lmray artifacts add FOLDER|hf:OWNER/NAME --name NAME` registers a model under a name"
            raise ArtifactError(f"model folder {folder}", found, hint=hint)
        return Model(folder, location, device=device, trust_remote_code=trust_remote_code)

    ref = ArtifactRef.parse(str(source).removeprefix("artifact:"))
    version = _find_version(str(ref), location)
    return Model(
        version,
        location,
        is_newest=ref.at is None,
        device=device,
        trust_remote_code=trust_remote_code,
        is_cluster_implied=address is None and location.address is not None,
    )


class Model:
    """A model that `lmray.open_model` has opened.

    It stays the same version in the same store, even if a stage moves.
    """

    location: Location
    """The `store` that holds the model, and the cluster's `address` if the store is reached through a cluster."""

    def __init__(
        self,
        source: Artifact | Path,
        location: Location,
        *,
        is_newest: bool = False,
        device: str | None = None,
        trust_remote_code: bool = False,
        is_cluster_implied: bool = False,
    ):
        self.location = location
        self._is_cluster_implied = is_cluster_implied
        self._source = source
        self._is_newest = is_newest
        self._device = device
        self.trust_remote_code = trust_remote_code

    def __repr__(self) -> str:
        return f"<Model {self.artifact} in {self.location}>" if self.artifact else f"<Model in {self._source}>"

    @property
    def artifact(self) -> str | None:
        """The model's `NAME@VERSION`, or None if the model was opened from a folder."""
        return self._source.ref if isinstance(self._source, Artifact) else None

    def generate(
        self,
        prompts: Prompts,
        *,
        max_tokens: int | None = None,
        temperature: float | None = None,
        seed: int | None = None,
        batch_size: int = 16,
    ) -> list[str]:
        """Generates a completion for each prompt, in this process. A decision model gives its most likely label.

        Args:
            prompts: Texts, lists of messages, or rows with the columns of the training data.
            max_tokens: The most tokens that a completion may have. By default, twice the longest answer that the model
                was trained on and at least 256, as far as its context allows.
            temperature: The sampling temperature; 0 is greedy decoding. By default, that of the model's scores.
            seed: The random seed for sampling.
            batch_size: How many prompts are computed at once.

        Raises:
            DataError: A prompt cannot be used.
            ArtifactError: The model is an embedder without a head, a reranker or a reward model.
        """
        items = self._list_prompts(prompts, batch_size)
        if self._decides:
            return [format_choice(answer.choice) for answer in self.decide(items, batch_size=batch_size)]

        if not items:
            return []
        return self._loaded.generate(
            items, max_tokens=max_tokens, temperature=temperature, seed=seed, batch_size=batch_size
        )

    def decide(self, inputs: Iterable[str] | Rows, *, batch_size: int = 16) -> list[ChoiceAnswer]:
        """Asks a decision model about each input, in this process.

        Returns:
            An answer for each input, as `/v1/decisions` gives it: the `choice`, its `confidence`, and the
            `probabilities` of all choices.

        Raises:
            ArtifactError: The model was not trained for decisions.
        """
        items = self._list_prompts(inputs, batch_size)
        if not self._decides:
            raise ArtifactError(repr(self), "was not trained for decisions", hint="call `model.generate(prompts)`")
        return self._loaded.decide(items, batch_size=batch_size) if items else []

    def export(
        self,
        folder: str | os.PathLike[str],
        *,
        format: Literal["hf", "peft", "gguf", "gguf-lora"] | None = None,
        dtype: str = "auto",
        quantize: str | None = None,
    ) -> Path:
        """Writes the model to a folder, as `lmray artifacts export` does, and returns that folder.

        Args:
            folder: A new or empty folder on this machine.
            format: `hf`, the default, and `gguf` merge an adapter into its base model. `peft` and `gguf-lora` write
                only the adapter.
            dtype: The dtype of the weights: `float32`, `bfloat16`, or `auto`: unchanged, unless a merge needs float32.
            quantize: `fp8`, `w8a8` or `w4a16` for vLLM, or a GGUF type such as `q4_k_m`.
        """
        version = self._require_version("exported")
        target = Path(folder).expanduser()
        if self.location.address is None:
            require_full_install("an export from this machine's store", instead="")
            from lmray.api.runner.export import ExportOptions, export_to_folder

            options = ExportOptions(format, dtype, quantize=quantize, trust_remote_code=self.trust_remote_code)
            export_to_folder(self._open_registry(), version, target, options)
            return target

        from lmray.api.runner.downloads import download_artifact

        flags = [f"--dtype={dtype}"]
        if quantize is not None:
            flags.append(f"--quantize={quantize}")
        if self.trust_remote_code:
            flags.append("--trust-remote-code")
        location = self.location
        download_artifact(
            version.ref, target, address=self.location.address, store=location.store, format=format, options=flags
        )
        return target

    def promote(
        self, stage: Literal["candidate", "staging", "production"], *, yes: bool = False, force: bool = False
    ) -> None:
        """Assigns `stage` to this version, as `lmray artifacts promote` does.

        The promotion is recorded in the audit log, and the old and the new score are logged. Warnings name each
        endpoint that cannot follow the promotion.

        Args:
            stage: The stage to move.
            yes: Confirms a colleague's version, if the model was opened by a bare `NAME`.
            force: Promotes a version that is refused for production. The audit log records it.

        Raises:
            ArtifactError: The version is refused for production, because it has failed a gate or its check, or because
                its scores speak against it. Or the model was opened from a folder, or it needs `yes`.
        """
        check_stage(stage)
        version = self._require_version("promoted")
        if self._is_newest and is_colleague(version.owner) and not yes:
            hint = f'open your own version, or confirm this one with `model.promote("{stage}", yes=True)`'
            raise ArtifactError(f"promotion to {stage}", f"the {describe_newest(version)}", hint=hint)

        ref = f"{version.name}@{version.id}"
        if self._is_newest and self._is_cluster_implied and (newer := self.location.describe_newer_local_version(ref)):
            logger.warning(newer)

        hint = f'to promote it all the same: `model.promote("{stage}", force=True)`'
        if self.location.address is not None:
            flags = ["--force"] if force else []
            try:
                self.location.run_command(["artifacts", "promote", *flags], [ref, stage])
            except PromotionRefusedError as error:
                raise PromotionRefusedError(error.where, error.found, hint=hint) from None
        else:
            from lmray.serve.promotion import promote_version

            promoted = promote_version(self._open_registry(), ref, stage, force=force, hint=hint)
            if promoted.scores is not None:
                logger.info(str(promoted.scores))
            for warning in promoted.warnings:
                logger.warning(warning)
        logger.info(f"{version.name}@{stage} is now {version.ref}, in {self.location}")

    def _list_prompts(self, prompts: object, batch_size: int) -> list[Any]:
        """Returns `prompts` as a list. Raises if this installation, or this kind of model, cannot answer prompts."""
        require_full_install("running a model in this process", instead="serve it: `lmray new serve` writes that job")
        if isinstance(prompts, str):
            raise DataError("prompts", "is one text", hint="put it into a list: `[text]`")
        if batch_size < 1:
            raise ConfigError("batch_size", f"is {batch_size}", allowed="1 or more")
        if self._saved.task in OTHER_TASKS and not self._decides:
            kind, call = OTHER_TASKS[self._saved.task]
            folder = 'str(model.export("exported"))' if self.artifact else repr(str(self._source))
            raise ArtifactError(repr(self), f"is {kind}, which writes no text", hint=f"`{call.format(folder)}`")
        return list(iterate_rows(prompts))

    @property
    def _decides(self) -> bool:
        return self._saved.task == "decide" or self._saved.has_head

    @cached_property
    def _saved(self) -> SavedModel:
        """The model as this machine can read it. A cluster's model is downloaded, and kept while this object lives."""
        if isinstance(self._source, Path):
            return SavedModel.from_folder(
                self._source, storage=self.location.store, trust_remote_code=self.trust_remote_code
            )
        if self.location.address is None:
            return SavedModel.from_artifact(
                self._open_registry(), self._source, trust_remote_code=self.trust_remote_code
            )

        scratch = tempfile.mkdtemp(prefix="lmray-")
        weakref.finalize(self, shutil.rmtree, scratch, ignore_errors=True)
        base = SavedBase.needed_by(self._source)
        is_merged = base is None or _is_only_on_cluster(base.source or "")
        folder = self.export(Path(scratch, "model"), format="hf" if is_merged else "peft")
        saved = SavedModel.from_folder(folder, trust_remote_code=self.trust_remote_code)
        if base is None or is_merged:
            return saved

        # Only the record has the base model's digest, and the quantization with which the adapter was scored.
        return replace(saved, base=replace(base, quantization=self._source.scored_quantization))

    @cached_property
    def _loaded(self) -> LocalModel:
        from lmray.api.inference import LocalModel
        from lmray.job.origins import list_origins
        from lmray.models.loading.source import open_saved_model

        origin = self._source.origin if isinstance(self._source, Artifact) else list_origins(str(self._source))[0]
        return LocalModel(open_saved_model(self._saved), origin, device=self._device)

    def _open_registry(self) -> Artifacts:
        return Artifacts(open_store(self.location.store))

    def _require_version(self, action: str) -> Artifact:
        if isinstance(self._source, Path):
            hint = f"register it: `lmray artifacts add {shlex.quote(str(self._source))} --name NAME --local`"
            raise ArtifactError(f"model folder {self._source}", f"is no artifact, so it cannot be {action}", hint=hint)
        return self._source


def _is_path(source: str | os.PathLike[str]) -> bool:
    """Whether `source` is written as a path.

    A bare name means an artifact, even if a folder, such as its export, has the same name.
    """
    return not isinstance(source, str) or "/" in source or source.startswith((".", "~"))


def _is_only_on_cluster(source: str) -> bool:
    is_missing_folder = os.path.isabs(source) and not os.path.exists(source)
    return is_missing_folder or source.startswith("artifact:") or "://" in source


def _name_model(result: Result, *, is_here: bool) -> str | Path:
    if result.artifact:
        return result.artifact
    if is_here and (folder := ModelDetails.from_json(result.details).folder):
        return Path(folder)

    if result.status == "stopped":
        raise ArtifactError("the result", "has no model, since its job was stopped", hint="run the job again to resume")
    hint = "a job that trains registers its model under `output.artifact`"
    raise ArtifactError("the result", f"has the status `{result.status}` and no artifact", hint=hint)


def _find_version(ref: str, location: Location) -> Artifact:
    if location.address is not None:
        shown = json.loads(location.run_command(["artifacts", "show", "--json"], [ref]))
        return Artifact(**{one.name: shown[one.name] for one in fields(Artifact) if one.name in shown})
    try:
        return Artifacts(open_store(location.store)).find(ref)
    except ArtifactError as error:
        if not is_saved_folder(Path(ref)):
            raise
        raise ArtifactError(error.where, error.found, hint=f'`lmray.open_model("./{ref}")` opens the folder') from None
