"""The head of an embedder that is trained on decisions: the rows that it is fitted on, and their embeddings.

Shapes: N training rows, D the embedding.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from lmray.data.tokenization.decisions import get_input
from lmray.errors import DivergenceError
from lmray.evaluate.head_fit import fit_head, spell_choice
from lmray.job import TrainJob
from lmray.models.pooling.head import DecisionHead, encode_inputs
from lmray.models.pooling.pooler import Pooler
from lmray.train.planning.pooling import HeadRows, get_head_length

CHUNK_ROWS = 4096
"""Rows that are tokenized and embedded at once, which bounds what the device holds."""


def embed_and_fit_head(
    job: TrainJob,
    model: torch.nn.Module,
    pooler: Pooler,
    rows: HeadRows,
    *,
    batch_size: int,
    device: str,
    progress: Callable[[int], None],
    check_stop: Callable[[], None] = lambda: None,
) -> DecisionHead:
    """Fits a head on the embeddings that `model`, which must be in evaluation mode, gives to `rows` and to the names
    of their labels.

    `progress` receives the number of embedded rows. Raises DivergenceError if an embedding is not finite.
    """
    question = job.data.question
    assert question is not None
    max_length = get_head_length(job, pooler.encoder)
    width = pooler.encoder.spec.truncate_dim

    indices = {label: index for index, label in enumerate(question.labels)}
    texts = [get_input(row) for row in rows.examples]
    targets = [indices[row.completion] for row in rows.examples]
    num_rows = len(texts)
    for index in sorted(set(targets)):  # a name alone is too little to answer with its choice
        if name := spell_choice(question.choices[index]):
            texts.append(name)
            targets.append(index)

    chunks = []
    progress(0)
    for first in range(0, len(texts), CHUNK_ROWS):
        pooled = pooler.pool_inputs(
            model,
            encode_inputs(pooler.encoder, texts[first : first + CHUNK_ROWS], max_length),
            batch_size=batch_size,
            device=device,
            progress=lambda num_done, first=first: progress(min(first + num_done, num_rows)),
        )
        chunks.append(pooled[:, :width].float().cpu().numpy())

    embeddings_ND = np.concatenate(chunks)
    if not np.isfinite(embeddings_ND).all():
        hint = "set `model.dtype: float32`, or lower `train.learning_rate`"
        error = DivergenceError("the head", "the embeddings of the training rows are not finite", hint=hint)
        error.final = False  # a sweep counts the trial as diverged, but may retry it
        raise error

    return fit_head(
        embeddings_ND,
        targets,
        num_choices=len(indices),
        max_length=max_length,
        num_names=len(texts) - num_rows,
        weights=rows.weights,
        check_stop=check_stop,
    )
