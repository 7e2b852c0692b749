"""CPU time of this process and its descendants, by their role in an endpoint. Linux only."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from contextlib import suppress

import psutil

ENDPOINT_ROLES = ("proxy", "gateway", "replica", "rest of Ray")
"""`rest of Ray` includes the endpoint's driver."""
ROLES = (*ENDPOINT_ROLES, "stand-in", "client")
_TITLES = {
    "proxy": re.compile(r"ray::(ProxyActor|HAProxyManager)|(\S*/)?haproxy(\s|$)"),
    "gateway": re.compile(r"ray::ServeReplica:\S+:gateway(\.\w+)?(\s|$)"),
    "replica": re.compile(r"ray::ServeReplica:\S+:engine(\.\w+)?(\s|$)"),
}


def find_role(command: Sequence[str]) -> str:
    """The role of a descendant with this command line, which for Ray's actors is a title."""
    if "--served-model-name" in command:
        return "stand-in"
    title = " ".join(command)
    return next((role for role, pattern in _TITLES.items() if pattern.match(title)), "rest of Ray")


def read_cpu_s() -> dict[str, float]:
    """The CPU seconds so far of each role that has a process. Processes are listed anew, since a reload replaces
    HAProxy's; the time of one that has exited stays with its parent."""
    cpu_s = {}
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error, OSError):  # it has just exited
            role = find_role(process.cmdline() or [process.name()])
            times = process.cpu_times()
            # `clock_getcpuclockid`, which Python lacks. psutil's own times are in ticks of 10 ms.
            own_s = time.clock_gettime((~process.pid << 3) | 2)
            cpu_s[role] = cpu_s.get(role, 0.0) + own_s + times.children_user + times.children_system
    cpu_s["client"] = time.process_time()
    return cpu_s


def check_processes(roles: Sequence[str]) -> str:
    """Returns the kind of proxy. Exits if one of `roles` has no process, whose time would be missing from the sum."""
    titles = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            titles.append(" ".join(process.cmdline()).strip()[:80])

    found = read_cpu_s()
    missing = [role for role in roles if role not in found]
    has_manager = any(title.startswith("ray::HAProxyManager") for title in titles)
    has_haproxy = any(process.name() == "haproxy" for process in psutil.Process().children(recursive=True))
    if has_manager and not has_haproxy:
        missing.append("haproxy")
    if missing:
        raise SystemExit(f"no process of {', '.join(missing)} is among:\n" + "\n".join(titles))
    return "HAProxy" if has_haproxy else "Ray Serve's Python proxy"
