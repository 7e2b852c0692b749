"""Teardown of the process group."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist

from tests.support import torchrun
from tests.support.torchrun import torchrun_context


@pytest.fixture
def left(monkeypatch) -> list[str]:
    """Records the teardown of a fake process group."""
    found: list[str] = []
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setattr(torchrun, "join_process_group", lambda *_: None)
    for name, value in {"get_rank": 0, "get_world_size": 1}.items():
        monkeypatch.setattr(dist, name, lambda value=value: value)
    monkeypatch.setattr(dist, "destroy_process_group", lambda: found.append("in order"))
    return found


@pytest.mark.parametrize(("on_gpu", "after_an_error"), [(False, ["in order"]), (True, [])])
def test_failed_gpu_rank_does_not_wait_for_the_others(monkeypatch, tmp_path, left, on_gpu, after_an_error):
    """NCCL's teardown waits for pending collectives, which the other ranks may never join."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: on_gpu)
    with pytest.raises(MemoryError), torchrun_context(tmp_path / "run"):
        raise MemoryError
    assert left == after_an_error
    with torchrun_context(tmp_path / "run"):
        pass
    assert left == [*after_an_error, "in order"]
