"""The old forms of a trial's records."""

from __future__ import annotations

import pytest

from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.trials import upgrade_trial_error, upgrade_trial_stop


@pytest.mark.parametrize(("stored", "is_final"), [({"step": 2}, False), ({"step": 2, "final": True}, True)])
def test_a_stop_without_a_decision_is_not_final(stored, is_final):
    assert upgrade_trial_stop(stored, "stopped.json") == {"step": 2, "final": is_final}


@pytest.mark.parametrize(
    ("stored", "cause"),
    [
        ({"error": "step 3: the loss is nan"}, "diverged"),
        ({"error": "the loss is 90: see x/diverged.json", "state": "failed"}, "diverged"),
        ({"error": "the loss is nan", "state": "oom"}, "oom"),
        ({"error": "the worker died", "final": False}, "failed"),
        ({"error": "a reward is nan", "state": "failed", "final": True, "cause": "failed"}, "failed"),
    ],
)
def test_an_error_without_a_cause_gets_the_cause_that_its_sweep_inferred(stored, cause):
    upgraded = upgrade_trial_error(stored, "error.json")
    assert upgraded == {"state": "failed", "final": True, **stored, "cause": cause}
    assert upgrade_trial_error(with_format(upgraded), "error.json") == upgraded
