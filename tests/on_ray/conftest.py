"""One local Ray for all tests of this folder: its startup takes longer than most of them."""

from __future__ import annotations

import socket
import threading

import pytest
import ray

from tests.homes import make_home
from tests.on_ray.heads import head, no_token_of_other_tests, token  # noqa: F401  fixtures
from tests.on_ray.local import local_ray


@pytest.fixture(scope="session")
def ray_cluster(tmp_path_factory):
    """A cluster of four logical CPUs in the tests' own home, cache and store."""
    with local_ray(tmp_path_factory.mktemp("ray")):
        yield


@pytest.fixture(scope="session", autouse=True)
def _refuse_ray_in_threads():
    """Many of Ray's functions call `ray.init` if there is no connection. From a thread that an earlier test has left,
    that races with `ray_cluster`, and later tests get the actors of one Ray and the key-value store of another."""
    init = ray.init

    def init_in_main_thread(*arguments, **options):
        thread = threading.current_thread()
        assert thread is threading.main_thread(), f"the thread {thread.name} would start Ray"
        return init(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ray, "init", init_in_main_thread)
        yield


@pytest.fixture
def closed_port():
    """A port that refuses connections: bound, so that no other process has it, but not listening."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.fixture(autouse=True)
def _own_home(request, monkeypatch, tmp_path_factory):
    """Many of Ray's functions start a head by themselves if there is none."""
    if "ray_cluster" not in request.fixturenames:
        monkeypatch.setenv("HOME", make_home(tmp_path_factory.getbasetemp() / "home"))
