"""The base models of generated jobs that name none, and which of them suits a GPU.

All are ungated instruction models. Those for GPUs are dense Qwen3 models, which have packing, the native engine and
vLLM. Their memory limits come from lmray's own estimates: with that much, the generated LoRA job for rows of
4,096 tokens fits one GPU with gradient checkpointing, and so does a replica of either engine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

GIB = 2**30
FULL_STATE_FACTOR = 9
"""The further memory of full fine-tuning, as a multiple of the weights in bfloat16. Float32 weights, their gradients
and AdamW's two moments take eight, and a plan leaves a part of the GPU free."""
NO_THINKING = {"chat_template_kwargs": {"enable_thinking": False}}
"""Without it, the untuned model spends the tokens of an evaluation on reasoning, and scores nothing."""
LIMITED_IMAGES = {"vision": {"processor_kwargs": {"size": {"shortest_edge": 65536, "longest_edge": 1048576}}}}
"""An image gets 64 to 1,024 tokens. By Qwen3-VL's own limit, one photo can take more than a whole row may."""


@dataclass(frozen=True)
class DefaultModel:
    """A model on the Hugging Face Hub that lmray may choose."""

    source: str
    license: str
    download_bytes: int
    """The size of its weights on the Hub."""
    min_gpu_gib: float = 0
    """The memory that a GPU with bfloat16 must report, which is less than its nominal size."""
    min_gpu_gib_without_bfloat16: float = 0
    """The same for a T4 or V100, on which the native engine computes in float32."""
    settings: Mapping[str, object] = field(default_factory=dict, hash=False)
    """Further fields of a job's `model` section."""


SMALL_MODEL = DefaultModel("HuggingFaceTB/SmolLM2-135M-Instruct", "Apache-2.0", 269_060_552)
SMALL_VISION_MODEL = DefaultModel("HuggingFaceTB/SmolVLM-256M-Instruct", "Apache-2.0", 513_028_808)
SMALL_TEACHER = DefaultModel("HuggingFaceTB/SmolLM2-360M-Instruct", "Apache-2.0", 723_674_912)
SMALL_EMBEDDER = DefaultModel("sentence-transformers/all-MiniLM-L6-v2", "Apache-2.0", 90_868_376)

MULTILINGUAL_EMBEDDER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
"""Decides on texts that are not English."""
LARGER_EMBEDDER = "sentence-transformers/all-mpnet-base-v2"
"""Is only suggested, for decisions."""

# Nothing above 8B is listed: a default should not download or cost more than a first result is worth.
TEXT_MODELS = (
    DefaultModel("Qwen/Qwen3-8B", "Apache-2.0", 16_381_470_720, 30, 60, NO_THINKING),
    DefaultModel("Qwen/Qwen3-4B-Instruct-2507", "Apache-2.0", 8_044_936_192, 15, 30),
    DefaultModel("Qwen/Qwen3-1.7B", "Apache-2.0", 4_063_479_808, 9, 14, NO_THINKING),
    DefaultModel("Qwen/Qwen3-0.6B", "Apache-2.0", 1_503_300_328, 5.5, 7, NO_THINKING),
)
VISION_MODELS = (
    DefaultModel("Qwen/Qwen3-VL-8B-Instruct", "Apache-2.0", 17_534_247_392, 30, 60, LIMITED_IMAGES),
    DefaultModel("Qwen/Qwen3-VL-4B-Instruct", "Apache-2.0", 8_875_631_616, 19, 30, LIMITED_IMAGES),
    DefaultModel("Qwen/Qwen3-VL-2B-Instruct", "Apache-2.0", 4_255_140_312, 11, 14, LIMITED_IMAGES),
)
PIPELINE_MODELS = tuple(model for model in TEXT_MODELS if not model.settings)
"""For both the teacher and the student of a pipeline. A teacher that thinks first would exceed its token limit."""
ALL_MODELS = (SMALL_MODEL, SMALL_VISION_MODEL, SMALL_TEACHER, SMALL_EMBEDDER, *TEXT_MODELS, *VISION_MODELS)


def choose_for_gpu(
    models: Sequence[DefaultModel], memory_bytes: int, *, has_bfloat16: bool, is_full: bool = False
) -> DefaultModel | None:
    """The largest of `models` that suits a GPU with `memory_bytes`; None if the GPU is too small for all of them.
    `is_full` says that all weights are trained, and not an adapter."""
    fitting = []
    for model in models:
        needed_gib = model.min_gpu_gib if has_bfloat16 else model.min_gpu_gib_without_bfloat16
        state_bytes = FULL_STATE_FACTOR * model.download_bytes if is_full else 0
        if needed_gib * GIB + state_bytes <= memory_bytes:
            fitting.append(model)
    return max(fitting, key=lambda model: model.download_bytes, default=None)


def get_default_model(source: str) -> DefaultModel | None:
    """The facts of the model `source`, if it is one of the defaults."""
    return next((model for model in ALL_MODELS if model.source == source), None)
