"""What training steps do to the model besides forward and backward: layers that run again, or compiled; noise."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial

import torch

from lmray.job import TrainArgs
from lmray.models.kernels.fused import Fused
from lmray.models.kernels.liger import Liger
from lmray.models.kernels.neftune import noisy_embeddings
from lmray.models.layers import Compiled, checkpoint_layers
from lmray.models.precision import computing
from lmray.train.policy import Around


def layers_and_noise(
    args: TrainArgs, model: torch.nn.Module, fused: Fused | None, liger: Liger | None = None
) -> list[Around]:
    """Prepares the placed `model`; returns what is to hold around each micro-batch's loss. `fused`, `liger`: whose
    functions compute its steps, if not its own."""
    around: list[Around] = [lambda _: liger.running()] if liger else []
    if args.torch_compile:
        compiled = Compiled(model)
        around.append(lambda _: compiled.running())
    if (alpha := args.neftune_noise_alpha) is not None:
        around.append(lambda batch: noisy_embeddings(model, alpha, batch.example_lengths))
    if args.gradient_checkpointing:
        again = fused.again if fused else partial(_computing, model, liger)
        checkpoint_layers(model, None if args.torch_compile else again)
    return around


@contextmanager
def _computing(model: torch.nn.Module, liger: Liger | None) -> Iterator[None]:
    with computing(model), liger.running() if liger else nullcontext():
        yield
