"""The team service and the console with keys that are created while the endpoint runs."""

from __future__ import annotations

from lmray.serve.key_store import KeyStore
from lmray.store.storage.store import open_store
from tests.unit.serve.stored_keys import make_key
from tests.unit.teams.endpoints import JOBS, make_job, serve_here
from tests.unit.teams.queues import FakeQueue

PROXIED = {"Host": "llm.example.com"}


def test_an_open_endpoint_becomes_one_with_teams_quotas_and_an_admin(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path, has_keys=False)
    keys = KeyStore(open_store(job.storage), job.name)
    with serve_here(job, FakeQueue()) as endpoint:
        assert endpoint.call("GET", JOBS, headers=PROXIED).status_code == 403
        assert endpoint.call("GET", "/admin/jobs").status_code == 404

        keys.add(make_key("ana", team="support", training=True))
        keys.add(make_key("ben", team="support", training=True))
        keys.add(make_key("small", training={"max_stored_bytes": 10}))
        keys.add(make_key("reader"))
        keys.add(make_key("root", admin=True))
        endpoint.app.state.auth.stored_keyring.poll()

        def get_statuses(path: str, *names: str) -> list[int]:
            return [endpoint.call("GET", path, name, headers=PROXIED).status_code for name in names]

        assert get_statuses(f"/v1/files/{endpoint.upload()}", "ben", "small", "reader", "root") == [200, 404, 403, 401]
        upload = {"files": {"file": ("train.jsonl", b"{}\n" * 10)}, "data": {"purpose": "fine-tune"}}
        assert endpoint.call("POST", "/v1/files", "small", **upload).status_code == 429
        assert get_statuses("/admin/jobs", "root", "ana") == [200, 401]
        assert get_statuses("/console/api/history", "root", "ana", "stranger") == [200, 403, 401]
        assert endpoint.call("GET", "/console/api/session", "ana").json()["team"] == "support"
