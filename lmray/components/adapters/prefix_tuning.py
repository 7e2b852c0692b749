"""Prefix tuning: trains the keys and values of virtual tokens in every layer; the model stays frozen.

Li & Liang, "Prefix-Tuning: Optimizing Continuous Prompts for Generation", arXiv 2101.00190, equation 3, via `peft`.
Differs from the paper in: keys and values are trained directly, without the reparameterization network.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.adapters._prompt import PromptAdapter

if TYPE_CHECKING:
    from peft import PrefixTuningConfig


class PrefixTuning(PromptAdapter):
    """Learned keys and values before the prompt."""

    def config(self) -> PrefixTuningConfig:
        from peft import PrefixTuningConfig

        return PrefixTuningConfig(num_virtual_tokens=self.num_virtual_tokens, task_type="CAUSAL_LM")
