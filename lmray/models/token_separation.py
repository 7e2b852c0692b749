"""How well a model's output head tells a token from the others, measured on a few hundred of its rows.

Tokens that never occur in training all get the same gradients, so their rows end up nearly equal. Whatever an adapter
does to the hidden state, such tokens then share their probability. Shapes: R rows that were read, H hidden size.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable
from pathlib import Path

import numpy as np

from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.loading.hub_models import SINGLE, read_weight_map
from lmray.models.loading.weight_rows import StoredMatrix, list_matrices
from lmray.store.storage.files import read_json, sha256_json, write_json

VERSION = "separation-1"
"""Part of the name of cached results; bump the number when the measure changes."""
NUM_FIRST_ROWS = 256
"""A vocabulary begins with reserved tokens, and with bytes that UTF-8 never uses."""
WINDOW = 32
"""Rows read on each side of a token, and at the end of the vocabulary: reserved tokens and padding come in runs."""
_HEAD = re.compile(r"(.*\.)?(lm_head|embed_out|output_layer)\.weight|(output|head)\.weight")
_EMBEDDING = re.compile(r"(.*\.)?(embed_tokens|embed_in|wte|(word_|tok_)?embeddings?)\.weight")


def measure_separations(folder: Path, token_ids: Collection[int], *, digest: str) -> dict[int, float]:
    """For each token, the distance from its row in the head to the nearest other row, or to zero. The unit is the
    distance between ordinary tokens. `digest` is that of the weights. Raises ArtifactError or RemoteError."""
    memo = cache_root() / "hub" / f"{sha256_json([VERSION, digest, sorted(token_ids)])}.json"
    if memo.is_file():
        return {int(token_id): value for token_id, value in read_json(memo, hint="remove it").items()}

    head = _find_head(folder)
    separations = _measure(head, token_ids)
    if not head.path.is_file():  # the rows came over the network
        write_json(memo, {str(token_id): value for token_id, value in separations.items()})
    return separations


def _find_head(folder: Path) -> StoredMatrix:
    """The output head; a model with a tied head stores only its input embedding."""
    shards = read_weight_map(folder)
    matrices = list_matrices(folder / shards.get(_choose_head(shards), SINGLE))
    if not (name := _choose_head(matrices)):
        raise ArtifactError(f"model folder {folder}", "has no output head under a known name")
    return matrices[name]


def _choose_head(names: Collection[str]) -> str:
    matches = list(filter(_HEAD.fullmatch, names)) or list(filter(_EMBEDDING.fullmatch, names))
    return min(matches, key=len, default="")  # a longer name belongs to a part, such as a draft head


def _measure(head: StoredMatrix, token_ids: Collection[int]) -> dict[int, float]:
    size = head.num_rows
    ordinary = range(size // 4, min(size, size // 4 + WINDOW))
    wanted = {*range(NUM_FIRST_ROWS), *ordinary, *range(size - WINDOW, size)}
    for token_id in token_ids:
        wanted.update(range(token_id - WINDOW, token_id + WINDOW + 1))
    ids_R = np.array(sorted(row for row in wanted if 0 <= row < size))
    rows_RH = np.concatenate([head.read_rows(run) for run in _group_runs(ids_R.tolist())])

    differences = np.diff(rows_RH[np.isin(ids_R, ordinary)], axis=0)
    unit = float(np.median(np.linalg.norm(differences, axis=1)))
    if not 0 < unit < math.inf:  # no token is worse off than the ordinary ones
        return dict.fromkeys(token_ids, 1.0)

    separations = dict.fromkeys(token_ids, 0.0)  # stays for a token that has no row
    for index in np.flatnonzero(np.isin(ids_R, list(token_ids))):
        distances_R = np.linalg.norm(rows_RH - rows_RH[index], axis=1)
        distances_R[index] = np.linalg.norm(rows_RH[index])
        separations[int(ids_R[index])] = float(np.nanmin(distances_R, initial=unit)) / unit
    return separations


def _group_runs(ascending: Iterable[int]) -> list[range]:
    runs: list[range] = []
    for row in ascending:
        if runs and runs[-1].stop == row:
            runs[-1] = range(runs[-1].start, row + 1)
        else:
            runs.append(range(row, row + 1))
    return runs
