"""The proxy that the environment sets for a URL, by the rules of httpx, which lmray's other calls follow."""

from __future__ import annotations

from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies

from lmray.errors import ConfigError


def find_proxy(url: str) -> str | None:
    """The URL in `HTTP_PROXY`, `HTTPS_PROXY` or `ALL_PROXY`, unless `NO_PROXY` exempts `url`. Raises ConfigError if it
    is not an HTTP proxy."""
    target = urlsplit(url)
    proxies = getproxies()
    proxy = proxies.get(target.scheme) or proxies.get("all")
    exemptions = [entry.strip().lower() for entry in proxies.get("no", "").split(",")]
    if not proxy or any(_is_exempt(target, entry) for entry in exemptions if entry):
        return None

    if "://" not in proxy:
        return f"http://{proxy}"
    if (scheme := urlsplit(proxy).scheme) not in ("http", "https"):
        hint = f"add `{target.hostname}` to NO_PROXY, or set {target.scheme.upper()}_PROXY"
        raise ConfigError("the environment's proxy", f"has the scheme `{scheme}`", allowed="http, https", hint=hint)
    return proxy


def _is_exempt(target: SplitResult, entry: str) -> bool:
    """`example.com` stands for that host and those below it, `.example.com` only for those below it. An entry may have
    a scheme and a port."""
    host = target.hostname or ""
    if entry in ("*", host):
        return True

    scheme, _, address = entry.rpartition("://")
    name, _, port = address.partition("/")[0].partition(":")
    if scheme not in ("", "all", target.scheme) or port not in ("", str(target.port)):
        return False
    name = name.removeprefix("*")
    return host == name or host.endswith(name if name.startswith(".") else f".{name}")
