"""Contract of every aggregator."""

from __future__ import annotations

import pytest

from lmray.component_types import AGGREGATORS
from lmray.testing.contracts import check_aggregator


@pytest.mark.parametrize("name", AGGREGATORS.names())
def test_identical_updates_stay_and_site_order_does_not_matter(name):
    check_aggregator(AGGREGATORS.load(name)())
