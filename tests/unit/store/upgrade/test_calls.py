"""The call of a version that 0.5.0 stored."""

from __future__ import annotations

import json

from lmray.models.call import CHAT_ROUTE, TEXT_ROUTE, ModelCall

STORED = {
    "route": CHAT_ROUTE,
    "decoding": "sampling",
    "system_message": None,
    "input_columns": ["text"],
    "row_parts": [],
    "labels": [],
    "max_row_tokens": 80,
    "max_answer_tokens": 20,
    "has_episodes": False,
    "input_separator": None,
}


def read(**changes):
    return ModelCall.from_json(json.dumps(STORED | changes).encode(), "call.json")


def test_free_text_is_decoded_greedily_as_it_was_scored():
    assert read().decoding == "greedy"
    assert read(route=TEXT_ROUTE).decoding == "sampling"


def test_a_greedy_call_is_written_as_it_was_so_that_its_version_keeps_its_id(tmp_path):
    read(decoding="greedy").save(tmp_path)
    assert json.loads((tmp_path / "call.json").read_bytes()) == STORED | {"decoding": "greedy"}


def test_a_call_that_samples_is_not_taken_for_one_of_that_release(tmp_path):
    for call in (ModelCall(), ModelCall().with_temperature(0.7)):
        call.save(tmp_path)
        assert ModelCall.from_folder(tmp_path) == call
