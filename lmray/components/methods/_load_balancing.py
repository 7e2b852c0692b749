"""The load-balancing loss of a mixture of experts, added to the gradient of any objective.

Fedus et al., "Switch Transformers", arXiv 2101.03961, equations 4 to 6: E times the sum over the E experts of f P,
where f is the number of times an expert is chosen per token and P its mean router probability. It is k, the number of
experts per token, if the load is even.
Differs from the paper in: as in `transformers`, f and P are means over all layers together, and f counts all k choices.

f and P are those of one micro-batch without its padding, so unlike the objective the loss depends on how a step is
split: smaller micro-batches balance more strictly. Each is weighted by its share of the objective's count.

Shapes: N tokens of the micro-batch, E experts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from lmray.components.methods.base import Objective, Policy
from lmray.data.batching.batch import Batch
from lmray.errors import ConfigError
from lmray.models.experts import find_expert_layers, get_top_k
from lmray.models.kinds import unwrap_peft

if TYPE_CHECKING:
    pass


def compute_load_balancing_loss(logits: Sequence[torch.Tensor], mask_N: torch.Tensor, top_k: int) -> torch.Tensor:
    """The loss from each layer's (N, E) router `logits`. Each token counts `mask_N` times."""
    num_experts = logits[0].shape[-1]
    chosen_E = probability_E = torch.zeros(num_experts, device=mask_N.device)
    for logits_NE in logits:
        probabilities_NE = logits_NE.reshape(-1, num_experts).float().softmax(dim=-1)
        chosen_NE = torch.zeros_like(probabilities_NE).scatter_(1, probabilities_NE.topk(top_k).indices, 1.0)
        chosen_E = chosen_E + (chosen_NE * mask_N[:, None]).sum(dim=0)
        probability_E = probability_E + (probabilities_NE * mask_N[:, None]).sum(dim=0)
    rows = (len(logits) * mask_N.sum()).clamp(min=1)
    return num_experts * (chosen_E / rows * probability_E / rows).sum()


class LoadBalancing:
    """Records the router logits of `model`, and adds `coefficient` times their loss to an objective. Raises ConfigError
    if the model has no router."""

    def __init__(self, model: Any, coefficient: float):
        base = unwrap_peft(model)
        top_k = get_top_k(model.config)
        routers = [base.get_submodule(layer.router) for layer in find_expert_layers(model) if layer.router]
        if not routers or top_k is None:
            found = f"is set, but `{model.config.model_type}` has no routed experts that lmray knows"
            raise ConfigError("train.router_aux_loss_coef", found, hint="remove it")
        self.coefficient = coefficient
        self._top_k = top_k
        recorder = (getattr(base.get_decoder(), "_can_record_outputs", None) or {}).get("router_logits")
        self._index: int = getattr(recorder, "index", 0)
        self._logits: list[torch.Tensor] | None = None
        self._losses: list[tuple[torch.Tensor, int]] = []
        for router in routers:  # Gemma 4's returns probabilities, so its projection is read
            getattr(router, "proj", router).register_forward_hook(torch.compiler.disable(self._record))

    def _record(
        self, _router: torch.nn.Module, _args: tuple[object, ...], output: torch.Tensor | tuple[torch.Tensor, ...]
    ) -> None:
        """Computes nothing: gradient checkpointing must see the same operations when it recomputes the layer."""
        if self._logits is not None and torch.is_grad_enabled():
            self._logits.append(output if isinstance(output, torch.Tensor) else output[self._index])

    def wrap_objective(self, objective: Objective) -> Objective:
        """`objective` with the same value, and the gradient of both losses."""

        def loss(policy: Policy, batch: Batch) -> torch.Tensor:
            logits = self._logits = []
            try:
                loss_sum = objective.loss(policy, batch)
            finally:
                self._logits = None
            count = objective.count(batch)
            weighted = count * compute_load_balancing_loss(logits, batch.computed_token_counts, self._top_k)
            self._losses.append((weighted.detach(), count))
            return loss_sum + self.coefficient * (weighted - weighted.detach())

        return replace(objective, loss=loss)

    def pop_metrics(
        self, num_batches: int, num_dummy: int, all_reduce_sum: Callable[[float], float]
    ) -> dict[str, float]:
        """The mean loss, without the coefficient, of the step that just ran `num_batches` micro-batches on this rank,
        of which the last `num_dummy` do not count. Collective."""
        losses = self._losses[-num_batches:][: num_batches - num_dummy]
        self._losses = []
        total = all_reduce_sum(float(sum(weighted.double() for weighted, _ in losses)))
        count = all_reduce_sum(sum(count for _, count in losses))
        return {"train.router_aux_loss": total / count} if count else {}
