import numpy as np
import pytest

from lmray.data.caching.row_locations import RowLocations

TEXTS = ["a.jsonl:1", "a.jsonl:20", "hf:owner/name:train:3", "資料.csv:7", "a:007", "a:-1", "a:٣", "whole", ":5", ""]


def test_locations_round_trip():
    places = RowLocations.from_strings(TEXTS)
    assert list(places) == TEXTS and places[-1] == "" and places[1:3] == TEXTS[1:3]
    with pytest.raises(IndexError):
        places[len(TEXTS)]


def test_file_names_are_stored_once_and_locations_are_selectable():
    places = RowLocations.from_strings(f"f:{row}" for row in range(1, 1000))
    assert list(places.names) == ["f"]
    assert list(places.select(np.array([4, 0, 4]))) == ["f:5", "f:1", "f:5"]
