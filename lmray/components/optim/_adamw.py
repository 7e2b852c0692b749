"""Base class of the AdamW variants: their shared hyperparameters."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from lmray.components.optim.base import OptimizerConfig


class AdamwConfig(OptimizerConfig):
    """An AdamW variant. The defaults are PyTorch's."""

    beta1: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.9
    """Decay of the gradient's moving average (`adam_beta1`)."""
    beta2: Annotated[float, Field(ge=0.0, lt=1.0)] = 0.999
    """Decay of the squared gradient's moving average (`adam_beta2`)."""
    eps: Annotated[float, Field(gt=0.0)] = 1e-8
    """Term added to the denominator of the update (`adam_epsilon`)."""

    @property
    def optimizer_kwargs(self) -> dict[str, Any]:
        return {"betas": (self.beta1, self.beta2), "eps": self.eps}
