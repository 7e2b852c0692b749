"""Gates that compare with the base model."""

import pytest

from lmray.errors import ConfigError
from lmray.pipeline.gates import evaluate_gates
from tests.unit.pipeline.conftest import EVALUATE, TRAIN


@pytest.mark.parametrize(
    ("gate", "passed", "numbers"),
    [
        ("eval.loss < base.loss", True, "1 against 1.5 by the base model"),
        ("eval.loss < base.loss - 0.6", False, "1 against 0.9 by the base model"),
        ("eval.loss < base.f1", False, "the base model has no such metric"),
    ],
)
def test_a_gate_compares_with_the_base_model(gate, passed, numbers):
    (verdict,) = evaluate_gates([gate], {"eval.loss": 1.0, "base.loss": 1.5}, None, None)
    assert verdict.passed is passed and numbers in verdict.describe()


def test_an_evaluation_needs_a_base_target_before_its_last(make):
    targets = [EVALUATE["targets"][-1], {"label": "base"}]
    step = {"job": EVALUATE | {"targets": targets}, "gate": ["eval.exact_match > base.exact_match"]}
    with pytest.raises(ConfigError, match="label: base"):
        make({"train": {"job": TRAIN}, "evaluate": step})
    make({"train": {"job": TRAIN}, "evaluate": step | {"job": EVALUATE | {"targets": targets[::-1]}}})
