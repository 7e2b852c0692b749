"""The facts of a synthesis job in a plan of batch inference."""

from __future__ import annotations

from dataclasses import replace

from lmray.generate.facts import DataFacts, SynthesisFacts
from lmray.generate.teacher import describe_synthesis

SYNTHESIS = SynthesisFacts(
    recipe="paraphrase",
    samples=4,
    max_completion_tokens=64,
    held_out=2,
    skipped={},
    skipped_lines=[],
    remote_teacher=None,
    remote_rewards=[],
    selection="abc",
)


def test_a_synthesis_is_described():
    assert describe_synthesis(SYNTHESIS) == [
        "recipe     paraphrase: 4 samples, at most 64 tokens",
        "held out   near-duplicates of 2 held-out rows are dropped",
    ]


def test_a_schema_and_a_host_are_stored_only_if_the_job_has_them():
    def dump(synthesis: SynthesisFacts) -> dict[str, object]:
        return DataFacts(digest="d", rows=2, formats=[], synthesis=synthesis).to_json()["synthesis"]

    plain = dump(SYNTHESIS)
    assert not {"structured_output", "host"} & plain.keys()
    assert dump(replace(SYNTHESIS, structured_output=True, host="h")) == plain | {
        "structured_output": True,
        "host": "h",
    }
