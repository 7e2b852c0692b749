"""GRPO and RAFT raise greedy held-out accuracy from chance, and do not if the rewards are shuffled.

The task is to name the code of the letter among some digits. A warm-up on shuffled codes teaches only the format.
"""

from __future__ import annotations

import random

import pytest

from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder

pytestmark = pytest.mark.slow

CODES = dict(zip("abcd", "XZWY", strict=True))
NUM_HELD_OUT = 100
ARMS = {
    "grpo": ({"num_generations": 8}, {"max_steps": 100, "learning_rate": 1e-3, "per_device_train_batch_size": 128}),
    "raft": ({"num_generations": 4}, {"max_steps": 40, "learning_rate": 3e-3, "per_device_train_batch_size": 16}),
}


@pytest.fixture(scope="module")
def make_job(tmp_path_factory):
    folder = tmp_path_factory.mktemp("codes")
    generator = random.Random(0)
    codes = {}
    while len(codes) < 700:
        letter = generator.choice("abcd")
        codes["".join(generator.sample([letter] * 4 + generator.choices("0123456789", k=3), 7))] = CODES[letter]
    rows = [{"prompt": prompt, "completion": code} for prompt, code in codes.items()]
    shuffled = [row | {"completion": generator.choice([*CODES.values()])} for row in rows[NUM_HELD_OUT:]]
    paths = {"test": rows[:NUM_HELD_OUT], "right": rows[NUM_HELD_OUT:], "shuffled": shuffled}
    paths = {name: write_jsonl(folder / f"{name}.jsonl", own) for name, own in paths.items()}

    def make(name, model, labels, **changes):
        changes |= {
            "data__eval": {"split": None, "by": None, "sources": [{"source": str(paths["test"])}]},
            "data__max_length": 64,
        }
        changes |= {"adapter": {"name": "lora", "r": 8, "lora_alpha": 16}, "train__save_steps": 1000}
        return tiny_job(model, paths[labels], folder / "store", name=name, resources__cpus_per_worker=1, **changes)

    model = tiny_model_folder(folder / "model", hidden_size=64, intermediate_size=128)
    run_here(make("format", model, "shuffled", train__max_steps=40, output={"artifact": "format"}), folder / "scratch")
    return make


@pytest.mark.parametrize("labels", ["right", "shuffled"])
@pytest.mark.parametrize("name", ARMS)
def test_greedy_accuracy_rises_only_with_right_rewards(make_job, tmp_path, name, labels):
    method, train = ARMS[name]
    method = method | {"name": name, "rewards": ["exact_match"], "num_prompts": 16, "max_completion_length": 2}
    method["engine"] = {"name": "native", "max_batch_size": 128}
    train = train | {"lr_scheduler_type": "constant"}
    metrics = run_here(
        make_job(f"{name}-{labels}", "artifact:format", labels, method=method, train=train), tmp_path
    ).metrics

    gain = metrics["eval.greedy_reward"] - metrics["base.greedy_reward"]
    assert gain >= 0.3 if labels == "right" else gain < 0.15
