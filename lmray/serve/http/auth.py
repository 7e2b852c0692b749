"""Authentication and permissions of HTTP requests, for all routes of a gateway (`app.state.auth`)."""

from __future__ import annotations

from fastapi import Request

from lmray.serve.http.keyring import Keyring
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.keys import ApiKey
from lmray.serve.protocol.failures import HttpError, error_body


class Authenticator:
    """Finds a request's key, and records its name and the route's path in the request's stats."""

    def __init__(self, keys: tuple[ApiKey, ...]):
        self.has_keys = bool(keys)
        """Whether requests need a key. The keys at startup decide: a file emptied since admits nobody."""
        self.keyring = Keyring(keys)
        self.admin_keyring = Keyring(())

    def authenticate(self, http: Request) -> ApiKey | None:
        """The request's key; None if none is required. Raises HttpError (401) for a missing or wrong key."""
        stats = _open_stats(http)
        if not self.has_keys:
            return None
        if (key := _find_key(http, self.keyring)) is None:
            raise _make_unauthorized_error(http, "API key")
        stats.key = key.name
        return key

    def require_metrics(self, http: Request) -> ApiKey | None:
        """`authenticate`, which also raises HttpError (403) for a key that may not read metrics."""
        key = self.authenticate(http)
        if key is not None and not key.metrics:
            raise HttpError(403, error_body("this key may not read metrics", code="not_allowed"))
        return key

    def require_training(self, http: Request) -> ApiKey | None:
        """`authenticate`, which also raises HttpError (403) for a key without the training permission."""
        key = self.authenticate(http)
        if key is not None and key.training is None:
            message = "this key may not train; it needs `training: true` in the endpoint's keys file"
            raise HttpError(403, error_body(message, code="not_allowed"))
        return key

    def find_admin(self, http: Request) -> ApiKey | None:
        """The request's admin key; None if it has none."""
        stats = _open_stats(http)
        key = _find_key(http, self.admin_keyring)
        # The two files are reloaded separately, so a key may end up in both; it then counts as a client key.
        if key is None or _find_key(http, self.keyring) is not None:
            return None
        stats.key = key.name
        return key

    def require_admin(self, http: Request) -> ApiKey:
        """The request's admin key. Raises HttpError (401) for a missing or wrong one."""
        if (key := self.find_admin(http)) is None:
            raise _make_unauthorized_error(http, "admin key")
        return key


def get_auth(http: Request) -> Authenticator:
    """The authenticator of the app that received `http`."""
    return http.app.state.auth


def _open_stats(http: Request) -> RequestStats:
    stats: RequestStats = http.state.stats
    stats.path = http.scope["route"].path
    return stats


def _find_key(http: Request, keyring: Keyring) -> ApiKey | None:
    scheme, _, given = http.headers.get("authorization", "").partition(" ")
    return keyring.find(given.strip()) if scheme.lower() == "bearer" else None


def _make_unauthorized_error(http: Request, kind: str) -> HttpError:
    _, _, given = http.headers.get("authorization", "").partition(" ")
    message = f"wrong {kind}" if given else f"no {kind}; send `Authorization: Bearer KEY`"
    return HttpError(401, error_body(message, code="invalid_api_key"), {"WWW-Authenticate": "Bearer"})
