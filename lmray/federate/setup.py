"""The inputs that a federation needs before its first round."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.federate.messages import SecureMean, TrainRequest
from lmray.federate.plan import SiteCapacity
from lmray.models.call import ModelCall

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from lmray.evaluate.rivals import RunEvaluation

logger = get_logger(__name__)


@dataclass
class FederationSetup:
    """The sites' capacities and the description of the model."""

    capacities: tuple[SiteCapacity, ...]
    base: Mapping[str, Any]
    """The base-model record of the artifact."""
    config: Mapping[str, Any]
    """PEFT config of the job's adapter."""
    tokenizer: PreTrainedTokenizerBase
    """Saved with the final adapter."""
    layers: Mapping[str, tuple[int, int]]
    """Output and input features of the adapted layers."""
    digest: str
    """Digest of the model and tokenizer that every site must have."""
    log: Callable[[str], None] = logger.info
    aggregate_securely: Callable[[Mapping[str, TrainRequest], Mapping[str, int]], SecureMean] | None = None
    """Securely aggregates the updates that the given requests produced, with the given weights.
    None: each site sends its update in the clear."""
    call: ModelCall | None = None
    """How the model is called. None: as far as the job tells it."""
    run_evaluation: RunEvaluation | None = None
    """Runs an evaluation job with the coordinator's store. None if the validation rows stay at the sites."""
