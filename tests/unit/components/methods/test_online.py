"""Online RL methods: GRPO and RAFT."""

from __future__ import annotations

import json
import math

import pytest
import torch
from safetensors.torch import load_file

from lmray.components.methods.grpo import Grpo
from lmray.components.methods.raft import Raft
from lmray.components.rewards.regex import Regex
from lmray.config import dump
from lmray.data.batching.batch import Batch
from lmray.errors import ConfigError, LmrayError
from lmray.job import TrainJob, load
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.rollouts import collector

REWARDS = [[1.0, 0.0, 0.5, 0.0], [0.0, 0.0, 0.0, 0.0], [0.1, 0.1, 0.1, 0.1]]
GIVEN = {"rewards": (Regex(pattern="a"),), "num_generations": 4}


def naive_advantages(rewards, scale):
    """arXiv 2402.03300, section 4.1.2, in float64."""
    every = [one for group in rewards for one in group]
    found = []
    for group in rewards:
        mean, of = sum(group) / len(group), {"group": group, "batch": every, "none": None}[scale]
        spread = 1.0
        if of is not None:
            middle = sum(of) / len(of)
            spread = math.sqrt(sum((one - middle) ** 2 for one in of) / (len(of) - 1)) + 1e-4
        found.append([(one - mean) / spread for one in group])
    return found


@pytest.mark.parametrize("scale", ["group", "batch", "none"])
def test_advantages_are_relative_to_the_group(scale):
    found = Grpo(**GIVEN, scale_rewards=scale).advantages(torch.tensor(REWARDS, dtype=torch.float64))
    for group, expected in zip(found.tolist(), naive_advantages(REWARDS, scale), strict=True):
        assert group == pytest.approx(expected, abs=1e-9)
    assert not found[1:].any(), "nothing is learned where all are alike, whatever rounding leaves"


def test_raft_selects_the_best_completion_above_min_reward():
    rewards = torch.tensor(REWARDS, dtype=torch.float64)
    assert Raft(**GIVEN).advantages(rewards).tolist() == [[1, 0, 0, 0], [0, 0, 0, 0], [0, 0, 0, 0]], "nothing is better"
    assert Raft(**GIVEN, min_reward=0.1).advantages(rewards).tolist() == [[1, 0, 0, 0], [0, 0, 0, 0], [1, 0, 0, 0]]


@pytest.mark.parametrize("scale", ["group", "batch", "none"])
def test_a_completion_without_a_reward_is_left_out_of_its_group(scale):
    scored = [[-1.0, -2.0, -4.0], [0.0, 1.0, 1.0]]
    rewards = torch.tensor([[math.nan, *scored[0]], [*scored[1], math.nan], [math.nan] * 4], dtype=torch.float64)
    first, second = naive_advantages(scored, scale)
    expected = torch.tensor([[0.0, *first], [*second, 0.0], [0.0] * 4], dtype=torch.float64)
    assert torch.allclose(Grpo(**GIVEN, scale_rewards=scale).partial_advantages(rewards), expected)
    assert Raft(**GIVEN).partial_advantages(rewards).tolist() == [[0, 1, 0, 0], [0, 1, 0, 0], [0, 0, 0, 0]]
    alone = torch.tensor([[math.nan, 1.0, math.nan]])
    assert Raft(**GIVEN, min_reward=0.5).partial_advantages(alone).tolist() == [[0, 1, 0]]


def naive_loss(method, logprob, old, sampler, reference, advantage):
    """One token's loss in float64: arXiv 2402.03300, equations 3 and 4, arXiv 2503.14476, equation 8, and the
    importance sampling weight."""
    ratio, high = math.exp(logprob - old), method.epsilon_high or method.epsilon
    clipped = min(max(ratio, 1 - method.epsilon), 1 + high)
    gain = min(ratio * advantage, clipped * advantage) * min(math.exp(old - sampler), 2.0)
    return -gain + method.beta * (math.exp(reference - logprob) - (reference - logprob) - 1)


TOKENS = {  # two completions, of two tokens and of one
    "now": [-1.0, -0.2, -3.0],
    "old_logprobs": [-1.1, -0.9, -1.0],
    "sampler_logprobs": [-1.15, -2.5, -1.0],
    "before": [-1.5, -0.1, -2.0],
}


@pytest.mark.parametrize(
    "method",
    [
        Grpo(**GIVEN),
        Grpo(**GIVEN, loss="grpo", beta=0.04),
        Grpo(**GIVEN, loss="dr_grpo", max_completion_length=10, epsilon_high=0.9),
    ],
    ids=lambda method: method.loss,
)
@pytest.mark.parametrize("advantages", [(1.5, -0.5), (-2.0, 0.7)])
def test_losses_match_the_papers(method, advantages):
    recorded = {}

    class Policy:
        record = recorded.__setitem__

        def token_logprobs(self, batch, *, reference=False):
            return torch.tensor(TOKENS["before" if reference else "now"], dtype=torch.float64)

    more = {"advantage": torch.tensor(advantages, dtype=torch.float64)}
    more |= {name: torch.tensor(TOKENS[name], dtype=torch.float64) for name in ("old_logprobs", "sampler_logprobs")}
    none = torch.zeros(1, 1)
    batch = Batch(none, none, none, num_supervised=3, num_tokens=5, completion_lengths=(2, 1), extras=more)
    of_token = [
        naive_loss(method, *(TOKENS[name][place] for name in TOKENS), advantages[answer])
        for place, answer in enumerate((0, 0, 1))
    ]
    expected, count = {
        "dapo": (sum(of_token), 3),
        "grpo": ((of_token[0] + of_token[1]) / 2 + of_token[2], 2),
        "dr_grpo": (sum(of_token) / 10, 2),
    }[method.loss]
    objective = method.objective()
    assert float(objective.loss(Policy(), batch)) == pytest.approx(expected, rel=1e-9)
    assert objective.count(batch) == count
    # The ratios are 1.11, 2.01 and 0.14, and the importance weights 1.05, 4.95 and 1.
    assert recorded["train.clip_fraction"].tolist() == [False, advantages[0] > 0, advantages[1] < 0]
    assert recorded["train.truncated_weights"].tolist() == [False, True, False]


METHODS = {
    "grpo": {"name": "grpo", "rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "num_iterations": 2},
    "raft": {"name": "raft", "rewards": [{"name": "regex", "pattern": "[aeiou0-4]"}], "min_reward": 1.0},
}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, method: str = "grpo", **changes):
        settings = {"num_prompts": 4, "num_generations": 4, "max_completion_length": 6, **METHODS[method]}
        settings |= {key.removeprefix("method__"): changes.pop(key) for key in [*changes] if "method__" in key}
        rows = {"train__eval_steps": 4, "train__max_steps": 8, "train__learning_rate": 0.02}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, method=settings, **{**rows, **changes})

    return make


@pytest.mark.parametrize("method", ["grpo", "raft"])
def test_reward_rises_and_rollouts_are_stored(job, tmp_path, method):
    rows = {"train__per_device_train_batch_size": 16 if method == "grpo" else 4, "train__eval_steps": 12}
    one = job("better", method, train__max_steps=48, method__num_prompts=8, **rows)
    metrics = run_here(one, tmp_path / "scratch").metrics
    rewards = curve(one, "train.reward")
    assert rewards[-1] > rewards[0] + 0.2 and metrics["eval.reward"] > metrics["base.reward"] + 0.2
    lines = (run_folder(one) / "rounds" / "0001.jsonl").read_text(encoding="utf-8").splitlines()
    found = [json.loads(line) for line in lines]
    assert len(found) == 8 and all(len(question["answers"]) == 4 for question in found)
    answers = [answer for question in found for answer in question["answers"]]
    assert sum(answer["reward"] for answer in answers) / 32 == pytest.approx(rewards[0])
    assert all(answer["reward"] > 0 for answer in answers if answer["learned"] > 0)


def test_truncated_completions_are_masked_after_they_count_for_their_group(job, tmp_path):
    """As in TRL: a truncated completion shifts the advantages of the others, and is not trained on."""
    jobs, advantages = {}, {}
    settings = {"train__max_steps": 1, "train__per_device_train_batch_size": 32, "method__num_iterations": 1}
    for is_masked in (False, True):
        changes = {"method__num_generations": 8, "method__max_completion_length": 64, **settings}
        jobs[is_masked] = one = job(f"masked-{is_masked}", method__mask_truncated_completions=is_masked, **changes)
        run_here(one, tmp_path / "scratch", stop_at=1)
        lines = (run_folder(one) / "rounds" / "0001.jsonl").read_text(encoding="utf-8").splitlines()
        advantages[is_masked] = torch.tensor([row["learned"] for line in lines for row in json.loads(line)["answers"]])
    finished = load_file(run_folder(jobs[True]) / "rounds" / "0001.safetensors")["finished_A"].bool()
    assert advantages[False][finished].any() and advantages[False][~finished].any(), "the round has both kinds"
    assert torch.equal(advantages[True], advantages[False] * finished)
    assert curve(jobs[True], "train.grad_norm") != curve(jobs[False], "train.grad_norm")


SHAPES = {"4x1": (4, 1, "plain"), "1x4": (1, 4, "plain"), "2x2": (2, 2, "fused")}


def test_micro_batch_size_and_kernels_do_not_change_losses(job, tmp_path):
    found = {}
    for name, (rows, accumulation, kernels) in SHAPES.items():
        settings = {"train__per_device_train_batch_size": rows, "train__gradient_accumulation_steps": accumulation}
        one = job(name, **settings, model__kernels=kernels)
        run_here(one, tmp_path / "scratch")
        found[name] = curve(one), curve(one, "train.reward"), curve(one, "eval.reward")
    losses, rewards, held_out = found["4x1"]
    assert any(losses)
    for other in found.values():
        assert other[0] == pytest.approx(losses, rel=1e-3, abs=1e-4) and other[1:] == (rewards, held_out)


def test_resume_within_a_round_uses_the_same_rollouts(job, tmp_path):
    whole, parts = job("whole"), job("parts", train__save_steps=1)
    run_here(whole, tmp_path / "scratch")
    run_here(parts, tmp_path / "scratch", stop_at=3)
    answers = run_folder(parts) / "rounds" / "0001.safetensors"
    drawn = answers.stat().st_mtime_ns
    run_here(parts, tmp_path / "scratch")
    assert curve(parts) == curve(whole) and answers.stat().st_mtime_ns == drawn


def test_sampler_and_policy_logprobs_agree_at_the_start_of_a_round(job, tmp_path):
    """Each completion's log-probabilities are at its own index, even after completions with zero advantage."""
    one = job("begins", train__max_steps=1)
    run_here(one, tmp_path / "scratch")
    kept = load_file(run_folder(one) / "rounds" / "0001.safetensors")
    learned_A = kept["old_AT"].any(dim=1)
    first, last = learned_A.nonzero()[[0, -1], 0].tolist()
    assert not learned_A[:last].all() and first < last, "none is left out before another"
    assert torch.allclose(kept["old_AT"][learned_A], kept["logprobs_AT"][learned_A], atol=1e-3)


def test_a_prompt_is_tokenized_once_a_round_and_steps_log_their_diagnostics(job, tmp_path, monkeypatch):
    calls = []
    encode = collector.encode_prompt
    monkeypatch.setattr(collector, "encode_prompt", lambda *args, **kwargs: calls.append(1) or encode(*args, **kwargs))
    one = job("once", train__max_steps=2, train__eval_steps=None, data__eval=None, train__learning_rate=0.1)
    run_here(one, tmp_path / "scratch")
    assert 0 < len(calls) <= 4

    kept = load_file(run_folder(one) / "rounds" / "0001.safetensors")
    assert curve(one, "train.entropy") == pytest.approx([float(-kept["logprobs_AT"].sum() / kept["lengths_A"].sum())])
    first, second = curve(one, "train.clip_fraction")
    assert first == 0 < second <= 1 and curve(one, "train.truncated_weights") == [0, 0]


def test_grpo_has_its_own_defaults_and_an_earlier_run_keeps_those_of_sft(job, tmp_path):
    fields = dump(job("defaults", method__num_prompts=8)) | {"train": {"max_steps": 1}}
    fields["data"]["eval"] = None
    one = TrainJob.model_validate(fields)
    for changes, expected in (
        ({}, (1e-5, "constant", 2)),
        ({"adapter": "full", "method.num_prompts": 16}, (1e-6, "constant", 4)),
        ({"train.learning_rate": 2e-4, "train.per_device_train_batch_size": 8}, (2e-4, "constant", 1)),
        ({"method": "sft"}, (2e-4, "cosine", 1)),
    ):
        train = one.changed(changes).train
        assert (train.learning_rate, train.lr_scheduler_type.name, train.gradient_accumulation_steps) == expected

    former = {"train.learning_rate": 2e-4, "train.lr_scheduler_type": "cosine", "train.gradient_accumulation_steps": 1}
    former["train.max_steps"] = 2
    run_here(one.changed(former), tmp_path / "scratch", stop_at=1)
    write_json(run_folder(one) / "job.yaml", dump(one.changed(former)))  # format 0 does not say what was written
    assert run_here(one.changed({"train.max_steps": 2}), tmp_path / "scratch").status == "succeeded"
    assert min(curve(one, "train.learning_rate")) > 1e-5
    assert load(run_folder(one) / "job.yaml").train.learning_rate == 2e-4


def test_the_plan_warns_of_updates_that_usually_diverge(job):
    def warn(**changes) -> str:
        return "\n".join(make_plan(job("warned", **changes)).warnings)

    assert "diverges" not in warn(train__learning_rate=1e-3)
    assert "usually diverges above 0.0001" in warn(train__learning_rate=2e-4, adapter="full")
    many = {"train__learning_rate": 1e-5, "method__num_prompts": 16}
    assert "for 32 steps" in warn(**many) and "`train.gradient_accumulation_steps=8`" in warn(**many)


def test_prompts_need_no_reference_completions(tiny_model, tmp_path):
    rows = [{"prompt": f"say red {at}", "topic": f"t{at % 4}"} for at in range(12)]
    turns = [{"messages": [{"role": "user", "content": f"say blue {at}"}], "topic": f"t{at % 4}"} for at in range(12)]
    method = {"num_prompts": 4, "num_generations": 2, "max_completion_length": 4, **METHODS["raft"]}
    for name, data in (("columns", rows), ("messages", turns)):
        path = write_jsonl(tmp_path / f"{name}.jsonl", data)
        one = tiny_job(tiny_model, path, tmp_path / "store", name=name, method=method, train__max_steps=1)
        assert "eval.reward" in run_here(one, tmp_path / "scratch").metrics
        with pytest.raises(LmrayError):
            make_plan(one.changed({"method": "sft"}))
    text = write_jsonl(tmp_path / "text.jsonl", [{"text": "a text", "topic": f"t{at}"} for at in range(12)])
    with pytest.raises(LmrayError, match="is plain text"):
        make_plan(tiny_job(tiny_model, text, tmp_path / "store", method=method))


def test_missing_reward_input_is_reported_before_loading_the_model(job):
    for reward, found in (
        ({"name": "python", "function": "nowhere:f"}, "ModuleNotFoundError"),
        ({"name": "model", "source": "artifact:nobody"}, "unknown name"),
        ({"name": "endpoint", "url": "http://127.0.0.1:9", "api_key_file": "/nowhere"}, "cannot be read"),
    ):
        with pytest.raises(LmrayError, match=found):
            make_plan(job("lacks", "raft", method__rewards=[reward]))
    with pytest.raises(ConfigError, match="rewards"):
        job("none", "raft", method__rewards=[])
