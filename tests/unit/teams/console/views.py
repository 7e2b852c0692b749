"""The console of `lmray ui --views-only`, with its key."""

from __future__ import annotations

from fastapi.testclient import TestClient

from lmray.on_ray.console import make_views_app
from lmray.serve.keys import UI_KEY_NAME, ApiKey, hash_key
from lmray.store.storage.store import Store

SECRET = "lmray_views"
KEY = ApiKey(name=UI_KEY_NAME, sha256=hash_key(SECRET))


def connect_views(store: Store, address: str | None = None) -> TestClient:
    app = make_views_app(store, KEY, address)
    return TestClient(app, base_url="http://127.0.0.1", headers={"Authorization": f"Bearer {SECRET}"})
