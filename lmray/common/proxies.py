"""Keeps requests to this machine away from the environment's proxy, which would read their keys and their text."""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit


def find_loopback_host(url: str) -> str | None:
    """The host of `url`, if that is this machine."""
    try:
        host = urlsplit(url).hostname or ""
        if host == "localhost":
            return host
        address = ip_address(host)
    except ValueError:  # a name, or an invalid URL, which its client refuses
        return None
    return host if address.is_loopback or address.is_unspecified else None


def make_direct_mounts(url: str) -> dict[str, None]:
    """The `mounts` of an httpx client for `url`. Unlike `trust_env=False`, they keep the environment's certificates."""
    host = find_loopback_host(url)
    if host is None:
        return {}
    return {f"all://[{host}]" if ":" in host else f"all://{host}": None}
