"""Float64 twins, from which a test derives how much of a difference is a dtype's rounding."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM

from lmray.data.batching.batch import collate
from lmray.data.batching.sampler import ShuffleSampler
from lmray.job import TrainJob
from lmray.train.planning.prepare import prepare_training

MARGIN = 4.0
"""Two correct computations round independently, so one may err this many times as much as the other."""
NUM_DRAWS = 4
LOSS_SCALE = 2.0**10


def train_plainly(job: TrainJob, start: Path, rates: Sequence[float], dtype: torch.dtype) -> torch.Tensor:
    """(2, steps) loss and gradient norm of `job` in a loop of transformers, PEFT and AdamW alone, from the adapter in
    `start` and at the learning `rates`. In float16, under autocast and with a scaled loss."""
    prepared, size = prepare_training(job), job.train.per_device_train_batch_size
    base = AutoModelForCausalLM.from_pretrained(job.model.source, dtype=dtype)
    model = PeftModel.from_pretrained(base, start, is_trainable=True)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, weight_decay=job.train.weight_decay)
    sampler, found = ShuffleSampler(len(prepared.sequences), job.train.seed), []
    for step, rate in enumerate(rates):
        rows = sampler.get_indices(step * size, (step + 1) * size)
        batch = collate([prepared.sequences[row] for row in rows], pad_token_id=0)
        with torch.autocast("cpu", torch.float16, enabled=dtype == torch.float16):
            loss = model(input_ids=batch.input_ids_BT, labels=batch.labels_BT).loss
        for parameter, gradient in zip(trained, torch.autograd.grad(loss * LOSS_SCALE, trained), strict=True):
            parameter.grad = gradient / LOSS_SCALE
        found.append((loss.item(), torch.nn.utils.clip_grad_norm_(trained, job.train.max_grad_norm).item()))
        optimizer.param_groups[0]["lr"] = rate
        optimizer.step()
    return torch.tensor(found, dtype=torch.float64).T


@torch.no_grad()
def measure_rounding(twin: torch.nn.Module, compute: Callable[[], torch.Tensor], dtype: torch.dtype) -> float:
    """The largest change of `compute()` if the weights of `twin`, a model in float64, err as if stored in `dtype`."""
    exact, weights = compute(), {name: tensor.clone() for name, tensor in twin.state_dict().items()}
    errors = []
    for _ in range(NUM_DRAWS):
        for parameter in twin.parameters():
            parameter *= 1 + torch.finfo(dtype).eps * (torch.rand_like(parameter) - 0.5)
        errors.append(float((compute() - exact).abs().max()))
        twin.load_state_dict(weights)
    return max(errors)
