"""Prompt tuning: trains the embeddings of virtual tokens before every sequence; the model stays frozen.

Lester et al., "The Power of Scale for Parameter-Efficient Prompt Tuning", arXiv 2104.08691, section 2, via `peft`.
Differs from the paper in: the embeddings are initialized randomly, not from words.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from lmray.components.adapters._prompt import PromptAdapter

if TYPE_CHECKING:
    from peft import PromptTuningConfig


class PromptTuning(PromptAdapter):
    """Learned embeddings before the prompt."""

    def config(self) -> PromptTuningConfig:
        from peft import PromptTuningConfig

        return PromptTuningConfig(num_virtual_tokens=self.num_virtual_tokens, task_type="CAUSAL_LM")
