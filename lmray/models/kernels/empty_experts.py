"""Checks that an expert without tokens gets a gradient of zero, on the GPUs where that is in doubt.

On a B200, `grouped_mm` has been reported to give such an expert arbitrary gradients (pytorch/pytorch#172439). They are
finite, so nothing else in a run would notice. The report found Hopper right.

Shapes: N tokens, E experts, I inputs, O outputs.
"""

from __future__ import annotations

from itertools import accumulate

import torch

from lmray.common.logs import get_logger
from lmray.models.experts import find_expert_layers
from lmray.models.kinds import unwrap_peft
from lmray.torch_internals import multiply_groups

logger = get_logger(__name__)

BLACKWELL = (10, 0)
"""The first compute capability that is checked."""
TOKENS_BY_EXPERT = (160, 0, 2500, 450, 0, 80)
WIDTHS = (2048, 768)
"""An expert's inputs and outputs. As in the report, there are more tiles than the GPU computes at a time."""


def guard_empty_experts(model: torch.nn.Module, device: str) -> None:
    """Makes `model` compute its experts one by one, with a warning, if `device` fails the check. Ranks need not agree:
    either way a stack of experts gets one gradient."""
    if not device.startswith("cuda") or not find_expert_layers(model):
        return
    if torch.cuda.get_device_capability(device) < BLACKWELL or zeroes_empty_groups(device):
        return

    unwrap_peft(model).set_experts_implementation("eager")
    logger.warning(
        "on this GPU, `grouped_mm` of PyTorch %s gives a gradient to experts that got no token, so the experts run "
        "one by one, which is slower; hint: try a newer PyTorch",
        torch.__version__,
    )


@torch.enable_grad()
def zeroes_empty_groups(device: str, widths: tuple[int, int] = WIDTHS) -> bool:
    """Whether the backward pass of `grouped_mm` gives zeros for the weights of groups without rows."""
    num_inputs, num_outputs = widths
    num_experts = len(TOKENS_BY_EXPERT)
    x_NI = torch.ones(sum(TOKENS_BY_EXPERT), num_inputs, dtype=torch.bfloat16, device=device)
    weight_EOI = x_NI.new_ones(num_experts, num_outputs, num_inputs).requires_grad_()

    def compute_gradient(counts: tuple[int, ...]) -> torch.Tensor:
        ends_E = torch.tensor(list(accumulate(counts)), dtype=torch.int32, device=device)
        y_NO = multiply_groups(x_NI, weight_EOI.mT, ends_E)
        return torch.autograd.grad(y_NO, weight_EOI, torch.ones_like(y_NO))[0]

    # Fresh memory holds zeros, which would hide the fault. This leaves other values where the empty groups will be.
    compute_gradient((*TOKENS_BY_EXPERT[1:], TOKENS_BY_EXPERT[0]))
    gradient_EOI = compute_gradient(TOKENS_BY_EXPERT)
    return not any(gradient_EOI[index].any() for index, count in enumerate(TOKENS_BY_EXPERT) if count == 0)
