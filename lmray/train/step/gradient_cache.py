"""Gradient caching, for a loss that couples all rows of a step, whichever micro-batch and rank they are on.

Gao et al., "Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup", arXiv 2101.06983, section 3.3.
Differs from the paper in: the last micro-batch keeps its graph, so with one micro-batch nothing is computed twice.
Shapes: E texts of this rank, A of all ranks, D the embedding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import torch
import torch.distributed as dist

from lmray.components.methods.base import StepLosses
from lmray.components.sharding.base import ParallelModel
from lmray.data.batching.batch import Batch


def iterate_surrogate_losses(
    batches: Sequence[Batch],
    num_real: int,
    pool: Callable[[Batch], torch.Tensor],
    step_losses: StepLosses,
    parallel: ParallelModel,
) -> Iterator[torch.Tensor]:
    """For each of `batches`, last first, a scalar with that micro-batch's part of the gradient of the summed loss.
    Their values add up to that loss over all ranks. Those after the first `num_real` are dummies. Collective."""
    *others, last = batches
    device = last.input_ids_BT.device
    devices = [device] if device.type == "cuda" else []
    with torch.random.fork_rng(devices, enabled=bool(others)):  # the second pass draws the same dropout masks
        with torch.no_grad():
            outputs = [pool(batch) for batch in others]
        outputs.append(pool(last))
    sizes = torch.tensor([len(row) for batch in batches[:num_real] for row in batch.lengths], dtype=torch.int64)
    num_texts = int(sizes.sum())
    all_sizes, _ = _gather(sizes, parallel)
    outputs_AD, start = _gather(torch.cat(outputs).detach()[:num_texts], parallel)
    extras = {}
    for name in last.extras:  # not all have one value for each text
        num_values = sum(len(batch.extras[name]) for batch in batches[:num_real])
        extras[name], _ = _gather(torch.cat([batch.extras[name] for batch in batches])[:num_values], parallel)
    loss = step_losses(outputs_AD.requires_grad_(), all_sizes.tolist(), extras).sum()
    gradients_ED = outputs_AD.new_zeros(sum(map(len, outputs)), outputs_AD.shape[1])
    gradients_ED[:num_texts] = torch.autograd.grad(loss, outputs_AD)[0][start : start + num_texts]
    *gradients, last_gradient = gradients_ED.split([len(output) for output in outputs])
    yield _make_surrogate(outputs.pop(), last_gradient) + loss.detach() * num_texts / len(outputs_AD)
    for batch, gradient in zip(others, gradients, strict=True):
        yield _make_surrogate(pool(batch), gradient)


def _make_surrogate(outputs_ED: torch.Tensor, gradients_ED: torch.Tensor) -> torch.Tensor:
    """Zero, with the gradient `gradients_ED` for `outputs_ED`."""
    return ((outputs_ED - outputs_ED.detach()) * gradients_ED).sum()


def _gather(own: torch.Tensor, parallel: ParallelModel) -> tuple[torch.Tensor, int]:
    """The rows of all ranks in their order, and where this rank's start. Only host tensors are waited for."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return own, 0
    counts = torch.zeros(dist.get_world_size(), dtype=torch.int64)
    counts[dist.get_rank()] = len(own)
    counts = parallel.all_reduce_tensor(counts)
    start = int(counts[: dist.get_rank()].sum())
    table = own.new_zeros(int(counts.sum()), *own.shape[1:])
    table[start : start + len(own)] = own
    return parallel.all_reduce_tensor(table), start
