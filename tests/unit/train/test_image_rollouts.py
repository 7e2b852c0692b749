"""Training runs with image prompts: rollouts, the final evaluation, and reports."""

from __future__ import annotations

import json
import sys
from types import SimpleNamespace

import pytest

from lmray.components.rewards.base import RewardInput
from lmray.components.rewards.python import Python
from lmray.context import LocalContext
from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK
from lmray.errors import DataError
from lmray.models.vision.image import read_image
from lmray.store.storage.store import run_folder
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.planning.prepare import prepare_training
from lmray.train.record import ROUNDS, read_record
from lmray.train.reporting.compare import RunComparison, write_comparison
from lmray.train.reporting.report import write_report
from lmray.train.rollouts import buffer
from lmray.train.rollouts.worker import RolloutSampler
from tests.pooling_models import copy_with
from tests.unit.evaluate.plain_vision import IMAGES, PlainModel, list_digests, write_image_rows

REWARD = {"name": "regex", "pattern": "[aeiou01234]"}
GRPO = {"name": "grpo", "num_prompts": 4, "num_generations": 4, "max_completion_length": 6, "rewards": [REWARD]}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny_family_folder(tmp_path_factory.mktemp("model"), "idefics3")


@pytest.fixture
def job(model, tmp_path):
    (tmp_path / "train").mkdir()
    data = write_image_rows(tmp_path / "train", [("3.png",), ("4.png",), ("5.png", "3.png"), ("6.png",)])
    common = {"data__eval": {"split": None, "by": None, "sources": [{"source": str(write_image_rows(tmp_path))}]}}
    common |= {"train__max_steps": 2}
    common |= {"train__save_steps": 1, "train__per_device_train_batch_size": 8, "resources__cpus_per_worker": 1}
    return lambda **changes: tiny_job(model, data, tmp_path / "store", **common | changes)


def test_rollouts_are_sampled_and_trained_with_their_images(job, tmp_path, monkeypatch):
    grpo, rows, make_rows = job(method=GRPO), [], buffer.make_rows
    monkeypatch.setattr(
        buffer, "make_rows", lambda *args, **options: rows.append(make_rows(*args, **options)) or rows[-1]
    )
    assert run_here(grpo, tmp_path / "scratch").status == "succeeded"
    examples = [example for ((example,),) in rows[-1].values()]
    assert len({example.images for example in examples}) > 1
    for example in examples:
        assert example.extras["sampler_logprobs"] == pytest.approx(example.extras["old_logprobs"], abs=1e-4)
    text = (run_folder(grpo) / ROUNDS / "0001.jsonl").read_text(encoding="utf-8")
    assert len({tuple(json.loads(line)["images"]) for line in text.split("\n") if line}) == 4 and IMAGE_MARK not in text
    assert write_report(run_folder(grpo)).read_text(encoding="utf-8").count('alt="image ') == 5


@pytest.mark.slow
def test_resume_and_rollout_workers_give_the_same_losses(job, tmp_path, monkeypatch):
    whole, resumed, apart = (job(name=name, method=GRPO, train__max_steps=4) for name in ("whole", "resumed", "apart"))
    run_here(whole, tmp_path / "scratch")
    assert run_here(resumed, tmp_path / "scratch", stop_at=1).status == "stopped"
    run_here(resumed, tmp_path / "scratch")
    sampler = RolloutSampler(apart, dtype="float32", device="cpu", threads=1)

    def sample(adapter, requests, progress):
        assert all(isinstance(image.source, bytes) for _, _, images in requests for image in images)
        return sampler.sample(adapter, requests)

    monkeypatch.setattr(LocalContext, "remote_sampler", staticmethod(sample))
    run_here(apart, tmp_path / "scratch")
    sampler.close()
    for name in ("train.loss", "train.reward", "eval.reward"):
        assert curve(resumed, name) == curve(whole, name)
        assert curve(apart, name) == pytest.approx(curve(whole, name), abs=1e-4)


@pytest.mark.slow
def test_image_token_is_never_sampled(job, tmp_path):
    hot = GRPO | {"num_generations": 16, "max_completion_length": 64}
    hot |= {"rewards": [{"name": "regex", "pattern": "^[a-z]|[a-z]$"}]}
    grpo = job(method=hot, train__per_device_train_batch_size=64, train__max_steps=1, evaluate__base=False)
    assert run_here(grpo, tmp_path / "scratch").status == "succeeded"


@pytest.mark.parametrize("reward", [{"name": "endpoint", "url": "http://127.0.0.1:1"}, {"name": "model"}])
def test_plan_refuses_a_reward_that_would_miss_the_image(reward, job, tiny_model, tmp_path):
    if reward["name"] == "model":
        config = {"architectures": ["LlamaForSequenceClassification"], "num_labels": 1}
        reward = reward | {"source": str(copy_with(tiny_model, tmp_path / "reward", {"config.json": config}))}
    with pytest.raises(DataError, match=rf"rows.jsonl:1.*`{reward['name']}` takes only text"):
        prepare_training(job(method=GRPO | {"rewards": [reward]}))


@pytest.mark.parametrize("conversational", [False, True])
def test_python_reward_gets_the_images(conversational, monkeypatch):
    image, calls = read_image(make_image_bytes(0), "test"), []
    turns = ({"role": "user", "content": f"{IMAGE_MARK}a", "images": (image,)}, {"role": "assistant", "content": "b"})
    module = SimpleNamespace(score=lambda prompts, images: calls.append((prompts, images)) or [1.0])
    monkeypatch.setitem(sys.modules, "image_reward", module)
    reward = Python(function="image_reward:score", conversational=conversational)
    reward.make_scorer(storage=None, device="cpu")([RewardInput(Example(turns, "f:1"), "b", 1)])
    parts = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "a"}]}]
    assert calls == [([parts if conversational else "<image>a"], [[image.decode()]])]


@pytest.mark.slow  # tests/unit/evaluate/test_images.py covers the evaluation and its pages
def test_final_evaluation_and_reports(job, model, tmp_path):
    sft = job(evaluate={"tasks": ["loss", "f1"], "max_new_tokens": 6})
    run_here(sft, tmp_path / "scratch")
    folder, digests = run_folder(sft), list_digests(tmp_path)
    record = read_record(folder)
    for label, adapter in (("base", None), ("tuned", folder / "adapter")):
        plain = PlainModel(model, tmp_path, adapter)
        assert [row.answer for row in record.completions[label]] == [plain.generate(names, 6) for names in IMAGES]
    for path in tmp_path.glob("*.png"):
        path.unlink()
    comparison = RunComparison([record, record])
    assert [list(prompt.images) for prompt, _ in comparison.common_completions()] == digests
    write_comparison(comparison, tmp_path / "runs.html")
    for page in (write_report(folder), tmp_path / "runs.html"):
        assert page.read_text(encoding="utf-8").count('alt="image ') == 4


@pytest.mark.slow
def test_episodes_are_sampled_and_trained_with_their_images(job, tmp_path):
    environment = {"environment": f"{__name__}:Hinting", "num_iterations": 2}
    one = job(method=GRPO | environment, evaluate={"tasks": ["episodes"], "max_examples": 2})
    assert "eval.episode_reward" in run_here(one, tmp_path / "scratch").metrics
    assert any(curve(one, "train.grad_norm")) and curve(one, "train.sampling_logp_difference_max")[0] < 1e-3


class Hinting:
    def reset(self):
        return " Look closely."
