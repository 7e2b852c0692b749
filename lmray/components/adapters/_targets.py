"""Resolves a PEFT config's targets on a model with a vision tower, routed experts or Mamba layers.

PEFT matches names in the tower too, and finds experts for some architectures only. Here the targets become full names,
which select the same weights wherever the saved adapter is loaded. The configs of other models are left as they are.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch
from transformers import Conv1D

from lmray.components.adapters.base import ALL_LINEAR, TargetRule
from lmray.errors import ConfigError, did_you_mean
from lmray.models.experts import ExpertLayer, find_expert_layers
from lmray.models.kinds import ModelParts, find_parts
from lmray.models.peft_internals import check_mamba_target, check_target_module_exists

if TYPE_CHECKING:
    from peft import LoraConfig, PeftConfig


@dataclass(frozen=True)
class TargetResolver:
    """The weights of `model` that an adapter may train: those of the language model and of `trained_parts`."""

    model: Any
    trained_parts: tuple[str, ...] = ()
    rule: TargetRule = "default"

    @cached_property
    def parts(self) -> ModelParts:
        return find_parts(self.model)

    @cached_property
    def experts(self) -> list[ExpertLayer]:
        return find_expert_layers(self.model)

    def is_allowed(self, name: str) -> bool:
        return self.rule == "peft" or self.parts.find_part(name) in ("language", *self.trained_parts)

    def list_aliases(self, name: str) -> tuple[str, ...]:
        """`name` and, within the decoder of a multimodal model, its name in a text-only model: `model.layers.0`."""
        decoder = self.parts.decoder
        return (name, f"model{name.removeprefix(decoder)}") if decoder and name.startswith(f"{decoder}.") else (name,)

    def select(self, names: Iterable[str], matches: Callable[[str], object], where: str, pattern: str) -> list[str]:
        """The allowed `names` that match. Raises ConfigError if `pattern` matches only in frozen parts."""
        matched = [name for name in names if any(map(matches, self.list_aliases(name)))]
        allowed = list(filter(self.is_allowed, matched))
        if matched and not allowed:
            part = self.parts.find_part(matched[0])
            if part == "other":
                raise ConfigError(where, f"`{pattern}` matches only `{matched[0]}`, which is not run", hint="remove it")
            found = f"`{pattern}` matches only the vision {part}, which is frozen"
            raise ConfigError(where, found, hint=f"remove it, or set `model.vision.freeze_{part}=false`")
        return allowed

    def list_weights(self, part: str) -> dict[str, torch.nn.Parameter]:
        return {name: weight for name, weight in self.model.named_parameters() if self.parts.find_part(name) == part}

    def resolve_modules(self, config: Any, *, has_parameters: bool = False) -> None:
        """Replaces the targets of `config` by full names. A trained part in which they match nothing gets all its
        linear layers. `all-linear` leaves routers out. `has_parameters`: the job sets `target_parameters`, so that PEFT
        must not take a name such as `up_proj` for the experts."""
        is_all_linear = config.target_modules == ALL_LINEAR
        # PEFT refuses a Mamba model's `out_proj`, so `all-linear` leaves that layer out under every rule.
        has_forbidden = is_all_linear and self._is_forbidden(config, "out_proj")
        if self.rule == "peft" and not (has_parameters or has_forbidden):
            return
        has_exceptions = has_forbidden or (self.experts and (has_parameters or is_all_linear))
        if not (self.parts.non_language or has_exceptions):
            return
        self._resolve_modules_to_save(config)
        selected = self._match(config, config.target_modules)
        if config.target_modules and not selected:
            found = f"{config.target_modules} match no layer of the model"
            raise ConfigError("adapter.target_modules", found, hint="`all-linear` needs no names")
        for part in self.trained_parts:
            if not any(self.parts.find_part(name) == part for name in selected):
                selected |= {name for name in self._list_linears(config) if self.parts.find_part(name) == part}
        if feedforward := getattr(config, "feedforward_modules", None):
            config.feedforward_modules = self._match(config, feedforward)
        config.target_modules = selected
        if getattr(config, "layers_to_transform", None) is not None:
            config.layers_to_transform = None

    def match_parameters(self, config: LoraConfig, targets: Collection[str]) -> set[str]:
        """The full names of the parameters that end with one of `targets`, within `layers_to_transform`. Raises
        ConfigError for a target that matches no matrix."""
        names = [name for name, weight in self.model.named_parameters() if weight.dim() in (2, 3)]
        selected: set[str] = set()
        for target in targets:
            matched = self.select(names, self._make_matcher(config, {target}), "adapter.target_parameters", target)
            if not matched:
                stacked = [name for layer in self.experts for name in layer.weights]
                routers = tuple(f"{layer.router}." for layer in self.experts)
                stacked += [name for name in names if name.startswith(routers)]
                known = sorted({".".join(name.split(".")[-3:]).lstrip("0123456789.") for name in stacked})
                found = f"`{target}` matches no matrix of the model"
                hint = did_you_mean(target, known or names)
                raise ConfigError("adapter.target_parameters", found, allowed=", ".join(known) or None, hint=hint)
            selected.update(matched)
        return selected

    def list_bare_matrices(self, config: PeftConfig) -> set[str]:
        """The matrices of trained parts that have no linear layer, such as Gemma 3's projector."""
        linears = [name for name, module in self.model.named_modules() if isinstance(module, torch.nn.Linear)]
        bare = set(self.trained_parts) - set(map(self.parts.find_part, linears))
        matrices = (name for part in bare for name, weight in self.list_weights(part).items() if weight.dim() == 2)
        return {name for name in matrices if not _is_saved(config, name)}

    def _match(self, config: PeftConfig, targets: str | Collection[str]) -> set[str]:
        if targets == ALL_LINEAR:
            return set(filter(self.is_allowed, self._list_linears(config)))
        modules = dict(self.model.named_modules())
        selected = set[str]()
        listed = [targets] if isinstance(targets, str) else sorted(targets)
        for target in listed:
            matches = self._make_matcher(config, target if isinstance(targets, str) else {target})
            for name in self.select(filter(None, modules), matches, "adapter.target_modules", target):
                selected.add(f"{name}.linear" if f"{name}.linear" in modules else name)  # Gemma 4's clipped layers
        return selected

    def _make_matcher(self, config: Any, targets: str | set[str]) -> Callable[[str], object]:
        narrowed = copy(config)
        narrowed.target_modules = targets
        outside = copy(narrowed)
        outside.layers_to_transform = None  # it counts decoder layers
        find_part = self.parts.find_part
        return lambda name: check_target_module_exists(narrowed if find_part(name) == "language" else outside, name)

    def _list_linears(self, config: PeftConfig) -> list[str]:
        """All linear layers but the output head, routers, `modules_to_save`, and those that PEFT forbids."""
        head = self.model.get_output_embeddings()
        routers = tuple(f"{layer.router}." for layer in self.experts)
        return [
            name
            for name, module in self.model.named_modules()
            if isinstance(module, (torch.nn.Linear, Conv1D))
            and not (module is head or f"{name}.".startswith(routers) or _is_saved(config, name))
            and not self._is_forbidden(config, name)
        ]

    def _is_forbidden(self, config: PeftConfig, name: str) -> bool:
        """Mamba's kernels read the weight of `out_proj` without calling the layer, so they would skip an adapter."""
        try:
            check_mamba_target(config, self.model, name.rpartition(".")[2])
        except ValueError:
            return True
        return False

    def _resolve_modules_to_save(self, config: Any) -> None:
        """Spells out the `modules_to_save` that also match in a frozen part."""
        names = [name for name, _ in self.model.named_modules()]
        resolved = []
        for target in config.modules_to_save or ():
            matched = [name for name in names if f".{name}".endswith(f".{target}")]
            allowed = self.select(matched, bool, "adapter.modules_to_save", target)
            resolved += [target] if allowed == matched else allowed
        config.modules_to_save = resolved or None


def _is_saved(config: Any, name: str) -> bool:
    return any(f".{target}." in f".{name}." for target in config.modules_to_save or ())
