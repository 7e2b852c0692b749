"""The second week from Python, on a real cluster whose store the caller names."""

import pandas as pd
import pytest

import lmray
from lmray.errors import DataError
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from tests.unit.cli.test_versions_in_python import register_adapters

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_token_of_other_tests", "token")]


def test_versions_are_compared_and_rolled_back(head, tiny_model, tmp_path):
    store = tmp_path / "team"
    registry = Artifacts(open_store(str(store)))
    register_adapters(registry, tiny_model, tmp_path)
    place = {"address": head.url, "store": store}
    frame = pd.DataFrame({"prompt": ["one", "two", "three"], "completion": ["1", "2", "3"]}, index=[10, 20, 30])

    result = lmray.compare("faq@production", "faq", data=frame, tasks="loss", **place)
    assert result.details["deltas"]["faq"]["eval.loss"]["num_examples"] == 3
    assert result.read_errors()["prompt"].to_dict() == frame["prompt"].to_dict()

    registry.promote("faq", "production")
    old, new = lmray.list_versions("faq", **place)
    assert new.stages == ("production",)
    assert lmray.rollback("faq", "production", **place) == old.artifact

    frame.loc[30, "prompt"] = "beyond the context " * 2000
    with pytest.raises(DataError, match="row 30 of the DataFrame") as refused:
        lmray.compare("faq", data=frame, tasks="loss", **place)
    assert "uploads" not in str(refused.value)
