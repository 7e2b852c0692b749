"""The task `decision` for an embedder with a head."""

from __future__ import annotations

import numpy as np
import pytest
from transformers import AutoModel, AutoTokenizer

from lmray.data.base import Example
from lmray.data.question import PosedQuestion, Question
from lmray.errors import ConfigError
from lmray.evaluate.decisions import DecisionTarget
from lmray.evaluate.evaluator import EvalData, evaluate_model
from lmray.job import EvaluateArgs
from lmray.models.pooling.encoder import TextEncoder
from lmray.models.pooling.head import DecisionHead
from lmray.models.pooling.pooler import Pooler
from lmray.models.pooling.spec import read_pooling_spec
from tests.pooling_models import WORDS, add_head, load_theirs, save_model

pytestmark = pytest.mark.integration


def test_an_embedder_is_scored_by_its_head_and_its_temperature(tmp_path):
    folder = add_head(save_model(tmp_path, "encoder"), max_length=8)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    pooler = Pooler(folder, TextEncoder(read_pooling_spec(folder, "embed"), tokenizer))
    question = Question("Which team?", ("other", "cards", "billing"))  # not in the head's order
    texts = [" ".join(WORDS[index:]) for index in range(12)]
    turns = [({"role": "user", "content": text}, {"role": "assistant", "content": "cards"}) for text in texts]
    held_out = EvalData([Example(one, "row", {}, question=question) for one in turns], (), pooler=pooler)
    model = AutoModel.from_pretrained(folder).eval()
    args = EvaluateArgs.model_validate({"tasks": ["decision"]})
    head = DecisionHead.from_folder(folder)

    target = DecisionTarget(PosedQuestion.from_folder(folder), head=head)
    result = evaluate_model(model, tokenizer, held_out, args, adapter=None, decisions=target)

    theirs = load_theirs(folder)
    theirs.max_seq_length = 8
    odds = np.exp((theirs.encode(texts) @ head.weight_CD.T + head.bias_C) / 2)
    expected = np.log(odds[:, 1] / odds.sum(axis=1))
    assert [record.log_likelihoods["cards"] for record in result.completions] == pytest.approx(expected, abs=1e-5)
    assert result.metrics["eval.log_loss"] == pytest.approx(-expected.mean(), abs=1e-5)
    with pytest.raises(ConfigError, match="no head"):
        evaluate_model(model, tokenizer, held_out, args, adapter=None)
