"""What the digest of a score covers."""

import numpy as np

from lmray.data.base import Example
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample
from lmray.evaluate.evaluator import EvalData
from lmray.evaluate.score_digests import hash_scores
from lmray.job import EvaluateArgs


def hash_with(answer="red", labels=((IGNORED, 1), (IGNORED, 2)), **fields):
    example = Example(({"role": "user", "content": "Which?"}, {"role": "assistant", "content": answer}), "row")
    rows = [(TokenizedExample(np.abs(row), np.array(row)),) for row in labels]
    args = EvaluateArgs(tasks=("loss", "f1"), **fields)
    return hash_scores(["eval.loss", "eval.f1"], args, EvalData([example], rows), None)


def test_a_digest_changes_only_with_what_its_score_measures():
    def list_changed(**changes):
        return [name for name, digest in hash_with(**changes).items() if digest != hash_with()[name]]

    assert list_changed(answer="blue") == ["eval.loss", "eval.f1"]
    assert list_changed(labels=((IGNORED, 1, 3), (IGNORED, 2))) == ["eval.loss"], "another tokenizer"
    assert list_changed(labels=((IGNORED, IGNORED, 2), (IGNORED, 1))) == [], "another prompt, and packing"
    assert list_changed(max_new_tokens=3) == list_changed(max_examples=1) == ["eval.f1"]
    assert list_changed(batch_size=1) == []
