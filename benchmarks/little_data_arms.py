"""The data and the arms of `lmray bench little-data`. Every arm is a list of ordinary jobs.

Every setting that was tried is an arm, so none is chosen on the held-out rows.
"""

from __future__ import annotations

import csv
import json
import random
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any

STUDENT = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
Tree = dict[str, Any]


@dataclass(frozen=True)
class Arm:
    """One way to train. Its jobs run in order, and the last one's artifact is scored."""

    label: str
    jobs: tuple[Tree, ...]
    against: tuple[str, ...] = ()
    """Labels of the arms that it is compared with."""


@dataclass(frozen=True)
class Part:
    """Arms that are scored on the same held-out rows."""

    title: str
    held_out: str
    tasks: tuple[str, ...]
    metrics: tuple[str, ...]
    arms: tuple[Arm, ...]
    max_new_tokens: int = 64
    has_costs: bool = False


def split_banking(folder: Path) -> dict[str, list[Tree]]:
    """Two random questions per intent from the training set, and ten from the test set."""
    splits = {}
    for name, file, count in (("faq", "train.csv", 2), ("faq-test", "test.csv", 10)):
        with open(folder / file, encoding="utf-8", newline="") as rows:
            groups = _group((row["category"], row["text"].strip()) for row in csv.DictReader(rows))
        splits[name] = [
            _make_chat("Name the intent.", text, intent.replace("_", " ").lower())
            for intent, texts in groups.items()
            for text in texts[:count]
        ]
    return splits


def split_e2e(folder: Path) -> dict[str, list[Tree]]:
    """The development and test sets, pooled and split by prompt: 150 prompts are held out, 100 are labeled, and the
    others give 1,000 unlabeled rows, as prompts without a description or as descriptions without a prompt. The second
    hundred labeled rows are among those."""
    lines = (line for name in ("dev", "test") for line in (folder / f"{name}.jsonl").read_bytes().splitlines())
    groups = [*_group((row["mr"], row["ref"]) for row in map(json.loads, lines)).items()]
    random.Random(0).shuffle(groups)
    by_prompt = [[_make_chat("Describe the restaurant.", prompt, text) for text in texts] for prompt, texts in groups]
    first = [rows[0] for rows in by_prompt]
    unlabeled = [row["messages"] for rows in zip_longest(*by_prompt[250:]) for row in rows if row][:1000]
    return {
        "e2e-test": first[:150],
        "e2e-100": first[150:250],
        "e2e-200": first[150:350],
        "e2e-prompts": [{"messages": messages[:-1]} for messages in unlabeled],
        "e2e-texts": [{"text": messages[-1]["content"]} for messages in unlabeled],
    }


def _group(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """The values of each key, shuffled."""
    groups = dict[str, list[str]]()
    generator = random.Random(0)
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return {key: generator.sample(values, len(values)) for key, values in groups.items()}


def _make_chat(*contents: str) -> Tree:
    roles = ("system", "user", "assistant")
    return {"messages": [{"role": role, "content": text} for role, text in zip(roles, contents, strict=True)]}


@dataclass(frozen=True)
class Jobs:
    """Builds jobs that read from, and write rows to, the folder `data`."""

    data: Path
    seed: int = 0

    def locate(self, name: str) -> Tree:
        return {"source": str(self.data / f"{name}.jsonl")}

    def train(self, name: str, sources: list[str], steps: int, **sections: Tree) -> Tree:
        """LoRA on the student. `sections` update those of the job; `adapter` and `method` replace theirs."""
        tree: Tree = {
            "model": {"source": STUDENT},
            "data": {"train": [self.locate(source) for source in sources], "eval": None, "max_length": 256},
            "train": {"global_batch_size": 8, "max_steps": steps, "learning_rate": 5e-4, "seed": self.seed},
        }
        tree = sections | {key: section | sections.get(key, {}) for key, section in tree.items()}
        defaults = {"method": {"name": "sft"}, "adapter": {"name": "lora", "r": 16, "lora_alpha": 32}}
        return {"kind": "train", "name": name, "sharding": "single", "output": {"artifact": name}} | defaults | tree

    def synthesize(self, name: str, real: str, held_out: str, **sections: Any) -> Tree:
        """Its rows are the source `NAME/train`."""
        data = {"train": [self.locate(real)], "eval": {"sources": [self.locate(held_out)]}}
        engine = {"name": "native", "max_batch_size": 64, "max_length": 512}
        output = {"folder": str(self.data / name), "shard_size": 128}
        return {"kind": "synthesize", "name": name, "data": data, "engine": engine, "output": output} | sections


def make_parts(jobs: Jobs) -> dict[str, Part]:
    steps = 64
    plain = Arm("LoRA", (jobs.train("lora-100", ["e2e-100"], steps),))
    return {
        "faq": _make_faq(jobs, 160),
        "unlabeled": _make_unlabeled(jobs, plain, steps),
        "distill": _make_distill(jobs, plain, steps),
        "forgetting": _make_forgetting(jobs, plain, steps),
        "cost": _make_cost(jobs, plain, steps),
    }


def _make_faq(jobs: Jobs, steps: int) -> Part:
    sampling = {"n": 4, "temperature": 0.9, "max_tokens": 48, "seed": jobs.seed}
    reword = jobs.synthesize(
        "paraphrases", "faq", "faq-test", model={"source": TEACHER}, recipe="paraphrase", sampling=sampling
    )
    arms: tuple[Arm, ...] = ()
    for suffix, rate in (("", 5e-4), ("-1e-3", 1e-3)):
        plain = jobs.train(f"faq{suffix}", ["faq"], steps, train={"learning_rate": rate})
        mixed = jobs.train(
            f"faq-paraphrase{suffix}", ["faq", "paraphrases/train"], steps, train={"learning_rate": rate}
        )
        arms += Arm(f"LoRA, {rate:g}", (plain,)), Arm(f"paraphrase, {rate:g}", (reword, mixed), (f"LoRA, {rate:g}",))
    return Part("BANKING77, two questions per intent", "faq-test", ("exact_match",), ("exact_match",), arms, 16)


def _make_e2e(title: str, *arms: Arm, has_costs: bool = False) -> Part:
    return Part(title, "e2e-test", ("loss", "rouge"), ("loss", "rougeL"), arms, has_costs=has_costs)


def _make_teacher(jobs: Jobs, steps: int) -> Tree:
    return jobs.train("teacher", ["e2e-100"], steps, model={"source": TEACHER})


def _make_unlabeled(jobs: Jobs, plain: Arm, steps: int) -> Part:
    recipe = {"name": "label", "unlabeled": [jobs.locate("e2e-prompts")]}
    label = jobs.synthesize(
        "labels",
        "e2e-100",
        "e2e-test",
        model={"source": STUDENT},
        adapter="lora-100",
        recipe=recipe,
        filters={"max_similarity": 1.0},  # all prompts share one template
        sampling={"temperature": 0.0, "max_tokens": 80},
    )
    mixture = [jobs.locate("e2e-100") | {"weight": 4.0}, jobs.locate("labels/train")]
    student = jobs.train("self-trained", [], steps, data={"train": mixture})
    larger = label | {"name": "teacher-labels", "model": {"source": TEACHER}, "adapter": "teacher"}
    larger |= {"recipe": recipe | {"max_prompts": 300}, "output": {"folder": str(jobs.data / "teacher-labels")}}
    mixture = [jobs.locate("e2e-100") | {"weight": 2.0}, jobs.locate("teacher-labels/train")]  # one epoch in all
    taught = (_make_teacher(jobs, steps), larger, jobs.train("taught", [], steps, data={"train": mixture}))
    pretrain = jobs.train("pretrained", ["e2e-texts"], steps // 3, method={"name": "pretrain"})
    tune = jobs.train("pretrained-100", ["e2e-100"], steps - steps // 3, model={"source": "artifact:pretrained"})
    both = ("LoRA", "LoRA, 200 rows")
    return _make_e2e(
        "E2E, 100 labeled and 1,000 unlabeled rows",
        plain,
        Arm(both[1], (jobs.train("lora-200", ["e2e-200"], steps),), both[:1]),
        Arm("label by itself", (*plain.jobs, label, student), both),
        Arm("label by the 360M teacher", taught, both),
        Arm("pretrain first", (pretrain, tune), both),
    )


def _make_distill(jobs: Jobs, plain: Arm, steps: int) -> Part:
    teacher = _make_teacher(jobs, steps)
    method = {"name": "distill", "teacher": {"source": "artifact:teacher"}, "top_k": 64}
    return _make_e2e(
        "E2E, 100 rows, 360M into 135M",
        plain,
        Arm("360M teacher", (teacher,), ("LoRA",)),
        Arm("distill", (teacher, jobs.train("distilled", ["e2e-100"], steps, method=method)), ("LoRA",)),
    )


def _make_forgetting(jobs: Jobs, plain: Arm, steps: int) -> Part:
    variants: dict[str, Tree] = {
        "kl_to_base-0.1": {"method": {"name": "sft", "kl_to_base": 0.1}},
        "kl_to_base-0.5": {"method": {"name": "sft", "kl_to_base": 0.5}},
        "replay-0.1": {"data": {"replay": {"source": "python:pydoc_data.topics", "fraction": 0.1}}},
    }
    arms = (Arm(name, (jobs.train(name, ["e2e-100"], steps, **tree),), ("LoRA",)) for name, tree in variants.items())
    metrics = ("loss", "retention_loss")
    return Part(
        "E2E, 100 rows, forgetting", "e2e-test", ("loss", "retention"), metrics, (Arm("base", ()), plain, *arms)
    )


def _make_cost(jobs: Jobs, plain: Arm, steps: int) -> Part:
    qlora = jobs.train("qlora", ["e2e-100"], steps, model={"quantization": "nf4"})
    full = jobs.train("full", ["e2e-100"], steps, adapter={"name": "full"}, train={"learning_rate": 5e-5})
    arms = plain, Arm("QLoRA", (qlora,), ("LoRA",)), Arm("full", (full,), ("LoRA",))
    return _make_e2e("E2E, 100 rows, LoRA against QLoRA and full fine-tuning", *arms, has_costs=True)
