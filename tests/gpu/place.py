"""The context of a check: a device, a folder, and generated models and data.

`small` takes a second on any device; `large` has a realistic shape, for throughput. On a CPU, which only tests the
checks themselves, both are small.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaForCausalLM, Qwen3Config, Qwen3ForCausalLM

import lmray
from lmray.context import LocalContext, Result
from lmray.store.metrics.events import read_events
from lmray.store.storage.files import build_once
from lmray.store.storage.store import run_folder
from lmray.testing.tiny import tiny_config, tiny_tokenizer
from lmray.train.program import train

SMALL = {"hidden_size": 256, "intermediate_size": 512, "num_attention_heads": 4, "num_key_value_heads": 2}
"""Two layers with head size 64, which all attention kernels support, and widths divisible by the NF4 block size."""
NARROW = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4, "num_key_value_heads": 2}
"""For 16 bits on a CPU, which may have to emulate them."""
LARGE = {
    "hidden_size": 1024,
    "intermediate_size": 2816,
    "num_hidden_layers": 24,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "vocab_size": 32768,
    "max_position_embeddings": 4096,
}
"""316M parameters."""
WORDS = ("red", "green", "blue", "one", "two", "three", "north", "south")
VLLM_MEMORY = {"cuda": 0.5, "cpu": 0.1}
"""Fraction of memory for vLLM; by default it takes nearly all, and fails to start if others use some."""


class NotHereError(Exception):
    """The check does not apply on this machine."""


@dataclass(frozen=True)
class Place:
    """The context of one check; all checks share `folder`."""

    name: str
    folder: Path
    device: str
    """`cuda` or `cpu`."""
    limit_s: float
    vllm: str | None = None
    """The interpreter of an environment with vLLM; empty: the command `vllm`."""

    @classmethod
    def read(cls, settings: Path, name: str) -> Place:
        told = json.loads(settings.read_text(encoding="utf-8"))
        limit_s = told.pop("limits")[name]
        return cls(**{**told, "folder": Path(told["folder"]), "name": name, "limit_s": limit_s})

    @property
    def on_gpu(self) -> bool:
        return self.device == "cuda"

    @property
    def vllm_arguments(self) -> list[str]:
        """With these arguments, vLLM does not compile for minutes, and leaves memory to other programs."""
        return ["--enforce-eager", f"--gpu-memory-utilization={VLLM_MEMORY[self.device]}"]

    def small(self) -> Path:
        return self._model("small", SMALL, std=0.1)

    def small_in_16_bits(self) -> Path:
        return self.small() if self.on_gpu else self._model("narrow", NARROW, std=0.1)

    def large(self) -> Path:
        return self._model("large", LARGE, std=0.02) if self.on_gpu else self.small()

    def small_qwen3(self) -> Path:
        """The small model in the architecture and the dtype of the models that `lmray new train` picks on a GPU."""

        def build(folder: Path) -> None:
            config = Qwen3Config(
                **SMALL,
                head_dim=64,
                num_hidden_layers=2,
                max_position_embeddings=1024,
                initializer_range=0.05,
                tie_word_embeddings=True,
                vocab_size=264,
                bos_token_id=1,
                eos_token_id=2,
                pad_token_id=0,
            )
            torch.manual_seed(0)
            model: Any = Qwen3ForCausalLM(config)
            model.to(torch.bfloat16).save_pretrained(folder)
            save_tokenizer(folder, config.vocab_size)

        return build_once(self.folder / "models" / "small-qwen3", build)

    def _model(self, name: str, shape: dict[str, int], *, std: float) -> Path:
        def build(folder: Path) -> None:
            torch.manual_seed(0)
            model: Any = LlamaForCausalLM(tiny_config(**shape, initializer_range=std))
            model.to(torch.bfloat16 if name == "large" else torch.float32).save_pretrained(folder)
            save_tokenizer(folder, model.config.vocab_size)

        return build_once(self.folder / "models" / name, build)

    def data(self, name: str, rows: Sequence[tuple[str, str]]) -> Path:
        """Writes prompt-completion pairs as conversations."""
        path = self.folder / "data" / f"{name}.jsonl"
        path.parent.mkdir(exist_ok=True, parents=True)
        turns = [[{"role": "user", "content": ask}, {"role": "assistant", "content": say}] for ask, say in rows]
        path.write_text("".join(json.dumps({"messages": one}) + "\n" for one in turns), encoding="utf-8")
        return path

    def job(self, name: str, data: Path, *overrides: str, model: Path | None = None) -> Any:
        """A LoRA job on `model` (default: the small one), in float32 on one worker with this device, with
        `overrides`."""
        tree = {
            "kind": "train",
            "name": name,
            "storage": str(self.folder / "store"),
            "model": {"source": str(model or self.small()), "dtype": "float32"},
            "data": {"train": [{"source": str(data)}], "eval": None, "max_length": 1024, "packing": False},
            "method": "sft",
            "adapter": {"name": "lora", "r": 8, "lora_alpha": 16},
            "sharding": "auto",
            "train": {"learning_rate": 1e-3, "max_steps": 8, "lr_scheduler_type": "constant", "warmup_ratio": 0.0},
            "evaluate": {"tasks": []},
            "resources": {"workers": 1, "gpus_per_worker": int(self.on_gpu), "on_oom": "fail"},
            "output": None,
        }
        tree["train"] |= {"global_batch_size": None, "eval_steps": None}
        return lmray.load(self.write_job(tree), *overrides)

    def write_job(self, tree: dict[str, Any]) -> Path:
        path = self.folder / "jobs" / f"{tree['name']}.yaml"
        path.parent.mkdir(exist_ok=True, parents=True)
        path.write_text(json.dumps(tree, indent=2), encoding="utf-8")  # JSON is YAML
        return path

    def train_here(
        self, job: Any, *, device: str | None = None, stop_at: int | None = None, callbacks: Sequence[Any] = ()
    ) -> Result:
        """Trains in this process, without Ray; `stop_at`: request a stop after this many steps."""
        asked = iter(range(1, 10**9))
        context = LocalContext(
            run_folder(job),
            scratch=self.folder / "scratch" / job.name,
            device=device or ("cuda:0" if self.on_gpu else "cpu"),
            stop=lambda: stop_at is not None and next(asked) >= stop_at,
        )
        return train(job, context, callbacks=callbacks)


def save_tokenizer(folder: Path, vocab_size: int) -> None:
    """A byte-level tokenizer, padded with text tokens that a random model may generate."""
    tiny_tokenizer().save_pretrained(folder)
    told = json.loads((folder / "tokenizer.json").read_text(encoding="utf-8"))
    words = told["model"]["vocab"]
    words |= {f"w{index}": index for index in range(len(words), vocab_size)}
    (folder / "tokenizer.json").write_text(json.dumps(told), encoding="utf-8")


def speed_rows(count: int, length: int) -> list[tuple[str, str]]:
    """Prompts and completions of `length` bytes in total, half each, so that nothing is padded."""
    half = length // 2
    text = " ".join(WORDS) + " "
    return [
        ((text * half)[index : index + half], (text * half)[index + 3 : index + 3 + half]) for index in range(count)
    ]


def curve(result: Result, name: str = "train.loss") -> list[float]:
    """The run's metric `name`, by step."""
    return [event[name] for event in read_events(Path(result.run) / "events.jsonl") if name in event]


def plan_of(result: Result) -> dict[str, Any]:
    """The run's plan."""
    return json.loads((Path(result.run) / "plan.json").read_text(encoding="utf-8"))


def how(result: Result) -> str:
    """A short summary of the plan's choices."""
    plan = plan_of(result)
    return f"{plan['dtype']}, attention {plan['attention']}, kernels {plan['kernels']}"


def gib(num_bytes: float) -> str:
    return f"{num_bytes / 2**30:.2f} GiB"
