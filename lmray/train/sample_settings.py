"""Settings from a sample of a job's rows, for those who write a job's values out before it runs: the fine-tuning API,
and the generators of pipelines and of sweeps over base models."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from transformers import PreTrainedTokenizerBase

from lmray.data.base import Example
from lmray.data.chat.template import add_template_shims
from lmray.data.choose import choose_eval_split
from lmray.data.examples import DatasetSplits
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.tokenization.table import TokenTable
from lmray.data.tokenization.tokenize import tokenize_all
from lmray.errors import ConfigError
from lmray.evaluate.lengths import count_longest_completion
from lmray.evaluate.task_choice import choose_tasks
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.models.chat import ChatSettings
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.models.loading.load import has_template, load_config, load_tokenizer, read_stop_token_ids
from lmray.models.loading.source import ResolvedModel
from lmray.models.rope import RopeScaling, get_max_positions
from lmray.models.vision.processor import IMAGE_PROCESSOR_FILE
from lmray.store.storage.files import read_json
from lmray.train.planning.untrained_tokens import choose_chat
from lmray.train.rule import MAX_SCORED, MIN_PACKED_EXAMPLES, SHORT_TOKENS, TEMPLATE

SAMPLE_SIZE = 1000
"""Number of examples that are tokenized."""
WITHOUT_TILES = {"processor_kwargs": {"do_image_splitting": False}}
"""The section `model.vision` for CPUs, on which each tile costs as much as a whole image."""


def choose_data_settings(
    examples: DatasetSplits, model: ResolvedModel, *, measured: Sequence[Example] | None = None
) -> dict[str, Any]:
    """Chooses the settings of a job that follow from its data.

    Args:
        measured: The conversations whose lengths decide the token limits, such as both sides of preference pairs. The
            default is the training examples.

    Returns:
        The values of `data.max_length`, `data.packing` and `data.eval.split` under the keys `max_length`, `packing` and
        `split`, and the job's section `evaluate` under the key `evaluate`.
    """
    counted = examples if measured is None else replace(examples, train=measured)
    max_length = measure_max_length(counted, model)
    tasks = choose_tasks(examples.train) if examples.has_chats and _can_generate(model) else []
    limits = choose_limits(counted, model, max_length) if tasks else {}
    return {
        "max_length": max_length,
        "evaluate": {"tasks": ["loss", *tasks], **limits},
        "packing": len(examples.train) >= MIN_PACKED_EXAMPLES and _can_pack(model),
        "split": choose_eval_split(len(examples.train) - examples.findings.get("generated", 0)),
    }


def _can_generate(model: ResolvedModel) -> bool:
    """Whether the built-in engine runs the model. A draft cannot count on vLLM where it will run."""
    try:
        check_layer_types(load_config(model.folder), "the model", "evaluate.engine")
    except ConfigError:
        return False
    return True


def _can_pack(model: ResolvedModel) -> bool:
    return probe_packing_support(load_config(model.folder)).is_isolated_with("auto")


def choose_max_length(lengths: np.ndarray, positions: int | None) -> int:
    """A `max_length` that covers the longest example, or the 99th percentile if there are outliers."""
    p99 = int(np.quantile(lengths, 0.99, method="higher"))
    longest = int(lengths.max())
    length = longest if longest <= 1.5 * p99 else p99
    return min(math.ceil(length / 64) * 64, positions or length)


def choose_model_section(
    examples: DatasetSplits, source: str, model: ResolvedModel, *, on_gpu: bool
) -> tuple[dict[str, Any], ResolvedModel]:
    """The job's `model` section and the resolved model, with a chat template added if one is needed. On a CPU, images
    are not split into tiles, each of which costs as much as a whole image."""
    section: dict[str, Any] = {"source": source}
    if examples.has_images and not on_gpu and splits_images(model):
        section["vision"] = WITHOUT_TILES
        model = model.with_chat(ChatSettings(processor_kwargs=section["vision"]["processor_kwargs"]))
    model = apply_plain_template(model, examples)
    if examples.has_chats and examples.train[0].question is None:  # a decision is one token, and ends no turn
        chat = choose_chat(model, examples)
        if chat == model.chat:
            return section, model
        return section | chat.to_record(), model.without_chat().with_chat(chat)
    if not examples.has_chats or has_template(model.folder):
        return section, model
    return section | {"chat_template": TEMPLATE}, model.with_chat(ChatSettings(TEMPLATE))


def splits_images(model: ResolvedModel) -> bool:
    path = model.folder / IMAGE_PROCESSOR_FILE
    return path.is_file() and bool(read_json(path, hint="download the model again").get("do_image_splitting"))


def measure_max_length(examples: DatasetSplits, model: ResolvedModel) -> int:
    """`choose_max_length` for a sample of the training examples."""
    positions = get_max_positions(load_config(model.folder))
    if not examples.has_chats:  # documents are concatenated and chunked
        return min(512, positions or 512)
    return choose_max_length(_tokenize_sample(examples, model)[1].lengths, positions)


def choose_limits(
    examples: DatasetSplits, model: ResolvedModel, max_length: int, rope_scaling: RopeScaling | None = None
) -> dict[str, int]:
    """`max_examples`, and a `max_new_tokens` that covers nearly all trained completions, and every validation reference
    that fits the context."""
    tokenizer, sample = _tokenize_sample(examples, model)

    # The supervised tokens include what the chat template adds to a reference, such as the tags of a tool call.
    trained = sample.supervised[sample.lengths <= max_length]
    usual = int(np.quantile(trained, 0.99, method="higher")) if len(trained) else 1
    context = get_max_positions(load_config(model.folder, rope_scaling=rope_scaling))
    longest = count_longest_completion(tokenizer, [one for one in examples.eval if len(one.messages) > 1], context)

    limit = math.ceil(max(usual, longest) / SHORT_TOKENS) * SHORT_TOKENS
    return {"max_examples": MAX_SCORED if limit > SHORT_TOKENS else 5 * MAX_SCORED, "max_new_tokens": limit}


def _tokenize_sample(examples: DatasetSplits, model: ResolvedModel) -> tuple[PreTrainedTokenizerBase, TokenTable]:
    """The model's tokenizer, and the tokens of a sample of the training examples."""
    sample = examples.train[:: math.ceil(len(examples.train) / SAMPLE_SIZE)]
    tokenizer = load_tokenizer(model.folder)
    add_template_shims(tokenizer, examples.features)
    stop_token_ids = read_stop_token_ids(model.folder)
    tokenized = tokenize_all(tokenizer, sample, max_length=2**31, over_long="drop", stop_token_ids=stop_token_ids)
    return tokenizer, tokenized.examples
