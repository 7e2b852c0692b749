"""The stored form of an evaluation."""

import json

from lmray.store.artifacts.evaluations import Evaluation, Evaluations
from lmray.store.storage.store import open_store


def test_a_record_with_digests_has_only_the_fields_that_earlier_releases_read(tmp_path):
    store = open_store(str(tmp_path / "store"))
    evaluations = Evaluations(store)
    for digests in ({"eval.loss": "rows"}, {}):
        evaluations.add(Evaluation("faq@1", "settings", {"eval.loss": 1.0}, "run", digests=digests))

    assert [item.digests for item in evaluations.history("faq")] == [{"eval.loss": "rows"}, {}]
    for key in store.list("artifacts/faq/evaluations"):
        assert json.loads(store.get(key) or b"").keys() == {"version", "asked", "metrics", "run", "worse", "time"}
