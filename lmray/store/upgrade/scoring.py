"""What scoring a model leaves in the store: answers, calls, the replies of servers, metrics and gates' verdicts."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from lmray.store.storage.files import read_json
from lmray.store.upgrade.formats import split_format

SIDE_FILES = r"(earlier-)?answers-[^/]+\.confidences\.json"
"""The files in a run folder that only `upgrade_answers` knows. They are removed with the run."""
_UNTYPED_FILES = (".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".xlsx", ".txt", ".md")
_GROUP_FINDING = "is significantly better in "
_GROUP_NAMES = "; worse: "


def upgrade_answers(lines: Sequence[Mapping[str, Any]], path: Path) -> list[dict[str, Any]]:
    """Returns today's form of the `lines` of the file `answers-LABEL.jsonl` at `path`.

    0.4.0 and 0.5.0 kept each line's `raw_confidence` in a file beside it.
    """
    answers = [dict(line) for line in lines]
    side_file = path.with_suffix(".confidences.json")
    if any("raw_confidence" in answer for answer in answers) or not side_file.is_file():
        return answers

    stored = read_json(side_file, hint="remove it")
    if stored["calibrated"] == [answer.get("confidence") for answer in answers]:  # or else it is of other answers
        for answer, raw in zip(answers, stored["raw"], strict=True):
            answer["raw_confidence"] = raw
    return answers


def upgrade_call(record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a version's `call.json` that today have another value than the stored one.

    0.5.0 scored every answer greedily, but recorded `sampling` for free text. Its records have no `temperature`.
    """
    is_chat = record.get("route") == "/v1/chat/completions"
    return {"decoding": "greedy"} if is_chat and "temperature" not in record else {}


def upgrade_cached_reply(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of an entry in the cache of a chat server's replies.

    The scheduled evaluations of a running endpoint of 0.5.0 read this cache too. They would take a `reply` with a
    further field for corrupt, and pay for it again, so new fields go beside the `reply`.
    """
    number, fields = split_format(record, where)
    if number > 0:
        return fields

    # The releases that stored no `adapted` took nearly every finish reason for the end of a whole reply.
    is_unchecked = "adapted" not in fields
    max_tokens = fields["max_tokens"]
    reply = dict(fields["reply"])
    if is_unchecked and max_tokens and reply.get("completion_tokens") == max_tokens:
        reply["is_truncated"] = True
    return {"adapted": [], "unknown_reason": None, **fields, "reply": reply, "is_unchecked": is_unchecked}


def upgrade_gate_verdict(verdict: Mapping[str, Any]) -> dict[str, Any]:
    """Returns today's form of a verdict in a step's record of format 0, which held what a comparison by group had
    found in `problem`."""
    fields = dict(verdict)
    if fields.get("problem", "").startswith(_GROUP_FINDING):
        finding, _, worse_groups = fields["problem"].partition(_GROUP_NAMES)
        fields |= {"problem": "", "finding": finding, "worse_groups": worse_groups}
    return fields


def has_current_answer_rules(metrics: Collection[str]) -> bool:
    """Whether the scores of generated answers among the names `metrics` were measured under today's rules.

    Metrics pass from a finished run's result into new records, so no format number can tell. But the share
    `eval.cut_off` came with today's rules, and stands beside every score of generated answers.
    """
    return "eval.cut_off" in metrics


def explain_other_rows(file_types: Collection[str], *, has_empty_prompts: bool) -> str | None:
    """Says why a run may have scored other rows than the same files give today, or returns None if it cannot have.
    A run does not record its release.

    Args:
        file_types: The type of each source, such as `.csv`. A folder or a glob may hold files of any type.
        has_empty_prompts: Whether rows were dropped for their empty prompt.
    """
    if has_empty_prompts:
        cause = "kept the rows with an empty prompt, which are now dropped"
    elif any(file_type not in _UNTYPED_FILES for file_type in file_types):
        cause = "wrote the dates, durations, decimals and float32 of Parquet, Arrow and the Hub in another notation"
    else:
        return None
    return f"an earlier release made the run, and {cause}"
