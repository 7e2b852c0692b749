"""The rule that chooses what a training job leaves out, from its model and its data. Start at `apply_rule`.

The rule does not see the hardware, so a job gives the same weights on any machine. `lmray.job.choices` has chosen the
columns and the split before, and `lmray.job.hyperparameters` has the figures.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, TypeVar

import numpy as np
from transformers import PreTrainedConfig

from lmray.components.methods._pruning import PruningMethod
from lmray.components.methods.atp import Atp
from lmray.components.tasks._labels import LabelTask
from lmray.components.tasks.retrieval import Retrieval
from lmray.config import dump
from lmray.config.writer import to_inline_yaml
from lmray.data.chat.reasoning_turns import DisabledReasoningError
from lmray.data.chat.template import TOOL_CALLS
from lmray.data.examples import DatasetSplits
from lmray.data.label_counts import count_labels
from lmray.data.prompt_completion import apply_plain_template
from lmray.data.provenance import read_parents
from lmray.errors import ConfigError, DataError, LmrayError
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.lengths import count_longest_completion
from lmray.evaluate.retrieval import check_queries
from lmray.evaluate.task_choice import choose_tasks
from lmray.inference.engines._native.slot_core import check_layer_types
from lmray.inference.protocol.tool_formats import get_tool_format
from lmray.job import FederateJob, Job, SweepJob, TrainJob
from lmray.job.choices import record_choices
from lmray.job.hyperparameters import (
    BATCH_SIZE,
    MAX_RATE_FACTOR,
    MIN_EPOCH_STEPS,
    MIN_EVAL_STEPS,
    Hyperparameters,
    Workload,
    choose_batch_size,
    choose_settings,
    select_by_decisions,
)
from lmray.job.space import MODEL_KEY, with_values
from lmray.job.stored import has_key, list_written_keys
from lmray.job.sweep import RATE_KEY
from lmray.models.default_models import LIMITED_IMAGES
from lmray.models.loading.load import has_template, load_config, load_tokenizer
from lmray.models.loading.quantization import get_bnb_type
from lmray.models.loading.source import ResolvedModel, find_job_model
from lmray.models.pooling.spec import read_pooling_spec
from lmray.models.rope import get_max_positions
from lmray.models.shape import read_shape
from lmray.train.initial_adapter import list_inherited_values
from lmray.train.planning.mask_search import choose_search_settings
from lmray.train.planning.prepare import PreparedTraining, prepare_training, read_job_examples
from lmray.train.planning.pruning import find_reason_to_keep_heads
from lmray.train.planning.schedule import count_steps, measure_workload
from lmray.train.planning.shape import make_config_options
from lmray.train.planning.untrained_tokens import choose_chat, describe_remedy, teaches_answers

AnyJob = TypeVar("AnyJob", bound=Job)

TEMPLATE = "chatml"
"""The chat template of decisions, for a model that has none."""
MAX_FULL_BYTES = 2 * 2**30
"""The weights of the largest embedder that is trained whole."""
LENGTH_MULTIPLE = 64
CHUNK_TOKENS = 512
"""The length of the pieces into which plain text is cut."""
NO_CONTEXT = 2**20
"""Stands for the context length of a model that names none."""
MIN_PACKED_EXAMPLES = 1000
"""Minimum examples for packing; a smaller dataset would give too few steps."""
MAX_SCORED = 100
"""The number of validation examples whose completions are generated; five times as many if those are short."""
SHORT_TOKENS = 32
"""The length up to which a completion counts as short."""
MAX_GENERATING_PARAMETERS = 35_000_000_000
"""A larger model does not generate on one GPU of 80 GB."""
MIN_GRACE_STEPS = 2
SETUP_KEYS = {"adapter", "adapter.name", "method", "method.name"}
TUNED_FIELDS = ("train.learning_rate", "train.num_train_epochs", "train.max_steps")
BATCH_FIELDS = ("train.global_batch_size", "train.gradient_accumulation_steps", "train.per_device_train_batch_size")


def apply_rule(job: AnyJob, *, only: Collection[str] | None = None) -> AnyJob:
    """Returns the training job, sweep or federation `job` with a value for each field that it leaves to the rule.

    Args:
        only: The dotted keys that may be chosen. The default is all that are not written.

    Raises:
        LmrayError: The model or the data cannot be read, or a row exceeds the model's context.
    """
    rule = _Rule(job, only)
    if isinstance(job, FederateJob):
        rule.choose_for_sites(has_rows=job.superlink is None)
        return record_choices(job, rule.outer, rule.lines)

    rule.inherit_from_adapter()
    rule.choose_for_embedder()
    rule.choose_pretraining()
    rule.keep_quantization()
    rule.set_up_model()
    rule.choose_max_length()
    rule.check_tool_calls()
    rule.choose_packing()
    rule.choose_tasks()
    rule.choose_limits()
    rule.choose_batch()
    rule.choose_schedule()
    rule.choose_for_optimizer()
    rule.choose_for_pruning()
    rule.choose_grace_steps()
    return record_choices(job, rule.outer, rule.lines)


class _Rule:
    """Each step reads the model and the data only if the job leaves it something to choose."""

    def __init__(self, job: Any, only: Collection[str] | None):
        self.outer = job
        """The training job, or the sweep or the federation around it, with the choices so far."""
        self.prefix = "" if isinstance(job, TrainJob) else "job."
        self.varied = list(job.space) if isinstance(job, SweepJob) else []
        self.written = list_written_keys(self.job)
        self.only = None if only is None else [key.removeprefix(self.prefix) for key in only]
        self.is_written_out = self.job.data.is_written_out
        self.lines = list[str]()
        self._prepared: PreparedTraining | None = None

    @property
    def job(self) -> TrainJob:
        if isinstance(self.outer, FederateJob):
            return self.outer.pooled_job
        if not isinstance(self.outer, SweepJob):
            return self.outer
        return self.outer.job.model_copy(update={"storage": self.outer.storage or self.outer.job.storage})

    def _is_open(self, key: str) -> bool:
        return not has_key(self.written, key) and (self.only is None or has_key(self.only, key))

    def _is_users(self, key: str) -> bool:
        """Whether the user decides `key`: in the job, or in a sweep's space."""
        return has_key([*self.written, *self.varied], key)

    def _take(self, values: Mapping[str, Any], reason: str) -> bool:
        """Sets those of `values` that are open, unless the job's written values rule them out. Returns whether it has
        set any. Without a `reason`, the plan does not mention them."""
        values = {key: value for key, value in values.items() if self._is_open(key)}
        if not values:
            return False
        try:
            self.outer = self.outer.changed({self.prefix + key: value for key, value in values.items()})
        except ConfigError:
            return False

        if reason:
            shown = ", ".join(f"{self.prefix}{key}: {to_inline_yaml(value)}" for key, value in values.items())
            self.lines.append(f"chosen     {shown}; {reason}")
        return True

    def _find_model(self) -> ResolvedModel:
        return find_job_model(self.job)

    @cached_property
    def _examples(self) -> DatasetSplits:
        processor = self._find_model().find_image_processor(trust_remote_code=self.job.model.trust_remote_code)
        return read_job_examples(self.job, takes_images=processor)

    @cached_property
    def _num_parameters(self) -> int:
        return read_shape(self._find_model().folder, **make_config_options(self.job)).base

    def _prepare(self) -> PreparedTraining:
        """The job's tokens, with the choices so far."""
        if self._prepared is None:
            self._prepared = prepare_training(self.job)
        return self._prepared

    def inherit_from_adapter(self) -> None:
        self._take(list_inherited_values(self.job), "as the adapter of `init_from` was trained")

    def choose_for_embedder(self) -> None:
        task = self.job.method.pooling
        if task is None:
            return
        self._take({"data.over_long": "truncate"}, "a text beyond the model's length is cut, as at an endpoint")

        if self._is_open("adapter") and not self._is_users("adapter") and self.job.model.quantization is None:
            shape = read_shape(self._find_model().folder, dtype="float32", pooling=task)
            if shape.weights_bytes <= MAX_FULL_BYTES:
                self._take({"adapter": "full"}, "the model is small enough to train all its weights")

        folder = self._find_model().folder
        spec = read_pooling_spec(folder, task, self.job.model, may_quantize=True)
        if task == "embed" and spec.truncate_dim:
            self._take({"method.matryoshka_dims": [spec.truncate_dim]}, "the model keeps only so many dimensions")

        if self._is_open("data.max_length") and spec.max_length > self.job.data.max_length:
            prepared = prepare_training(self.job.changed({"data.over_long": "truncate"}))
            if prepared.train.num_truncated or prepared.eval.num_truncated:
                self._take({"data.max_length": spec.max_length}, "some texts are long, and the model reads that much")

    def keep_quantization(self) -> None:
        """Only plain LoRA surely trains on 4-bit weights. Any other job dequantizes them."""
        job = self.job
        if not self._is_open("model.quantization") or job.adapter.name != "lora" or self._is_users("sharding"):
            return
        if job.method.pooling or job.method.prunes or job.merges_adapter:
            return
        if self._list_other_models() or self._list_other_setups():
            return
        if get_bnb_type(_load_config(job)) == "nf4":
            self._take({"model.quantization": "nf4"}, "the weights are stored in 4 bits")

    def choose_pretraining(self) -> None:
        if self._is_open("method") and not self._is_users("method") and not self._examples.has_chats:
            self._take({"method": "pretrain"}, "the rows are plain text")

    def set_up_model(self) -> None:
        """A sweep over base models gets the settings that all of them need; its space has the others."""
        job = self.job
        if job.method.pooling or getattr(job.adapter, "init_from", None):
            return
        if not self._list_other_models():
            self._choose_chat()
            self._limit_images()
            self._turn_off_thinking()
            return

        needs = {}
        for other in self._list_other_models():
            rule = _Rule(other, self.only)
            with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                rule.set_up_model()
                before = dump(other.model)
                after = dump(rule.job.model)
                needs[other.model.source] = {name: value for name, value in after.items() if value != before[name]}

        shared = {}
        for source, section in needs.items():
            if any(one.get(name) != value for name, value in section.items() for one in needs.values()):
                choice = to_inline_yaml({"source": source, **section})
                found = f"`{source}` needs settings that the other base models do not"
                raise ConfigError("space", found, hint=f"vary `model`, with the choice `{choice}` for it")
            shared |= section
        self._take({f"{MODEL_KEY}.{name}": value for name, value in shared.items()}, "every base model needs it")

    def _choose_chat(self) -> None:
        """Gives the model a template if it needs one, and the tokens that it has never learned."""
        is_open = self._is_open("model.chat_template") or self._is_open("model.add_tokens")
        if not (is_open and self._examples.has_chats):
            return

        job = self.job
        options = {"trust_remote_code": job.model.trust_remote_code}
        model = apply_plain_template(self._find_model(), self._examples, **options)
        if not teaches_answers(job, self._examples):
            if not has_template(model.folder, **options):
                self._take({"model.chat_template": TEMPLATE}, "the model has no chat template")
            return

        before = model.chat.to_record()
        after = choose_chat(model, self._examples, **options).to_record()
        changed = {name: after.get(name, {}) for name in {*before, *after} if after.get(name) != before.get(name)}
        if changed and all(self._is_open(f"{MODEL_KEY}.{name}") for name in changed):  # else the plan warns
            reason = "; ".join(describe_remedy(changed)) or "the model has no chat template"
            self._take({f"{MODEL_KEY}.{name}": value for name, value in sorted((after | changed).items())}, reason)

    def _limit_images(self) -> None:
        key = "model.vision.processor_kwargs"
        if not self._is_open(key):
            return
        if not _load_config(self.job).model_type.startswith("qwen3_vl") or not self._examples.has_images:
            return

        # A model that was tuned on smaller images keeps their size.
        limits = LIMITED_IMAGES["vision"]["processor_kwargs"]
        processor = self._find_model().find_image_processor()
        own = processor.max_pixels if processor else None
        if own is None or own > limits["size"]["longest_edge"]:
            self._take({key: limits}, "an image gets 64 to 1,024 tokens")

    def _turn_off_thinking(self) -> None:
        """An untuned model that thinks spends the tokens of an evaluation on that, and then scores nothing."""
        key = "model.chat_template_kwargs"
        if not self._is_open(key):
            return
        if self.job.model.source.startswith("artifact:"):  # its template has the variables that it was trained with
            return
        folder = self._find_model().folder
        tokenizer = load_tokenizer(folder, chat=False, trust_remote_code=self.job.model.trust_remote_code)
        if "enable_thinking" not in str(tokenizer.chat_template) or not self._examples.has_chats:
            return

        values = {key: {"enable_thinking": False}}
        with suppress(DisabledReasoningError):  # only the tokenizer sees every row's reasoning
            self._prepare_whole_rows(self.job.changed(values))
            self._take(values, "no row has reasoning")

    def _prepare_whole_rows(self, job: TrainJob) -> PreparedTraining:
        """The tokens of `job`, with rows as long as its model takes unless it has a `max_length`."""
        if not self._is_open("data.max_length"):
            return prepare_training(job)

        changes: dict[str, Any] = {"data.max_length": _count_room(job)}
        if self._stops_at_long_rows:
            changes["data.over_long"] = "error"
        return prepare_training(job.changed(changes))

    @property
    def _stops_at_long_rows(self) -> bool:
        return not (self._is_users("data.max_length") or self._is_users("data.over_long"))

    def choose_max_length(self) -> None:
        job = self.job
        if job.method.pooling or not self._is_open("data.max_length"):  # an embedder has a length of its own
            return
        if not self._examples.has_chats:
            self._take({"data.max_length": min(CHUNK_TOKENS, _count_room(job))}, "plain text is cut into such pieces")
            return

        prepared = self._prepare_whole_rows(job)
        longest = _count_longest_row(prepared)
        room = _count_room(job)
        for other in self._list_other_models():
            with suppress(LmrayError):  # the sweep's own check says why a model cannot be trained
                room = min(room, _count_room(other))
                longest = max(longest, _count_longest_row(self._prepare_whole_rows(other)))

        length = math.ceil(longest / LENGTH_MULTIPLE) * LENGTH_MULTIPLE
        reason = f"the longest row has {longest} tokens"
        if job.method.rollout_config is not None:  # `max_length` limits the sampled completions too
            length += job.method.rollout_config.max_tokens
            reason += ", and a sampled completion follows"
        elif job.method.concat_mode or job.data.replay is not None:  # these sequences hold plain text too
            length = max(length, CHUNK_TOKENS)
        self._take({"data.max_length": min(length, room)}, reason)
        if self._stops_at_long_rows:
            self._take({"data.over_long": "error"}, "")

    def check_tool_calls(self) -> None:
        """Raises ConfigError if the model's template writes the rows' tool calls so that no endpoint parses them."""
        job = self.job
        if self.is_written_out or not self._is_open("model.chat_template") or job.method.pooling:
            return
        if TOOL_CALLS not in self._examples.features:
            return

        key = f"{self.prefix}model.chat_template"
        found = "its template writes tool calls in a format that lmray's endpoints cannot parse"
        hint = f"`{key}=chatml` trains a format that they parse; `{key}=null` keeps the model's own, for another server"
        for one in self._list_other_models() or [job]:
            try:
                tokenizer = prepare_training(one).tokenizer
            except LmrayError:  # the job's own check says why a model cannot be trained
                continue
            if "chat_template" not in one.model.model_fields_set and not get_tool_format(tokenizer):
                raise ConfigError(f"model `{one.model.source}`", found, hint=hint)

    def _list_other_models(self) -> list[TrainJob]:
        key = self.outer.base_model_key if isinstance(self.outer, SweepJob) else None
        if key is None:
            return []
        return [with_values(self.job, {key: value}) for value in self.outer.space[key].choice or ()]

    def _list_other_setups(self) -> list[TrainJob]:
        """The jobs of a sweep's trials with each adapter and each method of its space."""
        setups = []
        for key in SETUP_KEYS.intersection(self.varied):
            for value in self.outer.space[key].choice or ():
                with suppress(ConfigError):  # the value is valid only under its `when`
                    setups.append(with_values(self.job, {key: value}))
        return setups

    def choose_packing(self) -> None:
        job = self.job
        method = job.method
        if not self._is_open("data.packing") or any(map(self._is_users, BATCH_FIELDS)):  # a written batch counts rows
            return
        if method.data_kind != "answers" or method.pooling or method.concat_mode or job.adapter.virtual_tokens:
            return
        if job.data.question is not None:  # a decision trains one token of each row
            return
        if self._list_other_models() or self._list_other_setups():  # some trials may not support it
            return

        prepared = self._prepare()
        workload = measure_workload(job, prepared, self._num_parameters)
        if workload.num_examples < MIN_PACKED_EXAMPLES:
            return
        if not prepared.packing_support.is_isolated_with(job.model.attn_implementation):
            return

        # A few long rows make all sequences long, which small data would pay for with its steps.
        usual = np.quantile(prepared.train.examples.lengths, 0.99, method="higher")
        has_outliers = job.data.max_length > 1.5 * usual + LENGTH_MULTIPLE
        if has_outliers and (workload.num_tokens or 0) < job.data.max_length * BATCH_SIZE * MIN_EPOCH_STEPS:
            return
        if self._take({"data.packing": True}, "several rows share a sequence, which is faster"):
            self._prepared = None

    def choose_tasks(self) -> None:
        if not self._is_open("evaluate.tasks"):
            return
        tasks, reason = self._list_tasks() if self.job.data.eval is not None else ([], "")
        if not self._take({"evaluate.tasks": tasks}, reason if tasks else ""):
            self._take({"evaluate.tasks": []}, "")

    def _list_tasks(self) -> tuple[list[Any], str]:
        job = self.job
        method = job.method
        if job.fits_head:
            return ["decision"], "the rows have labels"
        if method.pooling:
            return self._list_retrieval_tasks(), "the validation rows have queries to rank for"
        if not method.is_generative:
            return [], ""
        if job.data.question is not None:
            return ["loss", "decision"], "the rows have labels"
        if method.data_kind in ("pairs", "unpaired") or not self._examples.has_chats:
            return ["loss"], "the rows have no single right answer"
        if method.data_kind == "prompts" and not all(map(method.has_reference, self._examples.eval)):
            return [], ""
        if job.evaluate.engine is None and (obstacle := self._find_generation_obstacle()):
            return ["loss"], obstacle

        rows = self._examples.train
        if self._examples.findings.get("generated"):  # a teacher's wrong answers are no labels
            rows = [row for row in rows if read_parents(row.columns) is None] or rows
        return ["loss", *choose_tasks(rows)], "by the kind of the answers"

    def _list_retrieval_tasks(self) -> list[str]:
        try:
            check_queries([Retrieval()], self._examples, is_reranker=self.job.method.pooling == "rerank")
        except DataError:
            return []
        return ["retrieval"]

    def _find_generation_obstacle(self) -> str | None:
        """Why the built-in engine cannot score the job's result. The rule cannot count on vLLM where the job runs."""
        job = self.job
        with_vllm = "`evaluate.engine: vllm` also scores the answers"
        if job.adapter.virtual_tokens:
            return f"no engine generates with `{job.adapter.name}`"
        if "weights" in job.sharding.sharded_state or self._num_parameters > MAX_GENERATING_PARAMETERS:
            return f"the model may not fit one GPU; {with_vllm}"
        try:
            check_layer_types(_load_config(self.job), "the model", "evaluate.engine")
        except ConfigError:
            return f"the built-in engine does not run this model; {with_vllm}"
        return None

    def choose_limits(self) -> None:
        """Chooses a `max_new_tokens` that covers nearly all trained completions and every validation reference."""
        job = self.job
        is_open = self._is_open("evaluate.max_new_tokens") or self._is_open("evaluate.max_examples")
        if not is_open or job.data.eval is None or all(task.needs != "answers" for task in job.evaluate.tasks):
            return

        # The supervised tokens include what the chat template adds to a reference, such as the tags of a tool call.
        prepared = self._prepare()
        usual = int(np.quantile(prepared.train.examples.supervised, 0.99, method="higher"))
        references = [example for example in prepared.references if len(example.messages) > 1]
        longest = count_longest_completion(prepared.tokenizer, references, get_max_positions(_load_config(self.job)))
        limit = math.ceil(max(usual, longest, 1) / SHORT_TOKENS) * SHORT_TOKENS
        reason = "room for the longest reference"

        rollouts = job.method.rollout_config
        if rollouts is not None and rollouts.max_tokens > limit:
            limit = rollouts.max_tokens
            reason = "the tuned model may write as much as it did in training"
        if references or rollouts is not None:  # else nothing tells how long an answer is
            self._take({"evaluate.max_new_tokens": limit}, reason)

        num_scored = 5 * MAX_SCORED if limit <= SHORT_TOKENS and rollouts is None else MAX_SCORED
        if any(isinstance(task, LabelTask) for task in job.evaluate.tasks):
            num_labels = len(count_labels(prepared.scored_examples))
            while len(count_labels(sample_evenly(prepared.scored_examples, num_scored))) < num_labels:
                num_scored *= 2
        is_sample = len(prepared.scored_examples) > num_scored
        self._take({"evaluate.max_examples": num_scored}, "generating for more rows takes long" if is_sample else "")

    def _measure_workload(self) -> Workload:
        return measure_workload(self.job, self._prepare(), self._num_parameters)

    def choose_batch(self) -> None:
        job = self.job
        micro_batch_key = "train.per_device_train_batch_size"

        # A micro-batch alone limits the memory. With an accumulation, a rate or a length, it means what it does in
        # `transformers`, since those were tuned for that batch.
        is_tuned = self._is_users(micro_batch_key) and any(map(self._is_users, TUNED_FIELDS))
        if is_tuned or micro_batch_key in self.varied or self._is_users("train.gradient_accumulation_steps"):
            return

        if self._is_open("train.global_batch_size"):
            rollouts = job.method.rollout_config
            if rollouts is not None and rollouts.num_updates:  # more steps on one round would be off-policy
                size = math.ceil(rollouts.rows_per_round / rollouts.num_updates)
                reason = f"{rollouts.num_updates} step(s) for each round of rollouts"
            else:
                size = choose_batch_size(self._measure_workload())
                reason = "by the size of the data"
            if self._is_users(micro_batch_key) and job.train.per_device_train_batch_size > size:
                size = job.train.per_device_train_batch_size
                reason = "the job's micro-batch"
            self._take({"train.global_batch_size": size}, f"{reason}, with any number of workers")

        # Each of eight GPUs gets its share of a large step at once. An embedder runs all but one micro-batch twice.
        size = self.job.train.global_batch_size
        if size is not None and self.job.resources.on_oom == "halve":
            share = size if job.method.pooling == "embed" else math.ceil(size / BATCH_SIZE)
            if share > BATCH_SIZE:
                self._take({micro_batch_key: share}, "at most; it is halved until it fits")

    def choose_schedule(self) -> None:
        names = ("learning_rate", "num_train_epochs", "eval_steps")
        if not any(self._is_open(f"train.{name}") for name in names) and not self._is_open("adapter.r"):
            return

        job = self.job
        args = job.train
        has_epochs = "num_train_epochs" in job.method_defaults or not self._is_open("train.num_train_epochs")
        epochs = args.num_train_epochs if has_epochs else None
        workload = self._measure_workload()
        chosen = choose_settings(workload, batch_size=job.global_batch_size, epochs=epochs, max_steps=args.max_steps)

        if job.adapter.name == "lora" and self._may_change_rank(chosen):
            self._take({"adapter.r": chosen.rank}, "the data has more to teach than a lower rank holds")
        if self._is_open(RATE_KEY) and RATE_KEY not in self.varied:
            self._check_one_rate(workload, chosen)
        if args.max_steps != 0 and workload.method_rate is None:
            self._take({"train.learning_rate": chosen.learning_rate}, chosen.reasons["learning_rate"])
        if args.max_steps is None and not has_epochs:
            self._take({"train.num_train_epochs": chosen.num_train_epochs}, chosen.reasons["num_train_epochs"])
        if args.max_steps != 0 and job.data.eval is not None:
            self._choose_validations(chosen, workload)

    def _check_one_rate(self, workload: Workload, chosen: Hyperparameters) -> None:
        """Raises ConfigError if the trials of a sweep need rates so far apart that one rate would decide the winner."""
        rates = {chosen.learning_rate}
        for setup in self._list_other_setups():
            rates.add(choose_settings(workload.with_method(setup), batch_size=chosen.global_batch_size).learning_rate)
        if max(rates) <= MAX_RATE_FACTOR * min(rates):
            return

        found = f"its adapters or methods need learning rates from {min(rates):g} to {max(rates):g}"
        entry = f"{RATE_KEY}: {to_inline_yaml({'loguniform': [min(rates) / 2, 2 * max(rates)]})}"
        hint = f"add `{entry}` to it; or set `job.{RATE_KEY}` to train all at one rate"
        raise ConfigError("space", found, hint=hint)

    def _may_change_rank(self, chosen: Hyperparameters) -> bool:
        adapter: Any = self.job.adapter
        return adapter.init_from is None and chosen.rank > adapter.r

    def _choose_validations(self, chosen: Hyperparameters, workload: Workload) -> None:
        args = self.job.train
        if chosen.eval_steps is not None:
            self._take({"train.eval_steps": chosen.eval_steps}, chosen.reasons["eval_steps"])
        elif args.early_stopping_patience or args.load_best_model_at_end:
            steps = max(MIN_EVAL_STEPS, math.ceil(workload.num_sequences / self.job.global_batch_size / 2))
            self._take({"train.eval_steps": steps}, "the job selects a step")

        # A run of a given length is trained in full, and an average of weights has no best step.
        has_length = self._is_users("train.num_train_epochs") or self._is_users("train.max_steps")
        if has_length or args.weight_averaging is not None:
            return

        if any(task.needs == "decisions" for task in self.job.evaluate.tasks):
            chosen = select_by_decisions(chosen, workload.num_eval)
        for name in ("early_stopping_patience", "load_best_model_at_end", "metric_for_best_model"):
            if value := getattr(chosen, name):
                key = f"train.{name}"
                self._take({key: value}, chosen.reasons[name])

    def choose_for_optimizer(self) -> None:
        if self.job.train.optim.is_schedule_free:
            self._take({"train.lr_scheduler_type": "constant"}, "the optimizer averages weights in place of a schedule")

    def choose_for_pruning(self) -> None:
        """A sweep chooses these for the sizes in its space."""
        method = self.job.method
        if not isinstance(method, PruningMethod) or method.remaining == 1 or isinstance(self.outer, SweepJob):
            return

        if self._is_open("method.keep_heads") and method.prunes_heads:
            shape = read_shape(self._find_model().folder, **make_config_options(self.job))
            reason = find_reason_to_keep_heads(shape.model_type)
            if reason and shape.key_value_heads > method.tensor_parallel:
                self._take({"method.keep_heads": True}, reason)

        if not isinstance(method, Atp):
            return
        if method.removes_much_at_once:
            self._take({"method.schedule": "progressive"}, "quality drops if over a third is removed at once")
        if self._is_open("method.search_fraction") or self._is_open("method.search_loss"):
            settings = {f"method.{name}": value for name, value in choose_search_settings(self.job).items()}
            self._take(settings, "else the mask search would have too few tokens")

    def choose_for_sites(self, *, has_rows: bool) -> None:
        """A federation's own plan decides each site's batch and steps. Without `has_rows`, the data is out of reach."""
        self.inherit_from_adapter()
        self.choose_for_optimizer()
        if has_rows:
            self.choose_pretraining()
            self.set_up_model()
            self.choose_max_length()
            self.choose_tasks()
            self.choose_limits()
        elif not self.job.data.packing and not self.job.method.concat_mode and self._stops_at_long_rows:
            values = {"data.max_length": _count_room(self.job), "data.over_long": "error"}
            self._take(values, "the sites keep every row that fits the model")

        if not self._is_open(RATE_KEY):
            return
        job = self.job
        if has_rows:
            workload = self._measure_workload()
        else:
            num_rows = self.outer.steps * job.global_batch_size
            workload = Workload(num_rows, num_rows, num_parameters=self._num_parameters).with_method(job)
        chosen = choose_settings(workload, batch_size=job.global_batch_size, max_steps=self.outer.steps)
        self._take({RATE_KEY: chosen.learning_rate}, chosen.reasons["learning_rate"])

    def choose_grace_steps(self) -> None:
        """A trial is first judged after a quarter of its steps, when it has left its warmup."""
        sweep = self.outer
        if not isinstance(sweep, SweepJob) or self.only is not None or not sweep.stops_early:
            return
        varies_steps = any(key in self.varied for key in (*BATCH_FIELDS, "train.num_train_epochs", "train.max_steps"))
        if varies_steps or "grace_steps" in sweep.scheduler.model_fields_set:
            return

        steps = max(MIN_GRACE_STEPS, count_steps(self.job) // 4)
        if steps != sweep.scheduler.grace_steps:
            self.outer = sweep.changed({"scheduler.grace_steps": steps})
            self.lines.append(f"chosen     scheduler.grace_steps: {steps}; a quarter of a trial's steps")


def _load_config(job: TrainJob) -> PreTrainedConfig:
    folder = find_job_model(job).folder
    return load_config(folder, trust_remote_code=job.model.trust_remote_code, rope_scaling=job.model.rope_scaling)


def _count_room(job: TrainJob) -> int:
    """The most tokens of a row for the model of `job`."""
    return (get_max_positions(_load_config(job)) or NO_CONTEXT) - job.adapter.virtual_tokens


def _count_longest_row(prepared: PreparedTraining) -> int:
    """The tokens of the longest conversation. Plain text among the rows can be cut, and counts up to CHUNK_TOKENS."""
    longest = 0
    parts = ((prepared.train, prepared.examples.train), (prepared.search, prepared.examples.train))
    for tokenized, rows in (*parts, (prepared.eval, prepared.examples.eval)):
        lengths = tokenized.examples.lengths
        sources = tokenized.examples.sources // 2 if prepared.is_paired else tokenized.examples.sources
        for index in np.argsort(-lengths):
            source = int(sources[index])
            if source < len(rows) and rows[source].text is None:  # the rows of `data.replay` follow the job's own
                longest = max(longest, int(lengths[index]))
                break
            longest = max(longest, min(int(lengths[index]), CHUNK_TOKENS))
    return longest
