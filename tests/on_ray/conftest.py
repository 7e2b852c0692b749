"""One local Ray for all tests of this folder: its startup takes longer than most of them."""

from __future__ import annotations

import socket

import pytest

from tests.homes import make_home
from tests.on_ray.heads import head, no_token_of_other_tests, token  # noqa: F401  fixtures
from tests.on_ray.local import local_ray


@pytest.fixture(scope="session")
def ray_cluster(tmp_path_factory):
    """A cluster of four logical CPUs in the tests' own home, cache and store."""
    with local_ray(tmp_path_factory.mktemp("ray")):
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
