"""Guesses whether texts are English, by their script and by the share of common English words.

It knows no other language. In doubt it says no, since a multilingual model reads English too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

COMMON_WORDS = frozenset(
    """
    about after again all and any are back bad be because been before best broken but by can cannot cant change could
    did didn does doesn doesnt don dont down error failed for forgot from get good got great had has have help her here
    his how if into isn issue it its just know late like lost love missing more much my need never new not now off
    only or order our out payment please refund request she should slow some still than thank thanks that the their
    them then there these they this time too twice unable up very we were what when where which who why with won work
    working would wrong yet you your
    """.split()  # noqa: SIM905
)
"""Frequent in sentences or in terse tickets. Words like `a`, `in`, `is` and `to` are as frequent in other languages."""
MIN_COMMON_SHARE = 0.1
"""The least share of COMMON_WORDS among the words of all English texts together."""
SENTENCE_WORDS = 8
"""An English text of this many words nearly always has a common word."""
MAX_FOREIGN_LETTERS = 0.2
"""The largest share of letters beyond a to z in an English text, which may have a name in it."""
MAX_FOREIGN_TEXTS = 0.15
MAX_CHARS = 1000


def is_english(texts: Sequence[str]) -> bool:
    """Whether nearly all of `texts` seem to be English."""
    num_words = 0
    num_common = 0
    num_foreign_texts = 0
    for text in texts:
        words = re.findall(r"[^\W\d_]+", text[:MAX_CHARS].lower())
        common = [word for word in words if word in COMMON_WORDS]
        num_words += len(words)
        num_common += len(common)

        letters = "".join(words)
        has_other_script = sum(not letter.isascii() for letter in letters) > MAX_FOREIGN_LETTERS * len(letters)
        if has_other_script or (len(words) >= SENTENCE_WORDS and not common):
            num_foreign_texts += 1
    return num_common >= MIN_COMMON_SHARE * num_words and num_foreign_texts <= MAX_FOREIGN_TEXTS * len(texts)
