"""The old forms of answers, cached replies and verdicts."""

from __future__ import annotations

import pytest

from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.files import write_json
from lmray.store.upgrade.scoring import explain_other_rows, upgrade_answers, upgrade_cached_reply, upgrade_gate_verdict

ANSWER = {"prompt": "?", "expected": "a", "answer": "a", "scores": {}, "confidence": 0.6}
VERDICT = {"gate": "eval.accuracy >= base.accuracy in every group", "passed": False, "value": 0.9, "bound": 0.8}


@pytest.mark.parametrize(
    ("line", "raw_confidence"),
    [(ANSWER, 0.99), (ANSWER | {"confidence": 0.7}, None), (ANSWER | {"raw_confidence": 0.8}, 0.8)],
    ids=["its own answers", "other answers", "newer answers"],
)
def test_a_file_of_confidences_counts_only_for_its_own_answers(tmp_path, line, raw_confidence):
    write_json(tmp_path / "answers-v1.2.confidences.json", {"raw": [0.99], "calibrated": [0.6]})
    (answer,) = upgrade_answers([line], tmp_path / "answers-v1.2.jsonl")
    assert answer.get("raw_confidence") == raw_confidence


def test_a_file_of_confidences_is_removed_with_its_run():
    assert list_foreign_files(["answers-tuned.confidences.json", "earlier-answers-base.confidences.json"]) == []


@pytest.mark.parametrize(
    ("fields", "is_unchecked", "is_truncated"),
    [
        ({"max_tokens": 8}, True, False),
        ({"max_tokens": 3}, True, True),
        ({"max_tokens": 3, "adapted": []}, False, False),
    ],
)
def test_an_unchecked_reply_that_fills_its_limit_is_cut_off(fields, is_unchecked, is_truncated):
    stored = {"reply": {"text": "a b c", "is_truncated": False, "completion_tokens": 3}, **fields}
    entry = upgrade_cached_reply(stored, "reply.json")
    assert (entry["is_unchecked"], entry["reply"]["is_truncated"]) == (is_unchecked, is_truncated)
    assert (entry["adapted"], entry["unknown_reason"]) == ([], None)


def test_a_comparison_by_group_leaves_the_verdicts_problem():
    finding = "is significantly better in 1 of 2 tested groups (on all rows, 0.9 against its 0.8)"
    groups = "label `spam` (0 against 1 on 10 rows)"
    upgraded = upgrade_gate_verdict(VERDICT | {"problem": f"{finding}; worse: {groups}"})
    assert upgraded == VERDICT | {"problem": "", "finding": finding, "worse_groups": groups}


@pytest.mark.parametrize("verdict", [VERDICT, VERDICT | {"problem": "cannot be compared by group: no rows"}])
def test_any_other_verdict_stays(verdict):
    assert upgrade_gate_verdict(verdict) == verdict


def test_only_typed_files_and_empty_prompts_were_read_differently():
    assert explain_other_rows([".csv", ".jsonl"], has_empty_prompts=False) is None
    assert "dates" in (explain_other_rows([".csv", ".parquet"], has_empty_prompts=False) or "")
    assert "empty prompt" in (explain_other_rows([".csv"], has_empty_prompts=True) or "")
