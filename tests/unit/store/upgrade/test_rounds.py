"""The old form of a federation's round."""

from __future__ import annotations

import pytest

from lmray.store.upgrade.rounds import upgrade_round

ROUND = {"number": 1, "counts": True, "loss": 2.0, "good": 1, "sites": {}, "standing": {}}


@pytest.mark.parametrize(("stored", "weighting"), [(ROUND, "samples"), (ROUND | {"weighting": "rows"}, "rows")])
def test_a_round_keeps_the_weighting_that_it_had(stored, weighting):
    assert upgrade_round(stored, "round.json") == ROUND | {"weighting": weighting}
