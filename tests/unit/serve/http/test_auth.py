"""Teams and permissions of keys, as other routes see them."""

from __future__ import annotations

import pytest
from fastapi import Request
from fastapi.testclient import TestClient

from lmray.errors import ConfigError
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.serve.keys import ADMIN_FIELD, TrainingQuota, get_team, read_keys
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.http.test_middleware import api_key
from tests.unit.serve.several import bearer

KEYS = (api_key("ana", team="support", training={"max_active_jobs": 2}), api_key("bo", training=True), api_key("app"))


@pytest.mark.parametrize(
    ("keys", "key", "status", "text"),
    [
        (KEYS, "ana", 200, "support"),
        (KEYS, "bo", 200, "bo"),
        (KEYS, "app", 403, "training: true"),
        (KEYS, "wrong", 401, "wrong API key"),
        ((), "any", 401, "needs a key"),
    ],
)
def test_route_gets_the_team_of_a_key_that_may_train(tokenizer, keys, key, status, text):
    async def train(http: Request) -> str:
        return get_team(http.app.state.auth.require_training(http))

    app = make_app(FakeBackend(), tokenizer, GatewaySettings("tiny", 64, keys=keys))
    app.add_api_route("/train", train)
    response = TestClient(app, base_url="http://127.0.0.1").get("/train", headers=bearer(key))
    assert response.status_code == status and text in response.text


def test_training_is_a_flag_or_quotas_and_not_for_admin_keys(tmp_path):
    path = tmp_path / "keys.yaml"

    def read(fields: str, **options):
        path.write_text(f"keys: [{{name: a, sha256: {'f' * 64}, {fields}}}]")
        return read_keys(str(path), **options)[0]

    assert read("training: {max_stored_bytes: 5}").training == TrainingQuota(max_stored_bytes=5)
    assert (read("training: true").training, read("training: false").training) == (TrainingQuota(), None)
    with pytest.raises(ConfigError, match="did you mean `max_active_jobs`"):
        read("training: {max_active_job: 1}")
    with pytest.raises(ConfigError, match=r"keys\.0\.team"):
        read("team: 'a:b'")
    with pytest.raises(ConfigError, match="has team, training"):
        read("team: b, training: true", field=ADMIN_FIELD)


def test_openapi_document_names_the_route_prefix(tokenizer):
    app = make_app(FakeBackend(), tokenizer, GatewaySettings("tiny", 64))
    assert "servers" not in TestClient(app, base_url="http://127.0.0.1").get("/openapi.json").json()
    assert TestClient(app, root_path="/team", base_url="http://127.0.0.1").get("/team/openapi.json").json()[
        "servers"
    ] == [{"url": "/team"}]
