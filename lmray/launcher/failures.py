"""Failure handling: unwraps a worker's error from Ray's wrappers, and decides whether an error is worth a retry.

The restart mechanisms nest, outermost first. Each resumes from the last checkpoint.

1. `launcher.supervisor.supervise` restarts a driver that died: a submitted job's (`--retries` times), or one that
   is its job's only worker (`resources.max_failures` times; a training also after a retryable error).
2. `on_ray.train.out_of_memory.restart_on_oom` starts a new worker group with half the micro-batch size.
3. `on_ray.train.driver._fit_with_controller_restarts` replaces a dead Ray Train controller (`max_failures` times).
4. Ray Train's `FailureConfig` restarts the workers after a death or a retryable error (`max_failures` times), and
   after a preemption (always).
5. `train.out_of_memory` halves the micro-batch size within the process, if it is the only rank.

A local job has only 1 and 5.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lmray.errors import CheckpointError, LmrayError


def is_retryable(error: BaseException) -> bool:
    """Whether a restart may help after `error`.

    Wrong input, divergence and OOM would recur. A restart does not help either once a store has used up its own
    retries.
    """
    return not (isinstance(error, CheckpointError) or (isinstance(error, LmrayError) and error.final))


@contextmanager
def unwrap_errors() -> Iterator[None]:
    """Re-raises the LmrayError wrapped in the block's exception, if there is one."""
    try:
        yield
    except Exception as error:
        inner = find_lmray_error(error)
        if inner is None or inner is error:
            raise
        raise inner from None


def find_lmray_error(error: BaseException) -> LmrayError | None:
    """Returns the first LmrayError among `error`, its causes and its workers' failures; None if there is no such
    error."""
    pending = [error]
    seen = set()
    while pending:
        current = pending.pop(0)
        if id(current) in seen:
            continue
        seen.add(id(current))
        # Skip Ray's dynamic subclass of the cause's class: its message is a traceback.
        is_wrapper = hasattr(current, "traceback_str") or getattr(current, "cause", None) is not None
        if isinstance(current, LmrayError) and not is_wrapper:
            return current
        wrapped = [getattr(current, name, None) for name in ("cause", "controller_failure", "__cause__", "__context__")]
        workers = getattr(current, "worker_failures", None) or {}
        pending += [inner for inner in (*workers.values(), *wrapped) if isinstance(inner, BaseException)]
    return None


def describe_failure(error: BaseException | None) -> str:
    """A short reason: the wrapped LmrayError, else the last line of Ray's traceback."""
    if error is None:
        return "unknown"
    inner = find_lmray_error(error)
    if inner is not None:
        return str(inner)
    lines = [line for line in str(error).splitlines() if line.strip()]
    return lines[-1] if lines else type(error).__name__
