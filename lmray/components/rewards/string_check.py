"""OpenAI's `string_check` grader."""

from __future__ import annotations

from typing import Literal

from lmray.components.rewards._grader import Grader


class StringCheck(Grader):
    """1 if the templates `input` and `reference` pass a string comparison, else 0."""

    operation: Literal["eq", "ne", "like", "ilike"] = "eq"
    """`eq`: they are equal. `ne`: they differ. `like`: `input` contains `reference`. `ilike`: the same, ignoring case.
    There are no wildcards."""

    def compare(self, text: str, reference: str) -> float:
        if self.operation in ("eq", "ne"):
            return float((text == reference) == (self.operation == "eq"))
        return float(reference in text if self.operation == "like" else reference.casefold() in text.casefold())
