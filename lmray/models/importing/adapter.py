"""An adapter that another program saved, checked against its base model without loading either: its config must build
on the model, and its weights must be those that the config asks for."""

from __future__ import annotations

import shlex
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import torch
from peft import PeftConfig, PeftType, get_peft_model, get_peft_model_state_dict
from safetensors import safe_open

from lmray.errors import ArtifactError
from lmray.models.importing.folder import Asked, quoted
from lmray.models.loading.load import load_empty_model, load_model
from lmray.models.loading.source import FoundModel, check_readable
from lmray.models.quiet import quiet
from lmray.models.rope import RopeScaling
from lmray.storage.files import read_json

CONFIG, WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
TASK = "CAUSAL_LM"
Shapes = Mapping[str, tuple[int, ...]]
T = TypeVar("T")


def read_adapter_config(folder: Path) -> dict[str, Any]:
    """Raises ArtifactError where it cannot be read, or is of no adapter for a language model."""
    found = read_json(folder / CONFIG, hint="copy the adapter again")
    kind = found.get("peft_type") if isinstance(found, dict) else None
    if kind not in set(PeftType) - {PeftType.XLORA}:  # which is made of other adapters, that its config has loaded
        known = ", ".join(sorted({str(one.value) for one in PeftType} - {"XLORA"}))
        raise ArtifactError(str(folder / CONFIG), f"`peft_type` is {kind!r}", allowed=known)
    if found.get("task_type") not in (None, TASK):
        raise ArtifactError(str(folder / CONFIG), f"is for the task {found['task_type']}", allowed=TASK)
    return found


@dataclass(frozen=True)
class ForeignAdapter:
    """The adapter in `folder`, on the model `base`."""

    folder: Path
    base: FoundModel

    def check(self, asked: Asked, *, others: Callable[[], str]) -> None:
        """Raises ArtifactError where its weights are damaged, or not those of an adapter on its base. `others` says
        which other base to try."""
        found = self._found()
        try:
            expected = self._of_attached(_shapes)
        except (ValueError, TypeError, LookupError, RuntimeError, AttributeError) as error:
            raise self._misfit((str(error).strip().splitlines() or [type(error).__name__])[0][:300], others()) from None
        ends = self._ends()
        for name, shape in found.items():
            if name in ends and shape[0] != ends[name][0] and shape[1:] == ends[name][1:]:
                raise self._resized(shape[0], ends[name][0], asked)
        found = {name: shape for name, shape in found.items() if name in expected or shape != ends.get(name)}
        if found != expected:
            self._check_names(found, expected, others)
        self._check_numbers()

    def is_mergeable(self) -> bool:
        """Whether it can become a part of its base's weights."""
        if self._config().is_prompt_learning:
            return False
        try:
            self._of_attached(lambda model: model.merge_and_unload())
        except (RuntimeError, AttributeError, ValueError):
            return False
        return True

    def empty_base(self) -> Any:
        """The base without weights, its positions as the adapter's."""
        return load_empty_model(self.base.folder, rope_scaling=RopeScaling.beside(self.folder))

    def _of_attached(self, ask: Callable[[Any], T]) -> T:
        """What `ask` says of the base with the adapter's layers: without weights, but for the few kinds of adapters
        that compute with them as they are built."""
        with quiet(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                with torch.device("meta"):
                    return ask(get_peft_model(self.empty_base(), self._config()))
            except RuntimeError:
                scaling = RopeScaling.beside(self.folder)
                return ask(
                    get_peft_model(load_model(self.base.folder, "float32", rope_scaling=scaling), self._config())
                )

    def _config(self) -> PeftConfig:
        config = PeftConfig.from_pretrained(str(self.folder))
        if isinstance(getattr(config, "init_lora_weights", None), str):  # made of weights that may not be there
            config.init_lora_weights = True  # type: ignore[attr-defined]
        config.task_type = TASK  # type: ignore[assignment]
        return config

    def _found(self) -> Shapes:
        check_readable(self.folder / WEIGHTS)
        with safe_open(self.folder / WEIGHTS, framework="pt") as file:
            return {name: tuple(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118

    def _ends(self) -> Shapes:
        """Embedding and head by the names that PEFT saves them under, of its own accord, where they were resized or
        have a LoRA."""
        model = self.empty_base()
        ends = {id(end) for end in (model.get_input_embeddings(), model.get_output_embeddings())}
        return {
            f"base_model.model.{name}{inner}.weight": tuple(module.weight.shape)
            for name, module in model.named_modules()
            for inner in ("", ".base_layer", ".modules_to_save", ".original_module")
            if id(module) in ends
        }

    def _check_names(self, found: Shapes, expected: Shapes, others: Callable[[], str]) -> None:
        for name in sorted(found.keys() & expected.keys()):
            if found[name] != expected[name]:
                found_one = f"`{name}` has shape {list(found[name])}, not {list(expected[name])}"
                raise self._misfit(found_one, others())
        path, odd = str(self.folder / WEIGHTS), sorted(found.keys() - expected.keys())
        if odd:
            found_more = f"holds `{odd[0]}`, which {CONFIG} does not ask for"
            raise ArtifactError(path, found_more, hint="the two files are of different adapters: copy both again")
        lost = sorted(expected.keys() - found.keys())
        found_less = f"lacks {len(lost)} of {len(expected)} tensors, first `{lost[0]}`"
        raise ArtifactError(path, found_less, hint="it was not saved whole: save it again")

    def _check_numbers(self) -> None:
        with safe_open(self.folder / WEIGHTS, framework="pt") as file:
            for name in file.keys():  # noqa: SIM118
                if not torch.isfinite(file.get_tensor(name)).all():
                    found = f"`{name}` holds NaN or infinity"
                    raise ArtifactError(str(self.folder / WEIGHTS), found, hint="take an earlier checkpoint")

    def _misfit(self, found: str, hint: str) -> ArtifactError:
        allowed = f"an adapter of `{self.base.source}`"
        return ArtifactError(f"adapter in {self.folder}", found, allowed=allowed, hint=hint)

    def _resized(self, found: int, rows: int, asked: Asked) -> ArtifactError:
        """Tokens were added to its base while it was trained, which are in no model that could be named."""
        merged = f"{self.folder.name}-merged"
        tokenizer = self.folder if (self.folder / "tokenizer_config.json").is_file() else self.base.folder
        program = (
            "from transformers import AutoModelForCausalLM as M, AutoTokenizer as T; from peft import PeftModel as P; "
            f"m = M.from_pretrained({quoted(self.base.folder)}); m.resize_token_embeddings({found}); "
            f"P.from_pretrained(m, {quoted(self.folder)}).merge_and_unload().save_pretrained({quoted(merged)}); "
            f"T.from_pretrained({quoted(tokenizer)}).save_pretrained({quoted(merged)})"
        )
        command = f"{shlex.join(['python', '-c', program])} && {replace(asked, base=None).again(source=merged)}"
        said = f"was trained with {found} tokens, and `{self.base.source}` has {rows}"
        hint = f"merge it, and add the whole model: {command}"
        return ArtifactError(f"adapter in {self.folder}", said, allowed=f"{rows} tokens", hint=hint)


def _shapes(model: Any) -> dict[str, tuple[int, ...]]:
    """Of the tensors that PEFT saves of `model`."""
    state = get_peft_model_state_dict(model, save_embedding_layers=False)
    return {name: tuple(tensor.shape) for name, tensor in state.items()}
