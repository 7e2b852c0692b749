"""A thread that outlives its job's connection does not connect to Ray again."""

from __future__ import annotations

import threading
from contextlib import suppress

import ray
from ray.util.placement_group import placement_group_table

from lmray.on_ray.cluster import forbid_init_in_threads


def test_only_lmrays_threads_are_kept_from_connecting_again(monkeypatch):
    callers = []

    def init():
        callers.append(threading.current_thread().name)
        raise SystemExit

    def poll():
        with suppress(SystemExit):  # Python ignores it in a thread, but pytest does not
            placement_group_table()

    monkeypatch.setattr("ray._private.auto_init_hook.enable_auto_connect", True)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", init)
    forbid_init_in_threads()

    for name in ("lmray-room", "a user's thread"):
        thread = threading.Thread(target=poll, name=name)
        thread.start()
        thread.join()
    assert callers == ["a user's thread"]
