"""The parts of a batch inference plan may be given as plain JSON, as earlier releases took them."""

from __future__ import annotations

from lmray.generate.teacher import describe_synthesis


def test_a_synthesis_is_described_from_its_stored_entry():
    stored = {
        "recipe": "paraphrase",
        "samples": 4,
        "max_completion_tokens": 64,
        "held_out": 2,
        "skipped_lines": [],
        "remote_teacher": None,
        "remote_rewards": [],
    }

    assert describe_synthesis(stored) == [
        "recipe     paraphrase: 4 samples, at most 64 tokens",
        "held out   near-duplicates of 2 held-out rows are dropped",
    ]
