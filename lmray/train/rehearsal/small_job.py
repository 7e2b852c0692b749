"""The job of a rehearsal: the user's model settings, method, adapter and result, for two steps on one CPU.

It is built from the sections that it needs. So it has none of the user's data, store, trackers, callbacks or tasks.
"""

from __future__ import annotations

from typing import Any, get_args

from lmray.config import dump
from lmray.inference.episodes.args import EpisodeArgs
from lmray.job import TrainJob
from lmray.job.base import GgufType

Tree = dict[str, Any]
"""A job, or a section of one, as JSON."""

NUM_STEPS = 2
NUM_ROWS = 12
MODEL = "./model"
ROWS = "./rows.jsonl"
TRAIN_FIELDS = ("gradient_checkpointing", "neftune_noise_alpha", "load_best_model_at_end", "weight_averaging")
RESET_FIELDS = {
    *("revision", "kernels", "attn_implementation"),  # of the model
    *("init_from", "init_r", "target_r", "tinit", "tfinal", "deltaT"),  # of an adapter
    *("engine", "max_staleness", "min_reward", "mask_truncated_completions", *EpisodeArgs.model_fields),
    *("matryoshka_dims", "tensor_parallel", "freeze_after"),
}
"""Fields that get their default, since they refer to the real run's files, tools, hardware, sizes or steps."""
SMALL_VALUES = {
    "source": MODEL,  # of a teacher too
    "dtype": "float32",  # random weights say nothing about the rounding of real ones
    "r": 4,
    "lora_alpha": 8,
    "rank_pattern": {},
    "alpha_pattern": {},
    "multiple_of": 8,
    "num_prompts": 1,
    "num_generations": 2,
    "max_completion_length": 4,
    "rewards": [{"name": "regex", "pattern": "^[^a-m]*[n-z]"}],  # some random completions match, and some do not
}


def shrink_job(job: TrainJob) -> Tree:
    """The rehearsal of `job`, for a working directory that holds `MODEL` and `ROWS`."""
    whole = dump(job)
    small = make_plain_job(job)
    for section in ("model", "method", "adapter"):
        small[section] = _shrink_section(whole[section])
    small["train"] |= {name: value for name, value in whole["train"].items() if name in TRAIN_FIELDS}

    if job.quantize:
        # Lossless forms of the result: a quantizer is another program, and its accuracy depends on the weights.
        small["output"]["quantize"] = "f32" if job.quantize in get_args(GgufType) else "merged"
    return small


def make_plain_job(job: TrainJob) -> Tree:
    """The simplest job on the same model. If it fails too, the fault may be the small model's."""
    source: Tree = {"source": ROWS}
    data: Tree = {"train": [source], "eval": {"split": 0.25}, "max_length": min(job.data.max_length, 512)}
    if job.fits_head:
        source["mapping"] = {"name": "decision"}
    elif job.method.pooling:
        source["mapping"] = {"name": "retrieval", "negatives": ["negative"]}
    return {
        "kind": "train",
        "name": "rehearsal",
        "model": {"source": MODEL, "dtype": "float32", "trust_remote_code": job.model.trust_remote_code},
        "method": job.method.pooling or "sft",
        "data": data,
        "resources": {"gpus_per_worker": 0, "on_oom": "fail"},
        "train": {
            "global_batch_size": None,
            "max_steps": NUM_STEPS,
            "eval_steps": NUM_STEPS,
            "per_device_train_batch_size": 2,
            "learning_rate": 1e-3,
            "lr_scheduler_type": "constant",
            "warmup_ratio": 0.0,
        },
        "output": job.output and {"artifact": "rehearsal"},
    }


def _shrink_section(section: Tree) -> Tree:
    small = {name: SMALL_VALUES.get(name, value) for name, value in section.items() if name not in RESET_FIELDS}
    for name in ("teacher", "on_policy"):
        if small.get(name):
            small[name] = _shrink_section(small[name])
    return small


def make_row(job: TrainJob, index: int) -> Tree:
    """A short row of the kind that the job's method trains on."""
    prompt = f"{index} + 1?"
    right = f"It is {index + 1}."
    wrong = f"Not {index}."
    kind = job.method.data_kind
    if job.fits_head:
        return {"text": prompt, "label": index % 2 == 0}
    if job.method.pooling:
        return {"query": prompt, "positive": right, "negative": wrong}
    if kind == "pairs":
        return {"prompt": prompt, "chosen": right, "rejected": wrong}
    if kind == "unpaired":
        return {"prompt": prompt, "completion": right, "label": index % 6 != 0}
    return {"prompt": prompt, "completion": right}
