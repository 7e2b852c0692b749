"""The part of a run key that a pooling model's settings give."""

from __future__ import annotations

from dataclasses import replace

from lmray.models.pooling.spec import PoolingSpec


def test_only_later_settings_that_change_tokens_change_a_stored_run_key():
    spec = PoolingSpec("embed", 8, {None: ""}, lengths={None: 8}, modes=("mean",))
    fields = "task='embed', max_length=8, prompts={None: ''}, lowercases=False, normalizes=False, has_sigmoid=False"
    assert spec.format_for_run_key() == f"PoolingSpec({fields})"
    for change in ({"lengths": {None: 8, "query": 4}}, {"truncates_left": True}):
        assert replace(spec, **change).format_for_run_key() != spec.format_for_run_key()
