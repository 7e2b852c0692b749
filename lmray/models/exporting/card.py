"""The README of an export. On the Hub, it is a model card: base model, training setup, evaluation results and usage.
In a folder, it has only the usage.

It never contains training data or local paths.
"""

from __future__ import annotations

import json
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import yaml

from lmray.common.redaction import redact_urls
from lmray.common.units import human_count
from lmray.config.tree import get_value
from lmray.errors import ArtifactError, LmrayError
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.exporting.adapter_base import find_base_config
from lmray.models.exporting.usage import Usage
from lmray.models.loading.hub import HUB_PREFIX, HubLocation, parse_cached_repo_id
from lmray.models.loading.source import ARTIFACT_PREFIX, CONVERTED
from lmray.models.saved import ADAPTER_CONFIG, SavedBase, SavedModel
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.stages import read_store_json
from lmray.store.artifacts.version_recipe import VersionRecipe, read_recipe
from lmray.store.metrics.names import METRICS
from lmray.store.run_folder import RunFolder

ADAPTER_FORMATS = ("peft", "gguf-lora")
LIBRARIES = {"peft": "peft", "hf": "transformers", "gguf": "gguf", "gguf-lora": "gguf"}
"""The Hub's `library_name` for each export format."""
PIPELINE_TAGS = {
    "generate": "text-generation",
    "reward": "text-classification",
    "embed": "sentence-similarity",
    "rerank": "text-ranking",
}
"""The Hub's `pipeline_tag` for each task. A decision model has none: no pipeline would ask its question."""
HYPERPARAMETERS = (
    "data.max_length", "train.learning_rate", "train.optim.name", "train.lr_scheduler_type.name",
    "train.global_batch_size",
    "train.per_device_train_batch_size", "train.gradient_accumulation_steps", "train.num_train_epochs", "train.seed",
)  # fmt: skip
"""Job fields shown on the card; none can hold a path."""
ADAPTER_FIELDS = (
    "peft_type", "r", "lora_alpha", "lora_dropout", "target_modules", "use_rslora", "use_dora", "modules_to_save",
    "num_virtual_tokens", "target_parameters",
)  # fmt: skip
_PUBLIC_DATA = re.compile(r"[a-z]+:(?![/\\])\S+")
"""Public dataset names, such as `pypi:bfcl-eval` and `hf:OWNER/NAME`."""
_ID = re.compile(r"[\w.\-]+/[\w.\-]+", re.ASCII)


class RenderedUsage(NamedTuple):
    paragraphs: list[str]
    takes_images: bool


@dataclass(frozen=True)
class ModelCard:
    """The card of `artifact`, published as `repo` in `format`; `folder` holds the exported files. `repo` is empty for
    an export that stays in that folder."""

    artifacts: Artifacts
    artifact: Artifact
    repo: str
    format: str
    folder: Path
    trust_remote_code: bool = False

    def render(self) -> str:
        if not self.repo:
            return "\n\n".join([f"# {self.artifact.ref}", *self._usage.paragraphs]) + "\n"

        head = yaml.safe_dump(self._make_front_matter(), sort_keys=False, allow_unicode=True)
        title = self.repo.partition("/")[2]
        parts = [f"# {title}", self._render_summary(), *self._render_sections()]
        return f"---\n{head}---\n\n" + "\n\n".join(parts) + "\n"

    @cached_property
    def _saved(self) -> SavedModel:
        return SavedModel.from_artifact(self.artifacts, self.artifact, trust_remote_code=self.trust_remote_code)

    @cached_property
    def _usage(self) -> RenderedUsage:
        with tempfile.TemporaryDirectory() as scratch:
            base_folder = None
            if self.format == "peft":
                with suppress(LmrayError):  # an adapter can be exported without its base model
                    base_folder = find_base_config(
                        self.artifacts,
                        self._saved.base,
                        Path(scratch),
                        for_merge=False,
                        trust_remote_code=self.trust_remote_code,
                    )
            base_id = self.base.id if self.repo else None
            usage = Usage(self._saved, self.artifact.name, self.format, self.folder, base_folder, self.repo, base_id)
            return RenderedUsage(list(usage.render()), usage.takes_images)

    @cached_property
    def base(self) -> PublicModel:
        merge_source = None if self.format in ADAPTER_FORMATS else self._saved.base.merge_source
        return find_public_model(merge_source or self._saved.base.source, self.artifacts)

    def _make_front_matter(self) -> dict[str, Any]:
        relation = "adapter" if self.format in ADAPTER_FORMATS else "finetune"
        base = {"base_model": self.base.id, "base_model_relation": relation} if self.base.id else {}
        method = str(self._fields().get("method.name", "")) or None
        kind = str(self._adapter.get("peft_type", "")).lower() or None
        tags = [tag for tag in ("lmray", method, kind) if tag]
        license = {"license": self.base.license} if self.base.license else {}
        library = "sentence-transformers" if self._saved.pooling else LIBRARIES[self.format]
        tag = PIPELINE_TAGS.get(self._saved.task)
        if tag and self._usage.takes_images:
            tag = "image-text-to-text"
        pipeline = {"pipeline_tag": tag} if tag else {}
        return {"library_name": library, **base, **license, **pipeline, "tags": tags}

    def _render_summary(self) -> str:
        what = "An adapter of" if self.format in ADAPTER_FORMATS else "A model derived from"
        return f"{what} {self._render_base()}."

    def _render_base(self) -> str:
        if not self.base.id:
            return "a model that is not public"
        return f"`{self.base.id}`" + (f" ({self.base.modification})" if self.base.modification else "")

    def _render_sections(self) -> Iterator[str]:
        yield "## Training details\n\n" + _render_table(("", ""), self._list_training_details())
        if rows := list(self._list_metrics()):
            yield "## Evaluation on held-out data\n\n" + _render_table(("metric", "this model", "base model", ""), rows)
        yield "## Usage\n\n" + "\n\n".join(self._render_usage())

    def _list_training_details(self) -> Iterator[tuple[str, str]]:
        plan = self._plan
        fields = self._fields()
        if digest := self._saved.base.digest:
            yield "base model weights", f"SHA-256 `{digest}`"
        if quantization := self._saved.base.quantization:
            yield "base model quantization", f"`{quantization}` during training"
        if fields:
            yield "method", f"`{fields.get('method.name')}`"
            sources = (format_data_name(str(item.get("source"))) for item in fields.get("data.train") or ())
            names = ", ".join(f"`{source}`" for source in sources)
            data = plan["data"]
            yield "data", f"{names}: {data['train_examples']:,} examples, SHA-256 `{data['digest']}`"
            settings = ", ".join(f"{key.partition('.')[2]} {fields[key]}" for key in HYPERPARAMETERS if key in fields)
            yield "hyperparameters", f"{settings}, {plan['steps']} steps"
        if adapter := self._adapter:
            adapter_fields = {key: adapter[key] for key in ADAPTER_FIELDS if adapter.get(key)}
            yield "adapter", "; ".join(f"{key} {_format_value(value)}" for key, value in adapter_fields.items())
        if parameters := self.artifact.metrics.get("model.parameters"):
            trained = self.artifact.metrics.get("model.trainable_parameters")
            yield "parameters", human_count(parameters) + (f", {human_count(trained)} trainable" if trained else "")
        yield "artifact", f"`{self.artifact.ref}`"

    def _list_metrics(self) -> Iterator[tuple[str, str, str, str]]:
        metrics = self.artifact.metrics
        for name, value in metrics.items():
            if name.startswith("eval.") and name != "eval.seconds":
                base_value = metrics.get("base." + name.removeprefix("eval."))
                metric = METRICS.get(name)
                shown = f"{base_value:.4g}" if base_value is not None else ""
                yield name.removeprefix("eval."), f"{value:.4g}", shown, metric.help if metric else ""

    def _render_usage(self) -> Iterator[str]:
        yield from self._usage.paragraphs
        if self.format.startswith("gguf"):
            return
        if self._saved.task == "reward":
            yield "With lmray, as a reward of `grpo` or `raft`:"
            yield f"```yaml\nrewards: [{{name: model, source: {self.repo}}}]\n```"
            return
        yield "With lmray, to evaluate, serve or fine-tune it:"
        base_flag = f" --base {self.base.source or 'FOLDER'}" if self.format == "peft" else ""
        yield f"```sh\nlmray artifacts add {HUB_PREFIX}{self.repo} --name {self.artifact.name}{base_flag}\n```"

    def _fields(self) -> Mapping[str, Any]:
        return self._plan.get("fields", {})

    @cached_property
    def _plan(self) -> Mapping[str, Any]:
        """What the card shows of the training, in the form of a plan. Empty if that is unknown."""
        if not self.artifact.run_key:
            return {}
        store = self.artifacts.store
        if (recipe := read_recipe(store, self.artifact)) is not None:
            return _select_public_facts(recipe)

        for key in store.list("runs"):
            plan = read_store_json(store, key) if key.endswith(f"/{RunFolder.PLAN}") else None
            if isinstance(plan, dict) and plan.get("run_key") == self.artifact.run_key and "fields" in plan:
                return plan
        return {}

    @cached_property
    def _adapter(self) -> Mapping[str, Any]:
        return json.loads(self.artifacts.read_file(self.artifact, ADAPTER_CONFIG) or b"{}")


def _select_public_facts(recipe: VersionRecipe) -> dict[str, Any]:
    """The few values of `recipe` that a card shows. The recipe itself is never published."""
    if not recipe.facts:  # it is a federation's
        return {}
    keys = ("method.name", "data.train", *HYPERPARAMETERS)
    fields = {key: value for key in keys if (value := get_value(recipe.job, key.split("."))) is not None}
    data = {"train_examples": recipe.facts["train_examples"], "digest": recipe.facts["data_digest"]}
    return {"fields": fields, "data": data, "steps": recipe.facts["steps"]}


def format_data_name(source: str) -> str:
    """The public name of a data source, or else its file name without the path."""
    if _PUBLIC_DATA.fullmatch(source):
        return redact_urls(source)
    return re.split(r"[?#]", source)[0].replace("\\", "/").rstrip("/").rpartition("/")[2]


def _render_table(head: tuple[str, ...], rows: Iterable[Iterable[object]]) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join("| " + " | ".join(str(cell).replace("|", "\\|") for cell in line) + " |" for line in lines)


def _format_value(value: object) -> str:
    """Lists of modules are reduced to their distinct names, which repeat in every layer."""
    if not isinstance(value, list):
        return str(value)
    return ", ".join(dict.fromkeys(str(item).rpartition(".")[2] for item in value))


@dataclass(frozen=True)
class PublicModel:
    """Public identity of a model, without local paths."""

    id: str | None = None
    """The model's Hub id, if any."""
    source: str | None = None
    """A source that lmray resolves on any machine: a built-in name or a Hub id."""
    modification: str | None = None
    """How the model differs from the one that `id` names."""
    license: str | None = None
    """The Hub's license identifier, if known."""


def find_public_model(source: str | None, artifacts: Artifacts) -> PublicModel:
    """The public identity of a `model.source`: empty if it is local only, and its origin's if it is registered."""
    if source is None:
        return PublicModel()
    if source.startswith(ARTIFACT_PREFIX):
        return _find_artifact_origin(source.removeprefix(ARTIFACT_PREFIX), artifacts)
    if source.startswith(HUB_PREFIX):
        return PublicModel(*[HubLocation.parse(source).repo] * 2)
    path = PurePath(source)
    name = path.name if path.parent.name == CONVERTED else source
    if name in BUILTIN_MODELS:
        model = BUILTIN_MODELS[name]
        origin, _, modification = model.origin.partition(", ")
        return PublicModel(origin, name, modification or None, model.license.lower())
    if repo := parse_cached_repo_id(path):
        return PublicModel(repo, repo)
    if _ID.fullmatch(source) and not Path(source).exists():
        return PublicModel(source, source)
    return PublicModel()


def _find_artifact_origin(ref: str, artifacts: Artifacts) -> PublicModel:
    try:
        artifact = artifacts.find(ref)
    except ArtifactError:
        return PublicModel()
    origin = str(artifact.origin.get("source", ""))
    is_hub_model = origin.startswith(HUB_PREFIX) and SavedBase.needed_by(artifact) is None
    source = origin if is_hub_model else SavedBase.from_artifact(artifact).source
    ancestor = find_public_model(source, artifacts)
    if source == origin:
        return ancestor
    return PublicModel(ancestor.id, None, f"further fine-tuned, registered as `{artifact.ref}`", ancestor.license)
