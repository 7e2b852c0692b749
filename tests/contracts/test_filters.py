"""Contract of every content filter."""

from __future__ import annotations

import pytest

from lmray.component_types import FILTERS
from lmray.testing.contracts import check_filter

SETTINGS = {
    "pii": [{"kinds": ["EMAIL_ADDRESS"]}],
    "regex": [{"pattern": r"\w+@\w+"}, {"pattern": r"\w+@\w+", "replacement": "[mail]"}],
}


@pytest.mark.parametrize(("name", "fields"), [(name, one) for name in FILTERS.names() for one in SETTINGS[name]])
def test_output_does_not_depend_on_the_chunks(name, fields):
    check_filter(FILTERS.load(name)(**fields), "Ask jo@example.com now.")
