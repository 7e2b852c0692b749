"""Partial fine-tuning: trains some of the model's own weights, freezes the rest, and saves a full model."""

from __future__ import annotations

from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field, PrivateAttr, model_validator

from lmray.components.adapters._whole import FullModelAdapter, find_decoder_layer_list
from lmray.errors import ConfigError, did_you_mean

if TYPE_CHECKING:
    import torch

    from lmray.components.adapters._targets import TargetResolver


class Partial(FullModelAdapter):
    """Fine-tuning of the last layers, or of weights selected by name."""

    last_n: Annotated[int, Field(ge=1)] = 2
    """Number of decoder layers to train, counted from the output. Cannot be combined with `train_layers`."""
    train_layers: tuple[str, ...] = ()
    """Modules or parameters to train, by dotted name; `*` is a wildcard: `lm_head`, `model.layers.1`, `*.mlp`."""

    _has_new_head: bool = PrivateAttr(default=False)

    @model_validator(mode="after")
    def _check_exclusive(self):
        # The default passes, because a stored or changed job spells out all its fields.
        if self.train_layers and self.last_n != type(self).model_fields["last_n"].default:
            raise ValueError("sets both `last_n` and `train_layers`; hint: set only one")
        return self

    def with_head(self) -> Partial:
        changed = self.model_copy()
        changed._has_new_head = True
        return changed

    def attach(self, model: torch.nn.Module, *, seed: int) -> torch.nn.Module:
        from lmray.components.adapters._targets import TargetResolver

        resolver = TargetResolver(model, self._trained_parts, self._target_rule)
        selected = self._select_by_name(resolver) if self.train_layers else self._select_last_layers(model)
        for part in self._trained_parts:  # in full, unless `train_layers` selects within it
            if set(selected).isdisjoint(weights := resolver.list_weights(part).values()):
                selected += weights
        if self._has_new_head:
            pretrained: Any = model
            selected += pretrained.get_output_embeddings().parameters()
        return self._unfreeze(model, selected)

    def _select_last_layers(self, model: torch.nn.Module) -> list[torch.nn.Parameter]:
        layers = find_decoder_layer_list(model)
        if self.last_n > len(layers):
            raise ConfigError("adapter.last_n", f"is {self.last_n}", allowed=f"1 to {len(layers)}, the model's layers")
        return [parameter for layer in layers[-self.last_n :] for parameter in layer.parameters()]

    def _select_by_name(self, resolver: TargetResolver) -> list[torch.nn.Parameter]:
        model = resolver.model
        parameters = dict(model.named_parameters(remove_duplicate=False))
        selected = []
        for pattern in self.train_layers:
            names = resolver.select(parameters, partial(_matches, pattern=pattern), "adapter.train_layers", pattern)
            matched = [parameters[name] for name in names]
            if not matched:
                modules = [name for name, _ in model.named_modules()]
                hint = did_you_mean(pattern, [*modules, *parameters]) or "`*` is a wildcard: `*.mlp`"
                raise ConfigError("adapter.train_layers", f"`{pattern}` matches no weight of the model", hint=hint)
            selected += matched
        return selected


def _matches(name: str, pattern: str) -> bool:
    """Whether `pattern` matches the parameter `name` or one of its parent modules."""
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
