"""Authentication and permissions of HTTP requests, for all routes of a gateway (`app.state.auth`)."""

from __future__ import annotations

from datetime import UTC, datetime

from fastapi import HTTPException, Request

from lmray.inference.protocol.failures import HttpError, error_body
from lmray.serve.http.keyring import Keyring, StoredKeyring
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.key_store import StoredKey
from lmray.serve.keys import UI_KEY_NAME, ApiKey, format_team_hint, get_stored_keys_plan, has_file_keys


class Authenticator:
    """Finds a request's key, and records its name and the route's path in the request's stats.

    The store decides about every key that it knows, so that revoking one holds even if a file still lists it.

    An endpoint without keys answers everybody's inference requests. Its other routes are for an admin key from a file,
    which stands for the team `local` there.
    """

    def __init__(self, keys: tuple[ApiKey, ...]):
        self._has_file_keys = has_file_keys(keys)
        self.keyring = Keyring(keys)
        self.admin_keyring = Keyring(())
        self._has_admin_file_keys = False
        self._plan = get_stored_keys_plan(keys)
        self.stored_keyring = None if self._plan is None else StoredKeyring(self._plan)

    @property
    def has_keys(self) -> bool:
        """Whether requests need a key. That begins with the first stored key, and never ends: an endpoint whose keys
        are all revoked, or whose file is emptied, admits nobody."""
        return self._has_file_keys or (self.stored_keyring is not None and self.stored_keyring.requires_key)

    @property
    def has_admin_keys(self) -> bool:
        """Whether `/admin` exists. It does from the first admin key on."""
        return self._has_admin_file_keys or (self.stored_keyring is not None and self.stored_keyring.has_admin_keys)

    def add_admin_keys(self, keys: tuple[ApiKey, ...]) -> None:
        """Accepts the keys of the admin keys file."""
        self.admin_keyring = Keyring(keys)
        self._has_admin_file_keys = has_file_keys(keys)

    def close(self) -> None:
        """Stops following the store, when the gateway shuts down."""
        if self.stored_keyring is not None:
            self.stored_keyring.close()

    def list_keys(self) -> list[ApiKey]:
        """The clients' keys, with the stored ones that are revoked or have expired."""
        stored = () if self.stored_keyring is None else self.stored_keyring.keys
        return [*self.keyring.keys, *(key for key in stored if not key.admin)]

    def authenticate(self, http: Request) -> ApiKey | None:
        """The request's key; None if none is required. Raises HttpError (401) for a missing or wrong key."""
        stats = _open_stats(http)
        if not self.has_keys:
            return None
        if (key := self._find_client_key(_read_bearer_token(http))) is None:
            raise self._make_unauthorized_error(http, "API key")
        stats.key = key.name
        return key

    def require_metrics(self, http: Request) -> ApiKey | None:
        """`authenticate`, which also raises HttpError (403) for a key that may not read metrics."""
        key = self.authenticate(http)
        if key is not None and not key.metrics:
            raise HttpError(403, error_body("this key may not read metrics", code="not_allowed"))
        return key

    def require_key(self, http: Request) -> ApiKey | None:
        """`authenticate` for a route that reads users' files or changes something. On an endpoint without keys, it also
        raises HttpError (401) unless the request has an admin key, or the job has opened these routes."""
        key = self.authenticate(http)
        is_open = self._plan is not None and self._plan.is_required is False
        if key is not None or is_open or self.find_admin(http) is not None:
            return key

        hint = "send an admin key; `lmray ui` prints its key at the end of the console's address"
        if self._plan is not None and not self.has_admin_keys:
            hint = format_team_hint(self._plan)
        message = f"this route reads users' files or changes something, so it needs a key\n  hint: {hint}"
        raise _make_401(message)

    def require_training(self, http: Request) -> ApiKey | None:
        """`require_key`, which also raises HttpError (403) for a key without the training permission."""
        key = self.require_key(http)
        if key is not None and key.training is None:
            message = "this key may not train; it needs `lmray keys create --training`, or `training: true` in its file"
            raise HttpError(403, error_body(message, code="not_allowed"))
        return key

    def find_admin(self, http: Request) -> ApiKey | None:
        """The request's admin key; None if it has none."""
        stats = _open_stats(http)
        key = self._find_admin_key(_read_bearer_token(http))
        if key is not None and key.name != UI_KEY_NAME:
            stats.key = key.name
        return key

    def require_admin(self, http: Request) -> ApiKey:
        """The request's admin key. Raises HttpError (401) for a missing or wrong one, and HTTPException (404) if the
        endpoint has never had any."""
        if not self.has_admin_keys:
            raise HTTPException(404)
        if (key := self.find_admin(http)) is None:
            raise self._make_unauthorized_error(http, "admin key")
        return key

    def _find_client_key(self, given: str | None) -> ApiKey | None:
        if given is None:
            return None
        if (stored := self._find_stored_key(given)) is None:
            return self.keyring.find(given)
        is_valid = _is_active(stored) and not stored.admin and self._find_conflict(stored) is None
        return stored if is_valid else None

    def _find_conflict(self, key: StoredKey) -> str | None:
        if key.admin or self.stored_keyring is None:
            return None
        return self.stored_keyring.find_conflict(key, self.keyring.keys)

    def _find_admin_key(self, given: str | None) -> ApiKey | None:
        if given is None:
            return None
        if (stored := self._find_stored_key(given)) is not None:
            return stored if _is_active(stored) and stored.admin else None
        # The two files are reloaded separately, so a key may end up in both; it then counts as a client key.
        if self.keyring.find(given) is not None:
            return None
        return self.admin_keyring.find(given)

    def _find_stored_key(self, given: str | None) -> StoredKey | None:
        if given is None or self.stored_keyring is None:
            return None
        return self.stored_keyring.find(given)

    def _make_unauthorized_error(self, http: Request, kind: str) -> HttpError:
        _, _, given = http.headers.get("authorization", "").partition(" ")
        stored = self._find_stored_key(_read_bearer_token(http))
        if not given:
            message = f"no {kind}; send `Authorization: Bearer KEY`"
        elif stored is not None and not _is_active(stored):
            message = f"this key is {stored.get_status(datetime.now(UTC))}"
        elif stored is not None and (conflict := self._find_conflict(stored)) is not None:
            message = f"this key is refused: {conflict}"
        else:
            message = f"wrong {kind}"
        return _make_401(message)


def get_auth(http: Request) -> Authenticator:
    """The authenticator of the app that received `http`."""
    return http.app.state.auth


def _make_401(message: str) -> HttpError:
    return HttpError(401, error_body(message, code="invalid_api_key"), {"WWW-Authenticate": "Bearer"})


def _open_stats(http: Request) -> RequestStats:
    stats: RequestStats = http.state.stats
    stats.path = http.scope["route"].path
    return stats


def _read_bearer_token(http: Request) -> str | None:
    scheme, _, given = http.headers.get("authorization", "").partition(" ")
    return given.strip() if scheme.lower() == "bearer" else None


def _is_active(key: StoredKey) -> bool:
    return key.get_status(datetime.now(UTC)) == "active"
