"""The rule for a command's target, and the file of the saved cluster."""

from __future__ import annotations

from itertools import product
from pathlib import Path
from unittest.mock import Mock

import pytest

from lmray.errors import ConfigError
from lmray.store.storage.files import write_atomic
from lmray.store.storage.target import (
    JOB_VARIABLES,
    SavedCluster,
    Target,
    choose_target,
    find_target,
    forget_cluster,
    get_cluster_file,
    parse_dashboard_url,
)

URL = "http://head:8265"
OTHER = "http://other:8265"
SAVED = Target(URL, is_implied=True)
NAMED = Target(OTHER, is_implied=True)
HERE = Target()
NEEDS = ("store", "cluster", "jobs")


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ({}, {}, [SAVED] * 3),
        ({}, {"LMRAY_STORE": "", "RAY_ADDRESS": ""}, [SAVED] * 3),
        ({}, {"RAY_API_SERVER_ADDRESS": f"{URL}/"}, [SAVED] * 3),
        ({}, {"RAY_API_SERVER_ADDRESS": OTHER, "RAY_ADDRESS": URL}, [NAMED, HERE, NAMED]),
        ({}, {"RAY_ADDRESS": OTHER, "LMRAY_STORE": "/s"}, [HERE] * 3),
        ({"store": "/s"}, {"RAY_ADDRESS": OTHER}, [Target(None, "/s")] * 3),
        ({}, {"RAY_ADDRESS": "local"}, [HERE] * 3),
        ({}, {"LMRAY_STORE": "/s"}, [HERE, SAVED, Target(URL, "/s", True)]),
        ({"store": "/s"}, {}, [Target(None, "/s"), Target(URL, "/s", True), Target(URL, "/s", True)]),
        ({"address": OTHER}, {"LMRAY_STORE": "/s"}, [Target(OTHER)] * 3),
        ({"address": URL}, {}, [Target(URL)] * 3),
        *[({}, {name: "1", "RAY_ADDRESS": OTHER}, [HERE] * 3) for name in JOB_VARIABLES],
    ],
)
def test_options_come_before_variables_and_those_before_the_saved_cluster(options, variables, expected):
    assert [choose_target(need, **options, variables=variables, saved=SavedCluster(URL)) for need in NEEDS] == expected


def test_without_a_default_cluster_no_option_changes():
    environments = [{}, {"LMRAY_STORE": "/v"}, {"RAY_ADDRESS": "local"}]
    for need, address, store, variables in product(NEEDS, [None, URL], [None, "/s"], environments):
        target = choose_target(need, address=address, store=store, variables=variables, saved=None)
        assert target == Target(address, store)


def test_local_contradicts_an_address():
    with pytest.raises(ConfigError, match="--address"):
        find_target("store", address=URL, local=True)


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b"{}", b'{"address": "head"}', b'{"address": "http://a", "token_file": 1}']
)
def test_a_damaged_file_is_an_error_but_not_for_a_job_or_with_local(content, monkeypatch):
    write_atomic(get_cluster_file(), content)
    with pytest.raises(ConfigError, match="--forget"):
        find_target("store")
    assert find_target("store", local=True) == HERE

    monkeypatch.setenv(JOB_VARIABLES[0], "{}")
    assert find_target("store") == HERE
    assert forget_cluster()


def test_an_address_from_the_browser_is_accepted():
    assert parse_dashboard_url("https://head/ray/#/overview") == "https://head/ray"


@pytest.mark.parametrize("text", ["head:6379", "ray://head", "http://", "http://a:hunter2", "http://me:hunter2@head"])
def test_other_addresses_are_refused_without_being_quoted(text):
    with pytest.raises(ConfigError) as raised:
        parse_dashboard_url(text)
    assert "hunter2" not in str(raised.value)


def test_a_locked_home_has_no_saved_cluster_but_a_locked_file_is_an_error(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("LMRAY_CLUSTER_FILE")
    monkeypatch.setattr(Path, "read_bytes", Mock(side_effect=PermissionError(13, "denied")))  # root ignores modes
    assert find_target("store") == HERE

    write_atomic(get_cluster_file(), b"{}")
    with pytest.raises(ConfigError, match="denied"):
        find_target("store")
