"""Replaces the model of a job that was written for one model, so that a sweep can compare base models."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from lmray.config import dump, dump_written
from lmray.data.examples import DatasetSplits
from lmray.errors import ConfigError
from lmray.evaluate.completions import sample_evenly
from lmray.job import TrainJob
from lmray.job.space import MODEL_KEY, with_values
from lmray.models.chat import ChatSettings
from lmray.models.loading.source import find_model
from lmray.models.pooling.spec import find_pooling_task
from lmray.models.spec import ModelSpec
from lmray.train.planning.prepare import prepare_training
from lmray.train.sweep_planning.rule import set_up_model
from lmray.train.sweep_planning.space import read_workload

SHARED_FIELDS = ("dtype", "quantization", "split_special_tokens", "vision")
"""The fields of `model` that say how the user wants to train, whichever model it is."""
NUM_SEARCHED_ROWS = 1000
"""The training rows in which the job's added tokens are looked for."""


def choose_section(job: TrainJob, source: str) -> dict[str, Any]:
    """The changes to the `model` of `job`, which has its chosen values, that replace its model with `source`.

    What belongs to one model, such as its revision or its chat template, is left to the rule again.

    Raises:
        ArtifactError: If the model cannot be found or read.
        ConfigError: If one of the two models would decide with a head, and the other with a token.
    """
    model = find_model(source, storage=job.storage, weights=False)
    if job.data.question is not None and find_pooling_task(model.folder) != job.method.pooling:
        found = f"{source} is another kind of model than {job.model.source}, and all trials have one `method`"
        hint = f"train it with `lmray new train FILE --model {source}`, then compare the results with `lmray evaluate`"
        raise ConfigError("--base", found, allowed="only embedders, or only language models", hint=hint)

    shared = {name: value for name, value in dump_written(job.model).items() if name in SHARED_FIELDS}
    shared.get("vision", {}).pop("processor_kwargs", None)  # each processor has its own arguments
    other = job.model_copy(update={"model": ModelSpec.model_validate({"source": source, **shared})})
    wanted = dump(set_up_model(other).model)

    used_tokens = _select_used_tokens(job.model.add_tokens, prepare_training(job).examples)
    wanted["add_tokens"] = list(dict.fromkeys([*used_tokens, *wanted["add_tokens"]]))
    if job.model.chat_template_kwargs and wanted["chat_template"] is None:
        with suppress(ConfigError):  # its template lacks the variables, such as Qwen3's `enable_thinking`
            model.with_chat(ChatSettings(kwargs=job.model.chat_template_kwargs))
            wanted["chat_template_kwargs"] = job.model.chat_template_kwargs

    own = dump(job.model)
    section = {"source": source} | {name: value for name, value in wanted.items() if value != own[name]}

    # A quarter of the weights take no more memory than the job's do in four bits, so quantizing only costs accuracy.
    if job.model.quantization is not None:
        num_parameters = read_workload(with_values(job, {MODEL_KEY: section})).num_parameters
        if 4 * num_parameters <= read_workload(job).num_parameters:
            section["quantization"] = None
    return section


def _select_used_tokens(tokens: Sequence[str], examples: DatasetSplits) -> list[str]:
    """The `tokens` that the training rows contain. The job adds the other tokens for its own model's template."""
    texts = []
    for example in sample_evenly(examples.train, NUM_SEARCHED_ROWS):
        texts.append(example.text or "")
        texts += [turn["content"] or "" for turn in example.messages]
    return [token for token in tokens if any(token in text for text in texts)]
