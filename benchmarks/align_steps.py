"""The parts of `lmray bench align` that time training steps, with and without prefix sharing and beside TRL.

Each contender is one process, which keeps its peak memory its own. They take turns on the same rows in the same order,
after one step of warmup. A step's time includes batching and, for DPO, the reference model: it is the first epoch.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import IO, Any

from contenders.turns import MARK
from environments import peer_packages

from lmray.config import Document, decode
from lmray.data.batching.sampler import ShuffleSampler
from lmray.data.tokenization.table import IGNORED, TokenizedExample
from lmray.data.tokenization.tokenize import encode_prompt
from lmray.job import TrainJob
from lmray.models.precision import resolve_dtype
from lmray.testing.jobs import write_jsonl
from lmray.train.planning.prepare import PreparedTraining, prepare_training

HERE = Path(__file__).resolve().parent
GROUP = 8
PARTS = {
    "dpo": (4, "pairs", "DPO on the demo's function calls"),
    "grpo": (GROUP, "completions", "GRPO on the demo's prompts, one group a step, without sampling"),
    "sft": (8, "examples", "SFT with a common system prompt of 300 tokens and examples of 60"),
    "sft-distinct": (8, "examples", "SFT without a common prefix"),
}
"""Part -> rows per step, what a row is, heading."""
WORDS = ("red", "green", "blue", "one", "two", "three", "cat", "dog", "house", "tree", "water", "stone")
"""Each is one token."""


def make_job(part: str, folder: Path, *, model: str, steps: int) -> dict[str, Any]:
    size = PARTS[part][0]
    method = {"name": part.partition("-")[0]}
    source: dict[str, Any] = {"source": "pypi:bfcl-eval"}
    source["mapping"] = {"name": "bfcl", "categories": ["simple_python"], "pairs": part == "dpo"}
    if part == "grpo":
        method |= {"rewards": [{"name": "length", "short": 1, "long": 256}], "num_prompts": 1, "num_generations": GROUP}
    elif part != "dpo":
        source = {"source": str(write_jsonl(folder / "rows.jsonl", list(make_conversations(part, size * steps))))}
    job = {"kind": "train", "name": "bench", "storage": str(folder / "store"), "model": {"source": model}}
    job |= {"data": {"train": [source], "eval": None, "max_length": 512}, "method": method, "sharding": "single"}
    train = {"per_device_train_batch_size": size, "max_steps": steps, "save_steps": steps, "learning_rate": 1e-5}
    train["global_batch_size"] = size
    return job | {"adapter": {"name": "lora", "r": 8, "lora_alpha": 16}, "train": train}


def make_conversations(part: str, count: int) -> Iterator[dict[str, Any]]:
    """Random words. The chat template adds five tokens to each turn."""
    generator = random.Random(0)

    def make_turn(role: str, num_tokens: int) -> dict[str, str]:
        return {"role": role, "content": " ".join(generator.choices(WORDS, k=num_tokens - 5))}

    common = make_turn("system", 300)
    for _ in range(count):
        system = common if part == "sft" else make_turn("system", 60)
        yield {"messages": [system, make_turn("user", 35), make_turn("assistant", 25)]}


def list_rows(part: str, prepared: PreparedTraining, *, steps: int) -> list[dict[str, Any]]:
    """The pairs as text or the groups as token ids, in the order in which lmray trains on them. A group's completions
    are rotations of the expected one, so that they share nothing but the prompt."""
    if part not in ("dpo", "grpo"):
        return []
    sampler = ShuffleSampler(len(prepared.sequences), 0)
    rows = []
    for index in sampler.get_indices(0, steps * (PARTS[part][0] if part == "dpo" else 1)):
        examples = prepared.sequences[index]
        prompt, completion = split_example(examples[0])
        if part == "dpo":
            ids = {"prompt": prompt, "chosen": completion, "rejected": split_example(examples[1])[1]}
            rows.append({name: prepared.tokenizer.decode(part_ids) for name, part_ids in ids.items()})
            continue
        example = prepared.examples.train[int(prepared.train.examples.sources[index])]
        *text, eos = completion
        completions = [[*text[shift:], *text[: shift - shift % 2], eos] for shift in range(GROUP)]
        prompt = list(encode_prompt(prepared.tokenizer, example.prompt, example.tools))
        rows.append({"prompt_ids": prompt, "completion_ids": completions})
    return rows


def split_example(example: TokenizedExample) -> tuple[list[int], list[int]]:
    is_supervised = example.labels != IGNORED
    return example.input_ids[: is_supervised.argmax()].tolist(), example.input_ids[is_supervised].tolist()


def list_contenders(part: str, trl_dtype: str) -> dict[str, tuple[str, dict[str, Any]]]:
    """Name -> framework and options. TRL runs without gradient checkpointing, which is faster."""
    contenders = {"lmray": ("lmray", {}), "lmray, sharing off": ("lmray", {"train.prefix_sharing": "off"})}
    dtype, _ = resolve_dtype(trl_dtype, "cpu")
    return contenders | ({f"TRL, {dtype}": ("trl", {"dtype": dtype})} if part in ("dpo", "grpo") else {})


class Contender:
    """A process that trains when it is its turn."""

    def __init__(self, name: str, process: subprocess.Popen[str], errors: IO[str]):
        self.name = name
        self.process = process
        self.errors = errors

    def read(self) -> dict[str, float]:
        for line in self.process.stdout or ():
            if line.startswith(MARK):
                return json.loads(line.removeprefix(MARK))
        self.errors.seek(0)
        raise SystemExit(f"{self.name} failed:\n{self.errors.read()[-3000:]}")

    def take_turn(self) -> dict[str, float]:
        print(file=self.process.stdin, flush=True)
        return self.read()


@contextmanager
def start_contender(name: str, framework: str, settings: dict[str, Any]) -> Iterator[Contender]:
    path = HERE.parent if framework == "lmray" else peer_packages("trl-align")
    env = os.environ | {"PYTHONPATH": str(path), "OMP_NUM_THREADS": str(settings["threads"])}
    env |= {"CUDA_VISIBLE_DEVICES": "", "TOKENIZERS_PARALLELISM": "false"}
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+", encoding="utf-8") as errors:
        file = Path(folder) / "settings.json"
        file.write_text(json.dumps(settings | {"folder": folder}), encoding="utf-8")
        command = [sys.executable, str(HERE / "contenders" / f"{framework}_turns.py"), str(file)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
        with subprocess.Popen(command, env=env, text=True, **pipes) as process:
            try:
                yield Contender(name, process, errors)
            finally:
                process.kill()


def measure_steps(part: str, *, model: str, rounds: int, steps: int, threads: int, trl_dtype: str) -> str:
    """A table of `rounds` turns of `steps` steps each."""
    total = 1 + rounds * steps
    contenders = []
    with ExitStack() as stack:
        job = make_job(part, Path(stack.enter_context(tempfile.TemporaryDirectory())), model=model, steps=total)
        prepared = prepare_training(decode(TrainJob, Document("bench", job)))
        settings = {"part": part, "job": job, "model": str(prepared.model.folder), "steps": steps, "threads": threads}
        settings["rows"] = list_rows(part, prepared, steps=total)
        for name, (framework, options) in list_contenders(part, trl_dtype).items():
            contenders.append(stack.enter_context(start_contender(name, framework, settings | {"options": options})))
            contenders[-1].read()  # its warmup
        turns = [{contender.name: contender.take_turn() for contender in contenders} for _ in range(rounds)]
    size, unit, heading = PARTS[part]
    rates = {name: [steps * size / turn[name]["seconds"] for turn in turns] for name in turns[0]}
    lines = [f"{heading}: {size} {unit} a step, median of {rounds} turns of {steps} step(s)", ""]
    lines += [f"| | {unit}/s (range) | lmray is faster by | peak memory |", "|---|---|---|---|"]
    for name, found in rates.items():
        ratio = median(ours / theirs for ours, theirs in zip(next(iter(rates.values())), found, strict=True))
        speed = f"{median(found):.2f} ({min(found):.2f}-{max(found):.2f})"
        lines.append(f"| {name} | {speed} | {ratio:.2f} | {turns[-1][name]['peak_bytes'] / 2**30:.2f} GiB |")
    return "\n".join([*lines, ""])
