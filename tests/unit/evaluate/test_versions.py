"""Each version is scored as it was trained, whichever others are evaluated with it."""

import json

import pytest

from lmray.data.question import Question
from lmray.data.tokenization.decisions import pose_question
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.support.in_process import run_in_process

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))


def register(name, model, folder, **fields):
    base = {"source": str(model), "digest": find_model(str(model)).digest}
    return Artifacts(open_store()).register(name, folder, base=base, **fields).ref


def assert_scored_as_alone(targets, tasks, data):
    def score(names):
        return run_in_process(make_job(EvaluateCommand(names, tasks, [str(data)]))).details["targets"]

    alone = {name: pytest.approx(score([name])[name], rel=1e-5) for name in targets}
    assert score(targets) == alone and score(targets[::-1]) == alone


def test_decision_models_keep_their_own_questions(tiny_model, tmp_path):
    for seed, (name, choices) in enumerate({"old": ("b", "c"), "new": ("a", "b", "c")}.items()):
        folder = tiny_adapter_folder(tiny_model, tmp_path / f"{name}-files", seed=seed)
        pose_question(load_tokenizer(tiny_model), Question(name, choices)).save(folder)
        mapping = {"name": "decision", "instructions": name, "choices": choices}
        register(name, tiny_model, folder, origin={"mappings": [mapping]})
    data = tmp_path / "rows.csv"
    data.write_text("text,label\none,b\ntwo and more,c\nthree,b\n")
    assert_scored_as_alone(["old", "new"], "decision,loss", data)


def test_an_adapter_that_changes_its_base_changes_no_other_score(tiny_model, tiny_data, tmp_path):
    for name, initialization in (("plain", True), ("residual", "pissa")):
        folder = tiny_adapter_folder(tiny_model, tmp_path / f"{name}-files", seed=1)
        path = folder / "adapter_config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"init_lora_weights": initialization}))
        register(name, tiny_model, folder)
    assert_scored_as_alone(["plain", "residual"], "loss", tiny_data)


def test_a_regression_check_scores_the_previous_version_on_its_own_base(tiny_model, tmp_path):
    def evaluate(target, completion, **changes):
        data = tmp_path / "rows.csv"
        data.write_text(f"prompt,completion\nWhich?,{completion}\n")
        return run_in_process(make_job(EvaluateCommand([target], "loss", [str(data)])).changed(changes))

    losses = {}
    for seed, model in enumerate((tiny_model, tiny_model_folder(tmp_path / "other", seed=5))):
        version = register("helper", model, tiny_adapter_folder(model, tmp_path / str(seed), seed=seed))
        losses[version] = evaluate(version, "new rows").metrics["eval.loss"]
    better, worse = sorted(losses, key=losses.get)

    evaluate(better, "old", tolerances={"eval.loss": 0.0})
    (message,) = evaluate(worse, "new rows", tolerances={"eval.loss": 0.0}).details["worse"]
    assert f"was {losses[better]:.4g} with {better}" in message
