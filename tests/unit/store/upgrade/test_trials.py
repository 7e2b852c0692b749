"""The old forms of a trial's records."""

from __future__ import annotations

import pytest

from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.trials import (
    upgrade_result_digests,
    upgrade_timed_metrics,
    upgrade_trial,
    upgrade_trial_error,
    upgrade_trial_stop,
)


def test_a_trials_values_get_the_present_names_of_fields():
    stored = {"values": {"method.num_questions": 4, "adapter.r": 2}, "until": None}
    assert upgrade_trial(stored, "trial.json") == {"values": {"method.num_prompts": 4, "adapter.r": 2}, "until": None}


@pytest.mark.parametrize(
    ("upgrade", "key", "stored"),
    [
        (upgrade_timed_metrics, "metrics", {"eval.tokens_per_s": 80.0}),
        (upgrade_result_digests, "files", {"config.json": {"sha256": "ab", "bytes": 2}}),
    ],
)
def test_a_bare_mapping_moves_under_its_key(upgrade, key, stored):
    assert upgrade(stored, "record.json") == {key: stored}
    assert upgrade(with_format({key: stored}), "record.json") == {key: stored}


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
    assert upgraded == {"error": stored["error"], "final": stored.get("final", True), "cause": cause}
    assert upgrade_trial_error(with_format(upgraded), "error.json") == upgraded
