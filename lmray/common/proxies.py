"""Recognizes this machine's addresses, and keeps requests to them away from the environment's proxy, which would read
their keys and their text."""

from __future__ import annotations

from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit


def is_loopback(host: str) -> bool:
    """Whether `host`, a name or an address without brackets and port, is reached only from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def find_loopback_host(url: str) -> str | None:
    """The host of `url`, if that is this machine. A client that connects to `0.0.0.0` reaches this machine too."""
    with suppress(ValueError):  # a name, or an invalid URL, which its client refuses
        host = urlsplit(url).hostname or ""
        if is_loopback(host) or ip_address(host).is_unspecified:
            return host
    return None


def make_direct_mounts(url: str) -> dict[str, None]:
    """The `mounts` of an httpx client for `url`. Unlike `trust_env=False`, they keep the environment's certificates."""
    host = find_loopback_host(url)
    if host is None:
        return {}
    return {f"all://[{host}]" if ":" in host else f"all://{host}": None}
