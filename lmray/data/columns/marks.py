"""Tells the columns that say how a row is used, not what it holds: its split, its group and its ratings."""

from __future__ import annotations

import re
from pathlib import Path

from lmray.data.columns.kinds import MAX_LABEL_WIDTH, MIN_SHARE, Column
from lmray.data.readers.folder_splits import find_split

SPLIT_WORDS = "split set subset partition fold dataset usage phase 分割"
SPLIT_FILLER_WORDS = "data name type ml use train test val valid validation dev"
_OTHER_SPLIT_NAMES = {
    **dict.fromkeys(("学習", "訓練", "学習用", "訓練用"), "train"),
    **dict.fromkeys(("検証", "検証用", "validate"), "validation"),
    **dict.fromkeys(("テスト", "評価", "テスト用", "評価用", "holdout", "heldout"), "test"),
}
GROUP_WORDS = """
    conversation conv convo dialog dialogue chat session thread tree episode call
    doc docid docno document article paper passage paragraph context story group patient ticket case
"""
GROUP_FILLER_WORDS = "id uuid guid idx index no nr number key name source parent root message"
_JAPANESE_GROUP = re.compile(r"(会話|対話|文書|記事|セッション|スレッド|グループ)[ _]?(id|番号)", re.IGNORECASE)
RATING_WORDS = """
    rating rated score star grade quality reward rank helpfulness helpful correctness correct coherence accuracy
    accurate honesty truthfulness factuality usefulness useful thumbs thumb upvote vote votes liked csat satisfaction
    feedback approved accepted verdict toxicity hallucination hallucinated
"""
_VERDICT = re.compile(
    r"true|false|yes|no|good|bad|low|medium|high|(thumbs[ _-]?)?(up|down)|(dis)?like|(in)?correct|wrong|[👍👎○×]", re.I
)


def read_split(column: Column, text: str) -> str | None:
    """The split that the cell `text` of `column` names: `train`, `validation` or `test`. None for any other cell."""
    text = text.casefold()
    if flagged := _find_flagged_split(column):
        if text in ("false", "no", "0", "0.0"):
            return "test" if flagged == "train" else "train"
        return flagged if text in ("true", "yes", "1", "1.0") else None
    if len(text) > MAX_LABEL_WIDTH or len(text.split()) > 2:
        return None
    return _OTHER_SPLIT_NAMES.get(re.sub(r"[ _-]", "", text)) or find_split(Path(text))


def _find_flagged_split(column: Column) -> str | None:
    """The split of a column like `is_test`. `is_valid` more often judges a row."""
    if len(column.words) != 2 or column.words[0] != "is" or column.words[1] == "valid":
        return None
    return _OTHER_SPLIT_NAMES.get(column.words[1]) or find_split(Path(column.words[1]))


def is_named_split(column: Column) -> bool:
    is_named = column.is_named(SPLIT_WORDS, SPLIT_FILLER_WORDS) or {"train", "test"} <= set(column.words)
    return is_named or _find_flagged_split(column) is not None


def may_be_split(column: Column) -> bool:
    """Whether `column` is worth reading to its end. The first rows of a sorted table show only one split."""
    if is_named_split(column):
        return True
    if column.meaning in ("class", "answer") or not column.cells:
        return False
    return all(text.isalpha() and read_split(column, text) for text in set(column.texts) - {""})


def marks_split(column: Column, texts: set[str]) -> bool:
    """Whether `column`, whose cells are `texts`, sets some rows apart from training. Without a name that says so, its
    cells must leave no doubt: `training` and `testing` may be the topics of tickets."""
    splits = {read_split(column, text) for text in texts - {""}}
    if not may_be_split(column) or splits.isdisjoint(("validation", "test")):
        return False
    if is_named_split(column):
        return "train" in splits or None not in splits
    return None not in splits and "train" in map(str.casefold, texts)


def may_be_group(column: Column) -> bool:
    """Whether `column` is named like the id of the conversation or the document that a row comes from."""
    if _JAPANESE_GROUP.fullmatch(column.name):
        return True
    if not column.is_named(GROUP_WORDS, GROUP_FILLER_WORDS) or column.kind in ("JSON", "messages", "date"):
        return False
    return column.has_id_name or not column.is_prose or column.has_addresses


def is_rating(column: Column) -> bool:
    """Whether `column` rates some rows above others."""
    if not column.has_word(RATING_WORDS) or column.has_id_name or not column.cells:
        return False
    if len(set(column.texts)) < 2:  # the gaps count, since a table may mark only its bad answers
        return False
    is_verdict = column.measure_share(lambda cell: _VERDICT.fullmatch(str(cell).strip())) >= MIN_SHARE
    return is_verdict or column.is_numeric or column.has_marks
