"""Training steps with shared prefixes, rollout throughput, and the reward that online RL gains.

    lmray bench align [--parts dpo,grpo,sft,sft-distinct,sampling,learning] [--seeds 3] [--store FOLDER]

`dpo`, `grpo`: steps beside TRL's trainers and beside lmray without prefix sharing. `sft`, `sft-distinct`: steps with
and without a common system prompt.
`sampling`: eight completions of each of eight prompts of the demo's data, by SmolLM2-135M with a LoRA adapter,
interleaving the engine of `raft` and `grpo` with `transformers.generate`. `learning`: `configs/train/grpo.yaml` and
`raft.yaml` with several seeds, from the adapters of `tool-format.yaml` and the demo, which must be in the store; the
same command resumes.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch

import lmray
from lmray.components.adapters.lora import Lora
from lmray.data.examples import read_examples
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.inference.engines.base import SamplingParams
from lmray.inference.engines.native import sample
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.models.precision import resolve_dtype
from lmray.store.metrics.events import read_events

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from align_steps import PARTS, measure_steps  # noqa: E402
from machine import describe  # noqa: E402

CONFIGS = HERE.parent / "configs" / "train"
ALL_PARTS = (*PARTS, "sampling", "learning")
QUESTIONS = 8
ANSWERS = 8
TOKENS = 64


def sampling(rounds: int) -> str:
    """Interleaves both samplers; no completion ends before `TOKENS`, so that both generate as many tokens."""
    folder = find_model("smollm2-135m").folder
    threads = torch.get_num_threads()
    tokenizer = load_tokenizer(folder)
    dtype = resolve_dtype("auto", "cpu")[0]
    examples = read_examples(lmray.load(CONFIGS / "demo.yaml").data).eval
    prompts = [encode_prompt(tokenizer, one.prompt, one.tools) for one in list(examples)[:QUESTIONS]]
    model: Any = Lora().attach(load_model(folder, dtype).requires_grad_(False), seed=0).eval()
    longest = max(map(len, prompts))
    ids_PT = torch.tensor([[0] * (longest - len(prompt)) + list(prompt) for prompt in prompts])
    mask_PT = torch.tensor([[0] * (longest - len(prompt)) + [1] * len(prompt) for prompt in prompts])
    drawn = [SamplingParams(TOKENS, temperature=1.0, seed=seed, logprobs=0) for seed in range(ANSWERS)]
    asked = [(prompt, one) for prompt in prompts for one in drawn]

    def ours() -> None:
        found = sample(model, asked, stop_token_ids=(), batch_size=len(asked), threads=threads, adapter="default")
        assert {len(one.token_ids) for one in found} == {TOKENS}

    def theirs() -> None:
        how = {"do_sample": True, "top_k": 0, "num_return_sequences": ANSWERS, "max_new_tokens": TOKENS}
        with torch.no_grad():
            model.generate(input_ids=ids_PT, attention_mask=mask_PT, min_new_tokens=TOKENS, pad_token_id=0, **how)

    seconds: dict[str, list[float]] = {"lmray": [], "transformers.generate": []}
    for _ in range(rounds):
        for name, act in zip(seconds, (ours, theirs), strict=True):
            start = time.perf_counter()
            act()
            seconds[name].append(time.perf_counter() - start)
    rates = {name: len(asked) / median(found) for name, found in seconds.items()}
    lines = [f"| {name} | {rate:.2f} | {rate / rates['transformers.generate']:.1f} |" for name, rate in rates.items()]
    head = f"{len(asked)} completions of {TOKENS} tokens, {dtype}, median of {rounds}"
    return "\n".join([head, "", "| | completions/s | ratio |", "|---|---|---|", *lines, ""])


def learning(seeds: int, store: str) -> str:
    """Held-out rewards before and after each round."""
    lines = []
    for method in ("raft", "grpo"):
        for seed in range(seeds):
            name = f"{method}-{seed}"
            changes = [f"name={name}", f"train.seed={seed}", f"storage={store}", "output=null"]
            subprocess.run(
                [sys.executable, "-m", "lmray", "run", str(CONFIGS / f"{method}.yaml"), *changes], check=True
            )
            events = read_events(Path(store) / "runs" / name / "events.jsonl")
            found = [event[one] for event in events for one in ("base.reward", "eval.reward") if one in event]
            lines.append(f"| {method}, seed {seed} | " + " | ".join(f"{one:.3f}" for one in found) + " |")
    return "\n".join(["| | before | after each round |", "|---|---|---|", *lines, ""])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default=",".join(ALL_PARTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=1, help="training steps in each round")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="of the parts that time steps")
    parser.add_argument("--trl-dtype", choices=("auto", "float32", "bfloat16"), default="auto")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--store", default=str(Path.home() / ".lmray" / "store"))
    args = parser.parse_args()
    if unknown := [part for part in args.parts.split(",") if part not in ALL_PARTS]:
        parser.error(f"--parts has `{unknown[0]}`; allowed: {', '.join(ALL_PARTS)}")
    threads = torch.get_num_threads()
    print(describe(threads), flush=True)
    for part in args.parts.split(","):
        if part in PARTS:
            sizes = {"rounds": args.rounds, "steps": args.steps, "threads": threads}
            print(measure_steps(part, model=args.model, trl_dtype=args.trl_dtype, **sizes), flush=True)
    if "sampling" in args.parts:
        print(sampling(args.rounds), flush=True)
    if "learning" in args.parts:
        print(learning(args.seeds, args.store), flush=True)


if __name__ == "__main__":
    main()
