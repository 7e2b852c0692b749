"""The model card of a published artifact: what it was made from and how, measured how well, and how to load it. Never a
row of its data, nor a path of this machine."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import yaml

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.artifacts.stages import read_document
from lmray.metrics.names import METRICS
from lmray.models.exporting.public_ids import PublicModel, public_model
from lmray.models.loading.hub import HUB
from lmray.units import human_count

LIBRARIES = {"peft": "peft", "hf": "transformers", "gguf": "gguf"}
"""By format, as the Hub calls them."""
SETTINGS = (
    "data.max_length", "train.learning_rate", "train.optim.name", "train.lr_scheduler_type.name",
    "train.per_device_train_batch_size", "train.gradient_accumulation_steps", "train.num_train_epochs", "train.seed",
)  # fmt: skip
"""What of a job is told; none can hold a path."""
ADAPTER = (
    "peft_type", "r", "lora_alpha", "lora_dropout", "target_modules", "use_rslora", "use_dora", "modules_to_save",
    "num_virtual_tokens",
)  # fmt: skip
_NAMED = re.compile(r"[a-z]+:(?![/\\])\S+")
"""Data that is called the same everywhere, like `pypi:bfcl-eval` and `hf:OWNER/NAME`."""


@dataclass(frozen=True)
class Card:
    """Of `artifact`, published as `repo` in `format`; `folder` holds its files."""

    kept: Artifacts
    artifact: Artifact
    repo: str
    format: str
    folder: Path

    def text(self) -> str:
        head = yaml.safe_dump(self._front_matter(), sort_keys=False, allow_unicode=True)
        parts = [f"# {self.repo.partition('/')[2]}", self._lead(), *self._sections()]
        return f"---\n{head}---\n\n" + "\n\n".join(parts) + "\n"

    @cached_property
    def base(self) -> PublicModel:
        return public_model(self.artifact.base.get("source"), self.kept)

    def _front_matter(self) -> dict[str, Any]:
        relation = "adapter" if self.format == "peft" else "finetune"
        base = {"base_model": self.base.id, "base_model_relation": relation} if self.base.id else {}
        method = str(self._fields().get("method.name", "")) or None
        kind = str(self._adapter.get("peft_type", "")).lower() or None
        tags = [tag for tag in ("lmray", method, kind) if tag]
        license = {"license": self.base.license} if self.base.license else {}
        return {
            "library_name": LIBRARIES[self.format],
            **base,
            **license,
            "pipeline_tag": "text-generation",
            "tags": tags,
        }

    def _lead(self) -> str:
        what = "An adapter" if self.format == "peft" else "A model"
        return f"{what} {'of' if self.format == 'peft' else 'made from'} {self._base_text()}."

    def _base_text(self) -> str:
        if not self.base.id:
            return "a model that is not public"
        return f"`{self.base.id}`" + (f" ({self.base.changed})" if self.base.changed else "")

    def _sections(self) -> Iterator[str]:
        yield "## How it was made\n\n" + _table(("", ""), self._making())
        if rows := list(self._measured()):
            yield "## Measured on held-out data\n\n" + _table(("metric", "this model", "its base", ""), rows)
        yield "## How to load it\n\n" + "\n\n".join(self._loading())

    def _making(self) -> Iterator[tuple[str, str]]:
        plan, fields = self._plan, self._fields()
        if digest := self.artifact.base.get("digest"):
            yield "weights of the base", f"SHA-256 `{digest}`"
        if fields:
            yield "method", f"`{fields.get('method.name')}`"
            names = ", ".join(f"`{data_name(str(one.get('source')))}`" for one in fields.get("data.train") or ())
            data = plan["data"]
            yield "data", f"{names}: {data['train_examples']:,} examples, SHA-256 `{data['digest']}`"
            settings = ", ".join(f"{key.partition('.')[2]} {fields[key]}" for key in SETTINGS if key in fields)
            yield "settings", f"{settings}, {plan['steps']} steps"
        if adapter := self._adapter:
            told = {key: adapter[key] for key in ADAPTER if adapter.get(key)}
            yield "adapter", "; ".join(f"{key} {_plain(value)}" for key, value in told.items())
        if parameters := self.artifact.metrics.get("model.parameters"):
            trained = self.artifact.metrics.get("model.trainable_parameters")
            yield (
                "parameters",
                human_count(parameters) + (f", {human_count(trained)} of them trained" if trained else ""),
            )
        yield "artifact", f"`{self.artifact.ref}`"

    def _measured(self) -> Iterator[tuple[str, str, str, str]]:
        metrics = self.artifact.metrics
        for name, value in metrics.items():
            if name.startswith("eval.") and name != "eval.seconds":
                before, known = metrics.get("base." + name.removeprefix("eval.")), METRICS.get(name)
                shown = f"{before:.4g}" if before is not None else ""
                yield name.removeprefix("eval."), f"{value:.4g}", shown, known.help if known else ""

    def _loading(self) -> Iterator[str]:
        if self.format == "gguf":
            (file,) = (path.name for path in self.folder.glob("*.gguf"))
            yield f"```sh\nllama-cli --hf-repo {self.repo} --hf-file {file}\n```"
            return
        base = self.base.id or "FOLDER OF THE BASE MODEL"
        tokenizer = self.repo if (self.folder / "tokenizer_config.json").is_file() else base
        lines = ["from transformers import AutoModelForCausalLM, AutoTokenizer", ""]
        if self.format == "peft":
            lines[:1] = ["from peft import PeftModel", *lines[:1]]
            lines += [f'base = AutoModelForCausalLM.from_pretrained("{base}")']
            lines += [f'model = PeftModel.from_pretrained(base, "{self.repo}")']
        else:
            lines += [f'model = AutoModelForCausalLM.from_pretrained("{self.repo}")']
        yield "```python\n" + "\n".join([*lines, f'tokenizer = AutoTokenizer.from_pretrained("{tokenizer}")']) + "\n```"
        yield "With lmray, to evaluate it, serve it and train on from it:"
        said = f" --base {self.base.source or 'FOLDER'}" if self.format == "peft" else ""
        yield f"```sh\nlmray artifacts add {HUB}{self.repo} --name {self.artifact.name}{said}\n```"

    def _fields(self) -> Mapping[str, Any]:
        return self._plan.get("fields", {})

    @cached_property
    def _plan(self) -> Mapping[str, Any]:
        """The plan of the run that made it; empty where it is not in the store."""
        if not self.artifact.run_key:
            return {}
        store = self.kept.store
        for key in store.list("runs"):
            plan = read_document(store, key) if key.endswith("/plan.json") else None
            if isinstance(plan, dict) and plan.get("run_key") == self.artifact.run_key and "fields" in plan:
                return plan
        return {}

    @cached_property
    def _adapter(self) -> Mapping[str, Any]:
        if self.artifact.kind != "adapter":
            return {}
        return json.loads((self.kept.checkout(self.artifact) / "adapter_config.json").read_text(encoding="utf-8"))


def data_name(source: str) -> str:
    """`source` of a job without the place where it lies: its name alone, but for what is called the same everywhere."""
    if _NAMED.fullmatch(source):
        return source
    return re.split(r"[?#]", source)[0].replace("\\", "/").rstrip("/").rpartition("/")[2]


def _table(head: tuple[str, ...], rows: Any) -> str:
    lines = [head, tuple("---" for _ in head), *rows]
    return "\n".join("| " + " | ".join(str(cell).replace("|", "\\|") for cell in line) + " |" for line in lines)


def _plain(value: Any) -> str:
    """Of modules their kinds: a model has the same in every layer."""
    if not isinstance(value, list):
        return str(value)
    return ", ".join(dict.fromkeys(str(one).rpartition(".")[2] for one in value))
