"""The parts of a training plan, to JSON and back."""

import json

import pytest

from lmray.train.planning.facts import Flops, ModelFacts, dump_facts, parse_facts


def test_a_default_has_no_entry_but_a_required_null_has():
    entries = {"source": "m", "revision": None, "digest": "d", "parameters": 9, "trainable_parameters": 2}
    entries |= {"target_rule": "default", "add_tokens": ["<x>"]}
    model = parse_facts(ModelFacts, entries)
    assert model.teacher is None
    assert json.loads(json.dumps(dump_facts(model))) == entries


def test_an_optional_entry_may_be_missing_and_a_required_one_may_not():
    assert parse_facts(Flops, {"step": 1.0, "eval": 2.0, "total": 3.0}).token is None
    with pytest.raises(TypeError, match="total"):
        parse_facts(Flops, {"step": 1.0, "eval": 2.0})
