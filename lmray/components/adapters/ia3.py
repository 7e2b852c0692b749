"""IA3: keys, values and the MLP's inner activations are rescaled by learned per-channel vectors.

Liu et al., "Few-Shot Parameter-Efficient Fine-Tuning is Better and Cheaper than In-Context Learning", arXiv 2205.05638,
section 3.3, via `peft`.
Differs from the paper in: nothing; its auxiliary losses are not part of the adapter.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic import model_validator

from lmray.components.adapters._peft import PeftAdapter
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from peft import IA3Config

    from lmray.components.adapters._targets import TargetResolver


class Ia3(PeftAdapter):
    """Learned per-channel scaling of activations."""

    target_modules: tuple[str, ...] = ()
    """Linear layers whose output or input is scaled. Default: the paper's, if `peft` knows the architecture."""
    feedforward_modules: tuple[str, ...] = ()
    """The subset of `target_modules` whose input is scaled, such as `down_proj`."""

    @model_validator(mode="after")
    def _check_feedforward_modules(self):
        if missing := sorted(set(self.feedforward_modules) - set(self.target_modules)):
            raise ValueError(f"`{missing[0]}` is only in `feedforward_modules`; hint: add it to `target_modules`")
        return self

    def config(self) -> IA3Config:
        from peft import IA3Config

        if not self.target_modules:
            return IA3Config(task_type="CAUSAL_LM")
        targets = list(self.target_modules)
        feedforward = list(self.feedforward_modules)
        return IA3Config(target_modules=targets, feedforward_modules=feedforward, task_type="CAUSAL_LM")

    def _resolve_targets(self, config: Any, resolver: TargetResolver) -> None:
        from lmray.models.peft_internals import (
            TRANSFORMERS_MODELS_TO_IA3_FEEDFORWARD_MODULES_MAPPING,
            TRANSFORMERS_MODELS_TO_IA3_TARGET_MODULES_MAPPING,
        )

        if not self.target_modules:
            model_config = resolver.model.config
            if resolver.parts.non_language:  # `peft` would look up the outer `model_type`
                model_config = model_config.get_text_config()
            model_type = model_config.model_type
            if model_type not in TRANSFORMERS_MODELS_TO_IA3_TARGET_MODULES_MAPPING:
                found = f"`peft` has no default for `{model_type}`"
                raise ConfigError("adapter.target_modules", found, hint=_suggest_targets(resolver))
            if resolver.parts.non_language:
                config.target_modules = set(TRANSFORMERS_MODELS_TO_IA3_TARGET_MODULES_MAPPING[model_type])
                config.feedforward_modules = set(TRANSFORMERS_MODELS_TO_IA3_FEEDFORWARD_MODULES_MAPPING[model_type])
        super()._resolve_targets(config, resolver)


def _suggest_targets(resolver: TargetResolver) -> str:
    """The paper's layers, as far as the trained parts of the model have them."""
    names = {name.rpartition(".")[2] for name, _ in resolver.model.named_modules() if resolver.is_allowed(name)}
    targets = [name for name in ("k_proj", "v_proj", "qkv_proj", "down_proj") if name in names]
    if not targets:
        return "name its linear layers for keys and values, or set `adapter: lora`"
    hint = f"set `target_modules: [{', '.join(targets)}]`"
    if "down_proj" in targets:
        hint += " and `feedforward_modules: [down_proj]`"
    return hint
