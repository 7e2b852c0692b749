"""An evaluation job takes no undesirable answer for a reference, or for a few-shot example."""

import pytest

from lmray.config import Document, decode
from lmray.errors import DataError
from lmray.evaluate.prepare import prepare_evaluation
from lmray.job import EvaluateJob
from lmray.testing.jobs import write_jsonl


def prepare(model, folder, *, validation_labels, kind="unpaired"):
    def write(name, labels):
        rows = [{"prompt": f"{name} {n}", "completion": str(label), "label": label} for n, label in enumerate(labels)]
        return [{"source": str(write_jsonl(folder / f"{name}.jsonl", rows))}]

    tree = {
        "kind": "evaluate",
        "name": "labeled",
        "model": {"source": str(model)},
        "data": {"train": write("a", [False, True, False]), "eval": {"sources": write("b", validation_labels)}},
        "data_kind": kind,
        "targets": [{"label": "base", "num_fewshot": 1}],
        "evaluate": {"tasks": ["f1"], "max_new_tokens": 1},
    }
    return prepare_evaluation(decode(EvaluateJob, Document("job", tree)))


@pytest.mark.parametrize("kind", ["unpaired", "pairs"])
def test_only_desirable_rows_are_scored_and_shown(kind, tiny_model, tmp_path):
    prepared = prepare(tiny_model, tmp_path, validation_labels=[True, False, True], kind=kind)
    assert [example.completion for example in prepared.held_out.examples] == ["True", "True"]
    assert [example.completion for example in prepared.few_shot_pool] == ["True"]


def test_rows_without_any_desirable_answer_are_refused(tiny_model, tmp_path):
    with pytest.raises(DataError, match="desirable"):
        prepare(tiny_model, tmp_path, validation_labels=[False, False])
