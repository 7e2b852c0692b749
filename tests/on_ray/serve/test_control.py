"""Claims, and commands for an endpoint's driver, on a fake cluster."""

from __future__ import annotations

import socket
import time
from types import SimpleNamespace

import pytest

from lmray.errors import CapacityError, RemoteError
from lmray.on_ray import private
from lmray.on_ray.serve import control, endpoint, instance
from lmray.on_ray.serve.claims import Claim, has_endpoint_drivers
from lmray.on_ray.serve.mailbox import DriverCommand, receive_commands
from tests.unit.serve.deployments import merging_job


def test_ray_serve_has_stopped_only_when_its_port_is_free(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as dying_proxy:
        monkeypatch.setattr(instance, "_read_owner", lambda: {"address": dying_proxy.getsockname()})
        monkeypatch.setattr(private, "stop_serve_controller", lambda timeout_s: None)
        monkeypatch.setattr(instance.ray_serve, "shutdown", lambda: None)
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda seconds: dying_proxy.close())
        monkeypatch.setattr(instance, "time", clock)
        instance._stop_ray_serve()
        assert dying_proxy.fileno() == -1, "it returned while the proxy listened"


def test_claim_passes_on_only_when_released_or_its_holder_dies(cluster):
    first = Claim.of_endpoint("a")
    assert first.acquire() and not Claim.of_endpoint("a").acquire() and Claim.of_endpoint("a.b").acquire()
    cluster.switch_driver(kills=True)
    assert not has_endpoint_drivers()
    second = Claim.of_endpoint("a")
    assert second.acquire() and has_endpoint_drivers()
    first.release()
    assert first.find_holder() == "02"
    second.release()
    assert first.find_holder() is None


def test_one_of_two_successors_gets_a_claim(cluster, monkeypatch):
    Claim("a").acquire()
    cluster.switch_driver(kills=True)
    fast, slow = Claim("a"), Claim("a")

    def write_after_the_other(*arguments, **options):
        monkeypatch.setattr(private, "write_value", cluster.write_value)
        assert fast.acquire()
        return cluster.write_value(*arguments, **options)

    monkeypatch.setattr(private, "write_value", write_after_the_other)
    assert not slow.acquire() and fast.is_held()
    with pytest.raises(RemoteError, match="still locked by the Ray job 02"), slow.hold(wait_s=0):
        pass


def test_only_the_driver_gets_commands_and_only_from_live_senders(cluster):
    Claim.of_endpoint("a").acquire()
    cluster.switch_driver(kills=False)
    DriverCommand("a", "stop").send()
    cluster.switch_driver(kills=True)
    (command := DriverCommand("a", "update", "kind: serve")).send()
    assert receive_commands("a") == [] and command.is_pending()
    cluster.driver = "01"
    assert receive_commands("a") == [command] and not command.is_pending()


@pytest.mark.parametrize(
    ("fate", "raised", "found"),
    [("refuses", CapacityError, "do not fit\n  hint: add nodes"), ("dies", RemoteError, "driver ended")],
)
def test_caller_gets_the_drivers_error_or_learns_of_its_death(cluster, monkeypatch, fate, raised, found):
    def act_as_driver(seconds: float) -> None:
        if not receive_commands("a"):  # it took the command in the pause before
            command.reply(CapacityError("replicas", "do not fit", hint="add nodes")) if fate == "refuses" else None
            cluster.alive.discard("01")

    Claim.of_endpoint("a").acquire()
    command = DriverCommand("a", "update")
    monkeypatch.setattr(control.time, "sleep", act_as_driver)
    with pytest.raises(raised, match=found):
        control.call(command)


@pytest.mark.parametrize("action", [control.call, control.stop])
def test_command_that_no_driver_takes_times_out(cluster, monkeypatch, action):
    Claim.of_endpoint("a").acquire()
    monkeypatch.setattr(control, "DRIVER_TIMEOUT_S", -1.0)
    with pytest.raises(RemoteError, match="no driver has taken the command"):
        action(DriverCommand("a", "stop"))


def test_endpoint_without_a_driver_is_stopped_by_the_caller(cluster, tmp_path):
    endpoint.serve(merging_job(str(tmp_path)).changed({"adapters": []}))
    cluster.switch_driver(kills=True)
    control.stop(DriverCommand("endpoint", "stop"))
    assert not cluster.applications and cluster.done[-1] == "shutdown" and set(cluster.values) == {"serve-instance"}
