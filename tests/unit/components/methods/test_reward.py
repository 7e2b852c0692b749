"""Reward models: trained on pairs, saved as classifiers, and used to score completions."""

from __future__ import annotations

import math

import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from lmray.components.methods.reward import Reward
from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.model import Model
from lmray.data.base import Example
from lmray.data.batching.batch import collate
from lmray.data.tokenization.table import TokenizedExample
from lmray.data.tokenization.tokenize import tokenize_example
from lmray.errors import ArtifactError, ConfigError
from lmray.models.loading.classifier import add_score_head, score_sequences, to_classifier
from lmray.models.loading.load import load_model
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.plan import make_plan


@pytest.fixture
def job(tiny_model, pairs, tmp_path):
    def make(name: str = "judge", **changes):
        return tiny_job(tiny_model, pairs, tmp_path / "store", name=name, **{"method": "reward", **changes})

    return make


def test_losses_match_the_papers():
    scores = [(1.5, 0.5), (-1.0, 2.0)]
    method = Reward(margin=0.5, center_rewards_coefficient=0.01)
    expected = [-math.log(1 / (1 + math.exp(-(a - b - 0.5)))) + 0.01 * (a + b) ** 2 for a, b in scores]
    assert method.losses(torch.tensor(scores)).tolist() == pytest.approx(expected, rel=1e-5)


def test_scores_match_the_classifier_at_any_position_in_a_row(tiny_model):
    texts = [Example(({"role": "user", "content": "q"}, {"role": "assistant", "content": one}), "x") for one in "ab"]
    model = add_score_head(load_model(tiny_model, "float32"))
    torch.nn.init.normal_(model.lm_head.weight)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    one, other = (tokenize_example(tokenizer, text) for text in texts)
    found = []
    for rows in ([(one, other)], [(one,), (other,)], [(other, one)]):
        batch = collate(rows, pad_token_id=0)
        found.append(score_sequences(model, batch.inputs, batch.lengths).tolist())
    assert found[1] == pytest.approx(found[0], rel=1e-4) and found[2][::-1] == pytest.approx(found[0], rel=1e-4)


def test_score_is_read_at_the_same_token_as_in_transformers(tiny_model):
    """If the EOS token is also the padding token, the score is read before it."""
    model = load_model(tiny_model, "float32")
    model.config.pad_token_id = end = model.config.eos_token_id
    model = add_score_head(model)
    torch.nn.init.normal_(model.lm_head.weight)
    texts = [[5, 6, 7, 8, end], [9, 10, end]]
    batch = collate([(TokenizedExample(text, text),) for text in texts], pad_token_id=end)
    with torch.no_grad():
        expected = to_classifier(model).eval()(input_ids=batch.input_ids_BT).logits[:, 0].tolist()
        assert score_sequences(model, batch.inputs, batch.lengths).tolist() == pytest.approx(expected, rel=1e-4)


HEAD = {"name": "partial", "train_layers": ["lm_head"]}
"""Trains only the new head."""


@pytest.mark.parametrize(
    ("adapter", "rate"), [("lora", None), ("full", 0.002), (HEAD, 0.05)], ids=["lora", "full", "head"]
)
def test_result_is_a_classifier_that_transformers_loads(job, tmp_path, adapter, rate):
    settings = {"adapter": adapter, "train__learning_rate": rate} if rate else {}
    one = job("judge", **settings, output={"artifact": "judge"}, train__eval_steps=3)
    result = run_here(one, tmp_path / "scratch")
    assert result.metrics["eval.preference_accuracy"] > 0.8 and result.details["kind"] == "model"
    assert 0.5 <= result.metrics["eval.preference_confidence"] <= 1.0
    folder = run_folder(one) / "model"
    model, tokenizer = AutoModelForSequenceClassification.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    assert model.config.num_labels == 1
    asked = {"role": "user", "content": "say red 3"}
    texts = [
        tokenizer.apply_chat_template([asked, {"role": "assistant", "content": said}], tokenize=False).rstrip()
        for said in ("red 3", "no red")
    ]
    with torch.no_grad():
        better, worse = model(**tokenizer(texts, return_tensors="pt", padding=True)).logits[:, 0].tolist()
    assert better > worse
    reward = Model(source="artifact:judge", batch_size=1)
    reward.check(storage=one.storage)
    example = Example((asked, {"role": "assistant", "content": "red 3"}), "x")
    score = reward.make_scorer(storage=one.storage, device="cpu")
    found = score([RewardInput(example, said, 3) for said in ("red 3", "no red")])
    assert found == pytest.approx([better, worse], rel=1e-4, abs=1e-4)
    assert all(
        map(math.isfinite, score([RewardInput(example, said, 1) for said in ("", "\x00", "<|im_end|>", "赤" * 9)]))
    )
    with pytest.raises(ArtifactError, match="cannot generate text"):
        make_plan(job("next", model__source="artifact:judge"))


def test_micro_batch_size_and_kernels_do_not_change_losses(job, tmp_path):
    found = []
    for rows, accumulation, kernels in ((8, 1, "plain"), (1, 8, "plain"), (4, 2, "fused")):
        size = {"train__per_device_train_batch_size": rows, "train__gradient_accumulation_steps": accumulation}
        one = job(f"{rows}-{kernels}", **size, model__kernels=kernels)
        run_here(one, tmp_path / "scratch")
        found.append(curve(one))
    low = job("low", model__dtype="bfloat16", model__kernels="fused")
    run_here(low, tmp_path / "scratch")
    assert curve(low) == pytest.approx(found[0], abs=0.1)
    assert found[1] == pytest.approx(found[0], rel=1e-4) and found[2] == pytest.approx(found[0], rel=1e-4)


def test_trained_layers_are_saved_with_the_new_head(job, tiny_model, tmp_path):
    for number, (adapter, changed) in enumerate(((HEAD, 0), ({"name": "partial", "last_n": 1}, 9))):
        one = job(f"judge{number}", adapter=adapter)
        run_here(one, tmp_path / "scratch")
        before = load_model(tiny_model, "float32").state_dict()
        after = AutoModelForSequenceClassification.from_pretrained(run_folder(one) / "model").state_dict()
        assert after["score.weight"].any()
        assert sum(not torch.equal(after[name], before[name]) for name in after if name in before) == changed


def test_unsupported_jobs_are_rejected(job, tiny_model):
    with pytest.raises(ConfigError, match="does not generate text"):
        job(evaluate={"tasks": ["exact_match"]})
    with pytest.raises(ConfigError, match="cannot train a new output head"):
        make_plan(job(adapter="ia3"))
    with pytest.raises(ConfigError, match="`load_best_model_at_end` does not support full fine-tuning"):
        make_plan(job(adapter="full", train__eval_steps=2, train__load_best_model_at_end=True))
    with pytest.raises(ArtifactError, match="does not contain a reward model"):
        Model(source=str(tiny_model)).make_scorer(storage=None, device="cpu")
