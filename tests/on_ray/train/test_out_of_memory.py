"""A worker's OOM ends its group, and the driver starts another. No cluster needed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lmray.errors import DataError, OutOfMemoryError
from lmray.on_ray.train.out_of_memory import AbortOnOom


def make_oom(micro_batch: int | None) -> OutOfMemoryError:
    error = OutOfMemoryError("run `x`", "ran out of memory")
    error.micro_batch = micro_batch
    return error


def test_controller_raises_the_workers_oom():
    end = AbortOnOom().after_exception
    end(SimpleNamespace(), {0: RuntimeError("connection closed"), 1: DataError("rows", "are empty")})
    with pytest.raises(OutOfMemoryError) as caught:
        end(SimpleNamespace(), {0: RuntimeError("connection closed"), 1: make_oom(2)})
    assert caught.value.micro_batch == 2
