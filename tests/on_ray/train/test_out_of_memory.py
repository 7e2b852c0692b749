"""A worker's OOM ends its group, and the driver starts another. No cluster needed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from ray.train import ControllerError, WorkerGroupError

from lmray.errors import DataError, OutOfMemoryError
from lmray.on_ray.train.out_of_memory import AbortOnOom, restart_on_oom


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


def test_fit_repeats_while_a_smaller_micro_batch_exists():
    ends = [ControllerError(make_oom(4)), WorkerGroupError("died", {1: make_oom(2)}), "result"]

    def fit():
        end = ends.pop(0)
        if isinstance(end, Exception):
            raise end
        return end

    assert restart_on_oom(fit) == "result"
    ends += [ControllerError(make_oom(1)), ControllerError(make_oom(None)), "never"]
    with pytest.raises(OutOfMemoryError):
        restart_on_oom(fit)
    assert ends.pop() == "never"


@pytest.mark.parametrize("error", [ControllerError(ValueError("x")), DataError("rows", "are empty")])
def test_other_errors_pass_through(error):
    def fit():
        raise error

    with pytest.raises(type(error)) as caught:
        restart_on_oom(fit)
    assert caught.value is error
