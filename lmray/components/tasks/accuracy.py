"""Classification accuracy of generated labels."""

from __future__ import annotations

from lmray.components.tasks._labels import LabelTask
from lmray.data.base import Example


class Accuracy(LabelTask):
    """`eval.accuracy`: the fraction of completions whose first label is the reference."""

    def score(self, example: Example, completion: str) -> dict[str, float]:
        return {"accuracy": float(self.extract_label(completion) == example.completion.strip())}
