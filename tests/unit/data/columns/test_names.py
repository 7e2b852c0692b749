"""What a column's name means."""

from __future__ import annotations

import pytest

from lmray.data.columns.names import find_meaning, translate_words


@pytest.mark.parametrize(
    ("meaning", "names"),
    [
        ("question", ["userQuestion", "question_text", "queries", "お問い合わせ内容", "Ｑ"]),
        ("answer", ["answer_text", "agent reply", "回答文", "A"]),
        ("class", ["question_category", "label_text", "問い合わせ分類", "ｶﾃｺﾞﾘ名"]),
        ("origin", ["answer_date", "agent_name", "回答者", "回答日時"]),
        (None, ["Q&A", "plan_a", "注文"]),
    ],
)
def test_a_name_means_what_it_is_about(meaning, names):
    assert [find_meaning(translate_words(name)) for name in names] == [meaning] * len(names)
