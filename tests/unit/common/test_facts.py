"""The parts of a plan have typed fields, and are stored as they were read."""

import json
import pickle

import pytest

from lmray.train.planning.facts import ModelFacts


def test_a_field_reads_its_entry_or_its_default():
    model = ModelFacts(digest="abc")

    assert model.digest == "abc"
    assert model.token_ids == ()

    model["token_ids"] = [7]
    assert model.token_ids == [7]


def test_an_absent_entry_without_a_default_is_an_error():
    with pytest.raises(KeyError, match="digest"):
        _ = ModelFacts().digest


def test_the_json_keeps_unknown_entries_and_gains_no_defaults():
    stored = '{"of_a_later_release": 1, "digest": "abc"}'

    model = pickle.loads(pickle.dumps(ModelFacts(json.loads(stored))))

    assert model.digest == "abc"
    assert json.dumps(model) == stored
