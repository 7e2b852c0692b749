"""Keys for the store, and jobs that need no model to have their access checked."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from lmray.job import ServeJob
from lmray.serve.key_store import StoredKey
from lmray.serve.keys import hash_key


def make_key(name: str, *, secret: str | None = None, **settings: Any) -> StoredKey:
    """The key is its name unless it has a `secret`."""
    sha256 = hash_key(name if secret is None else secret)
    return StoredKey(name=name, sha256=sha256, created=datetime.now(UTC), **settings)


def make_job(**http: Any) -> ServeJob:
    """The endpoint `faq`, on the default store."""
    return ServeJob.model_validate({"name": "faq", "model": {"source": "tiny"}, "engine": "native", "http": http})
