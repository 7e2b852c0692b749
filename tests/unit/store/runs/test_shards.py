"""Each file of a checkpoint is fetched by every rank or by exactly one."""

from __future__ import annotations

from collections import Counter

import pytest

from lmray.store.runs.shards import assign_files

SHARED = ["progress.json", "shards/.metadata", "weights.safetensors", "a-file-of-a-later-version-00001"]


def written_by(*ranks: int) -> list[str]:
    forms = ("shards/__{}_0.distcp", "deepspeed-{:05d}.safetensors", "rng-{:05d}.safetensors")
    return [form.format(rank).replace("rng-00000", "rng") for rank in ranks for form in forms]


@pytest.mark.parametrize("num_writers", [1, 2, 5, 32])
@pytest.mark.parametrize("world_size", [1, 2, 3, 32])
def test_the_ranks_together_verify_every_file(num_writers, world_size):
    own = written_by(*range(num_writers))
    assigned = (assign_files(SHARED + own, rank=rank, world_size=world_size) for rank in range(world_size))
    counts = Counter(file for files in assigned for file in files)
    assert counts == dict.fromkeys(SHARED, world_size) | dict.fromkeys(own, 1)


@pytest.mark.parametrize(("rank", "world_size", "writers"), [(0, 12, [0]), (11, 12, [11]), (1, 4, [3, 4, 5])])
def test_a_rank_gets_the_files_that_hold_its_slice(rank, world_size, writers):
    files = SHARED + written_by(*range(12))
    assert assign_files(files, rank=rank, world_size=world_size) == SHARED + written_by(*writers)
