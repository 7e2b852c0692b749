"""The contract of every mapping."""

from __future__ import annotations

import pytest

from lmray.component_types import MAPPINGS
from lmray.testing.contracts import check_mapping

ASKED, ANSWERED = {"role": "user", "content": "2+2?"}, {"role": "assistant", "content": "4"}
ROWS = {
    "alpaca": {"instruction": "2+2?", "input": "", "output": "4"},
    "beir": {"query": ["2+2?"], "positive": ["4"], "negative": ["5"]},
    "bfcl": {
        "id": "simple_0",
        "question": [[{"role": "user", "content": "2+2?"}]],
        "function": [{"name": "add", "parameters": {"properties": {"a": {"type": "integer"}}}}],
        "ground_truth": [{"add": {"a": [2]}}],
    },
    "columns": {"prompt": "2+2?", "completion": "4"},
    "decision": {"text": "2+2 is 4", "label": True},
    "gateway_log": {"request": {"messages": [ASKED]}, "response": {"choices": [{"message": ANSWERED}]}},
    "gemini": {
        "contents": [{"role": "user", "parts": [{"text": "2+2?"}]}, {"role": "model", "parts": [{"text": "4"}]}],
        "systemInstruction": {"role": "system", "parts": [{"text": "Sums."}]},
        "tools": [{"functionDeclarations": [{"name": "add"}]}],
    },
    "lmflow": {"type": "text2text", "input": "2+2?", "output": "4"},
    "messages": {"messages": [ASKED, ANSWERED]},
    "preference": {"prompt": "2+2?", "chosen": "4", "rejected": "5"},
    "retrieval": {"query": "2+2?", "positive": "4"},
    "sharegpt": {"conversations": [{"from": "human", "value": "2+2?"}, {"from": "gpt", "value": "4"}]},
    "text": {"text": "2+2 is 4"},
}
"""A valid row per mapping; a new mapping adds one."""


@pytest.mark.parametrize("name", MAPPINGS.names())
def test_a_row_becomes_an_example_or_is_named_in_an_error(name):
    check_mapping(MAPPINGS.load(name)(), ROWS[name])
