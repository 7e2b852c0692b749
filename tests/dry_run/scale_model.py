"""The matrix's jobs: two layers of Qwen3-8B at a sixteenth of each width, on sequences a sixteenth of 5,120 tokens.

Weights, activations and logits are then in the proportions of the large model, and small enough to be written to disk.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from transformers import Qwen3Config

from lmray.components.sharding import _ddp_model
from lmray.job import TrainJob
from lmray.models.loading import lazy_model
from lmray.models.ops import linear_cross_entropy
from lmray.scheduling.resources import peak_flops
from lmray.store.storage.files import write_json
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from tests.dry_run import matrix
from tests.dry_run.formulas import COMPLETION_TOKENS, HEAD_SIZE, HIDDEN, KEY_VALUE, MLP, PROMPT_TOKENS, SCALE, VOCAB
from tests.dry_run.hub import write_repo
from tests.dry_run.matrix import Case

NUM_ROWS = 40
TEMPLATE_TOKENS = 19
LANGUAGE_MODEL = "scale/language-model"
POOLING_MODELS = {"embed": "scale/embedder", "rerank": "scale/reranker"}


def scale_buffers() -> None:
    """Shrinks lmray's buffers of a fixed size with the model. They would hold all its logits or gradients, and more."""
    linear_cross_entropy.CHUNK_BYTES["cuda"] //= SCALE**2
    _ddp_model.BUCKET_BYTES //= SCALE**2
    lazy_model.CHUNK_ELEMENTS //= SCALE**2
    peak_flops.MATMUL_SIZES = (max(peak_flops.MATMUL_SIZES) // SCALE,)


def publish_models(cache: Path) -> None:
    tokenizer = tiny_tokenizer()
    tokenizer.save_pretrained(write_repo(cache, LANGUAGE_MODEL, _make_config("Qwen3ForCausalLM")))

    tokenizer.chat_template = None
    reranker = _make_config("Qwen3ForSequenceClassification", num_labels=1)
    tokenizer.save_pretrained(write_repo(cache, POOLING_MODELS["rerank"], reranker))

    folder = write_repo(cache, POOLING_MODELS["embed"], _make_config("Qwen3Model"))
    tokenizer.save_pretrained(folder)
    paths = {"Transformer": "", "Pooling": "1_Pooling"}
    modules = [{"path": path, "type": f"sentence_transformers.models.{name}"} for name, path in paths.items()]
    write_json(folder / "modules.json", modules)
    (folder / "1_Pooling").mkdir()
    write_json(folder / "1_Pooling" / "config.json", {"embedding_dimension": HIDDEN, "pooling_mode": "lasttoken"})


def _make_config(architecture: str, **changes: Any) -> Qwen3Config:
    return Qwen3Config(
        architectures=[architecture],
        hidden_size=HIDDEN,
        intermediate_size=MLP,
        num_hidden_layers=2,
        num_attention_heads=HIDDEN // HEAD_SIZE,
        num_key_value_heads=KEY_VALUE // HEAD_SIZE,
        head_dim=HEAD_SIZE,
        vocab_size=VOCAB,
        max_position_embeddings=2560,
        pad_token_id=0,
        dtype="bfloat16",
        **changes,
    )


def make_job(case: Case, folder: Path) -> TrainJob:
    """Two steps, validation, a checkpoint, an artifact, and the evaluation of the result and of its base model."""
    num_rows = NUM_ROWS // 2 if case.method in matrix.POOLING else NUM_ROWS  # retrieval embeds them all
    rows = write_jsonl(folder / "rows.jsonl", [_make_row(case.method, number) for number in range(num_rows)])
    examples_per_row = 2 if "packing" in case.options else 1
    tasks = {"reward": [], "embed": ["retrieval"], "rerank": ["retrieval"]}.get(case.method, ["loss"])
    settings = {
        "model.source": POOLING_MODELS.get(case.method, LANGUAGE_MODEL),
        "model.dtype": "auto",
        "data.eval": {"split": 2 / num_rows, "by": None},
        "data.max_length": examples_per_row * (PROMPT_TOKENS + COMPLETION_TOKENS),
        "train.max_steps": 2,
        "evaluate": {"tasks": tasks, "max_examples": 1, "max_new_tokens": 2},
        "resources.gpus_per_worker": 1,
        "output": {"artifact": "result"},
    }
    settings |= case.settings
    settings |= _make_method_settings(case)
    return tiny_job(folder, rows, folder / "store").changed(settings)


def _make_method_settings(case: Case) -> dict[str, Any]:
    method: dict[str, Any] = {"name": case.method}
    if case.method == "distill":
        method["teacher"] = {"source": LANGUAGE_MODEL}
    if case.method in matrix.PRUNING:
        method |= {"calibration_rows": 4, "multiple_of": 64 // SCALE}
    if case.method not in matrix.ONLINE:
        return {"method": method}

    # A round is one step.
    workers = case.settings["resources.workers"]
    has_adapter = case.adapter not in matrix.WHOLE_WEIGHTS
    num_rows = workers * case.settings["train.per_device_train_batch_size"]
    num_rows *= case.settings.get("train.gradient_accumulation_steps", 1)
    method["num_prompts"] = num_rows // 2 if case.method == "grpo" else num_rows
    method |= {"num_generations": 2, "max_completion_length": COMPLETION_TOKENS}
    method["rewards"] = [{"name": "python", "function": f"{__name__}:reward_every_other"}]
    if case.method == "grpo" and has_adapter:
        method["beta"] = 0.04
    return {"method": method, "resources.rollout_workers": int(has_adapter and workers > 1)}


def reward_every_other(completions: list[str]) -> list[int]:
    return [1 + index % 2 for index in range(len(completions))]


def _make_row(method: str, number: int) -> dict[str, Any]:
    """Random letters, a token each, so that all examples have one length."""
    rng = random.Random(number)

    def write(num_tokens: int) -> str:
        return "".join(rng.choices("abcdefgh", k=num_tokens))

    if method == "embed":
        return {"query": write(PROMPT_TOKENS), "positive": write(PROMPT_TOKENS)}
    if method == "rerank":
        return {
            "query": write(PROMPT_TOKENS),
            "positive": write(COMPLETION_TOKENS),
            "negative": write(COMPLETION_TOKENS),
        }
    if method == "pretrain":
        return {"text": write(PROMPT_TOKENS + COMPLETION_TOKENS - 1)}

    prompt = write(PROMPT_TOKENS - TEMPLATE_TOKENS)
    completion = write(COMPLETION_TOKENS - 1)  # the end of the turn is a token too
    if method in ("dpo", "orpo", "simpo", "reward"):
        return {"prompt": prompt, "chosen": completion, "rejected": write(COMPLETION_TOKENS - 1)}
    if method == "kto":
        return {"prompt": prompt, "completion": completion, "label": number % 2 == 0}
    return {"prompt": prompt, "completion": completion}
