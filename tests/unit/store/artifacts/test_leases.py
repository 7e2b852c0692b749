"""Leases on served versions: what they keep from removal, and for how long."""

from __future__ import annotations

import time

import pytest

from lmray.cli import main
from lmray.errors import ArtifactError
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.leases import RENEW_S, TTL_S, LeaseHolder, list_served_versions, release_endpoint
from lmray.store.storage.store import open_store


@pytest.fixture
def registry(tmp_path) -> Artifacts:
    return Artifacts(open_store(str(tmp_path / "store")))


@pytest.fixture
def refs(registry, tmp_path) -> list[str]:
    (tmp_path / "files").mkdir()
    refs = []
    for number in range(2):
        (tmp_path / "files" / "adapter_config.json").write_text(str(number))
        refs.append(registry.register("router", tmp_path / "files", base={}).ref)
    return refs


def test_served_version_stays_until_its_last_holder_lets_go(registry, refs):
    holders = [LeaseHolder(registry.store, "chat", holder) for holder in ("driver", "gateway")]
    for holder in holders:
        holder.hold(refs[:1])
    assert [version.ref for version in plan_removal(registry, ["router"]).versions] == refs[1:]

    for holder in holders:
        with pytest.raises(ArtifactError, match=r"endpoint `chat` serves it\n.*`lmray endpoints stop chat`"):
            plan_removal(registry, refs[:1])
        holder.release()
        holder.hold(refs)  # a thread that was late
    assert remove(registry, plan_removal(registry, refs[:1])).versions


def test_lease_of_a_killed_process_lapses_unless_its_endpoint_is_stopped_first(registry, refs):
    now = [time.time() - TTL_S - 1]  # a second more, since a lease rounds its time
    holder = LeaseHolder(registry.store, "chat", "gateway", clock=lambda: now[0])
    holder.hold(refs[:1])
    assert list_served_versions(registry.store) == {}

    now[0] += RENEW_S + 1
    holder.renew()
    LeaseHolder(registry.store, "chat-2", "gateway").hold(refs[:1])
    assert list_served_versions(registry.store) == {refs[0]: ["chat", "chat-2"]}

    release_endpoint(registry.store, "chat")
    registry.store.put("served/other/gateway-0.json", b"[")
    assert list_served_versions(registry.store) == {refs[0]: ["chat-2"]}


def test_version_that_is_deployed_during_its_removal_stays_whole(registry, refs):
    def deploy_then_remove(*keys):
        patch.undo()
        LeaseHolder(registry.store, "chat", "driver").hold(refs[:1])
        registry.store.remove(*keys)

    patch = pytest.MonkeyPatch()
    patch.setattr(registry.store, "remove", deploy_then_remove)
    with pytest.raises(ArtifactError, match="is retained"):
        remove(registry, plan_removal(registry, refs[:1]))
    registry.verify(registry.find(refs[0]))


def test_lease_is_written_after_an_outage(registry, refs, monkeypatch, caplog):
    def fail(key, content):
        raise OSError("no route")

    holder = LeaseHolder(registry.store, "chat", "driver")
    with monkeypatch.context() as patch:
        patch.setattr(type(registry.store), "put", lambda self, key, content: fail(key, content))
        holder.hold(refs[:1])
        holder.renew()
    holder.renew()
    assert caplog.text.count("no route") == 1 and refs[0] in list_served_versions(registry.store)


@pytest.mark.parametrize("has_driver", [False, True])
def test_promotion_names_an_endpoint_that_cannot_follow(registry, refs, capsys, has_driver):
    for holder in ("gateway", "driver")[: 1 + has_driver]:
        LeaseHolder(registry.store, "chat", holder).hold(refs[:1], ["router@production"])
    with pytest.raises(SystemExit):
        main(["artifacts", "promote", refs[1], "production", "--store", registry.store.location])
    assert ("endpoint `chat` has no driver" in capsys.readouterr().err) != has_driver
