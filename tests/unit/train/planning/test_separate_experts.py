"""The plan refuses separate experts where FSDP2 cannot train them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from torch.distributed.fsdp import FSDPModule

from lmray.errors import ConfigError
from lmray.models.shape import AdaptedLinear
from lmray.testing.jobs import tiny_job
from lmray.train.planning.steps import check_separate_experts


def test_only_several_fsdp2_workers_need_a_newer_pytorch(tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.delattr(FSDPModule, "set_reduce_scatter_unused_params", raising=False)

    def check(module: str, sharding: str, workers: int) -> None:
        job = tiny_job(tiny_model, tiny_data, tmp_path, sharding=sharding, resources__workers=workers)
        layer = AdaptedLinear(f"model.layers.0.mlp.{module}.up_proj", 8, 8, r=2, dropout=False)
        check_separate_experts(job, SimpleNamespace(adapted=(layer,)), job.sharding)

    check("experts.0", "fsdp2", 1)
    check("experts.0", "ddp", 2)
    check("shared_experts", "fsdp2", 2)
    with pytest.raises(ConfigError, match="experts that are separate modules"):
        check("experts.0", "fsdp2", 2)
