"""The job fields that a federation's server may set at a site, each with its rule; `inbound` applies them.

A field that is not listed here is refused, so a new job field needs an entry, and a test says so. Ask of it: can its
value make the site read, download, import or run something? Then it needs `Consent`, or is `REFUSED`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from lmray.component_types import (
    ADAPTERS,
    AGGREGATORS,
    ENGINES,
    MAPPINGS,
    METHODS,
    OPTIMIZERS,
    SCHEDULES,
    TASKS,
    ComponentType,
)
from lmray.models.chat import is_template_name


class Simple(Enum):
    """The rules that have no parameters."""

    PLAIN = "a number, a switch or one of the field's fixed choices; or a list of them"
    TEXT = "text that is only compared with names of columns, labels or layers; or a list of such"
    OPTIONS = "a mapping of numbers and switches; text in it needs `agrees.fields`"
    VARIABLES = "like OPTIONS, but single words pass too"
    UNUSED = "removed before decoding: it is for the coordinator, or the site has its own"
    REFUSED = "must be empty"


@dataclass(frozen=True)
class Consent:
    """Empty, or values that the site lists under `agrees.SETTING`. `is_built_in`: which values need no consent."""

    setting: str
    is_built_in: Callable[[str], bool] = lambda value: False


@dataclass(frozen=True)
class OnlyIfListed:
    """Empty, unless the site lists the field's name in `agrees.fields`."""

    rule: Rule


@dataclass(frozen=True)
class Replaced:
    """Like UNUSED, for a field without which the job would not decode: `value` stands in for it."""

    value: Any


@dataclass(frozen=True)
class Implementations:
    """A component: the rule of each built-in implementation. A plug-in needs `agrees.plugins`."""

    kind: ComponentType
    rules: Mapping[str, Rule]
    default: str | None = None


Rule = Simple | Consent | OnlyIfListed | Replaced | Implementations | Mapping[str, "Rule"]
"""A mapping is the rule of a section, or of each section in a list."""
PLAIN = Simple.PLAIN
TEXT = Simple.TEXT
OPTIONS = Simple.OPTIONS
VARIABLES = Simple.VARIABLES
UNUSED = Simple.UNUSED
REFUSED = Simple.REFUSED
SOURCE = Consent("sources")
NEVER_READ = Replaced([{"source": "python:sites"}])


def _each(rule: Rule, names: str) -> dict[str, Rule]:
    """The same rule for all `names`, which are separated by spaces."""
    return dict.fromkeys(names.split(), rule)


_TOKEN = {"content": TEXT, **_each(PLAIN, "id special lstrip rstrip normalized single_word")}
_MODEL: Rule = {
    "source": Consent("models"),
    "revision": Consent("revisions"),
    "chat_template": Consent("templates", is_template_name),
    "chat_template_kwargs": VARIABLES,
    # A token of the server's choice changes the token counts of exactly the rows that hold its text.
    "vocabulary": OnlyIfListed({"added_tokens": _TOKEN, "eos_token": TEXT, "vocab_size": PLAIN}),
    "vision": {"processor_kwargs": OPTIONS, **_each(PLAIN, "freeze_tower freeze_projector")},
    "rope_scaling": {
        **_each(PLAIN, "rope_type factor original_max_position_embeddings attention_factor"),
        **_each(PLAIN, "beta_fast beta_slow low_freq_factor high_freq_factor"),
    },
    **_each(PLAIN, "dtype quantization kernels attn_implementation split_special_tokens"),
    **_each(REFUSED, "trust_remote_code add_tokens prompts"),
}

# These describe a source that the site has agreed to. The site's own data has the mapping of its policy file.
_MAPPING = Implementations(
    MAPPINGS,
    {
        "alpaca": _each(TEXT, "image instruction input separator output system history tools"),
        "columns": {"first_index": PLAIN, "rename": VARIABLES, **_each(TEXT, "image prompt completion system choices")},
        "decision": {"list_choices": PLAIN, "rename": VARIABLES, **_each(TEXT, "input label instructions choices")},
        "gateway_log": _each(TEXT, "image request response"),
        "gemini": _each(TEXT, "image column"),
        "lmflow": _each(TEXT, "image"),
        "messages": _each(TEXT, "image column tools"),
        "preference": _each(TEXT, "image prompt input chosen rejected completion label system history tools use"),
        "sharegpt": {
            **_each(TEXT, "image conversations system tools role_tag content_tag"),
            **_each(TEXT, "user_tag assistant_tag observation_tag function_tag system_tag"),
        },
        "text": _each(TEXT, "column"),
        "bfcl": _each(PLAIN, "categories pairs"),
        **_each(REFUSED, "beir retrieval"),
    },
    default="columns",
)
_DATA: Rule = {
    "train": NEVER_READ,
    "eval": {"sources": NEVER_READ, "by": TEXT, **_each(PLAIN, "split by_prompt by_content stratify seed")},
    "replay": {
        "source": SOURCE,
        "mapping": _MAPPING,
        **_each(REFUSED, "image_folder filter"),
        **_each(TEXT, "encoding sheet"),
        **_each(PLAIN, "fraction weight assistant_only_loss header_row quoting image_files max_rows"),
    },
    **_each(PLAIN, "max_length over_long mask_history mask_after_eos packing bad_rows train_fraction seed"),
    "score_seen_rows": PLAIN,
}

_METHOD = Implementations(
    METHODS,
    {
        "sft": _each(PLAIN, "kl_to_base"),
        "pretrain": _each(PLAIN, "cross_document_attention"),
        **_each(REFUSED, "atp distill dpo embed grpo kto orpo prune raft rerank reward simpo"),
    },
)
_ADAPTER = Implementations(
    ADAPTERS,
    {
        "lora": {
            "init_from": SOURCE,
            "modules_to_save": REFUSED,
            **_each(TEXT, "target_modules target_parameters init_lora_weights"),
            **_each(OPTIONS, "rank_pattern alpha_pattern"),
            **_each(PLAIN, "r lora_alpha lora_dropout use_rslora use_dora lora_plus_ratio"),
            **_each(PLAIN, "layers_to_transform bias freeze_a"),
        },
        **_each(REFUSED, "adalora full ia3 lisa partial prefix_tuning prompt_tuning"),
    },
)

_OPTIMIZER = Implementations(
    OPTIMIZERS,
    {
        **_each(_each(PLAIN, "beta1 beta2 eps"), "adamw_torch adamw_8bit paged_adamw_32bit paged_adamw_8bit"),
        **_each(_each(PLAIN, "rank update_proj_gap scale"), "apollo_adamw galore_adamw"),
        **_each(_each(PLAIN, "momentum"), "muon sgd"),
        **_each({}, "adafactor lion schedule_free_adamw"),
    },
)
_SCHEDULE = Implementations(
    SCHEDULES,
    {
        "cosine_with_min_lr": _each(PLAIN, "min_lr_rate"),
        "inverse_sqrt": _each(PLAIN, "timescale"),
        "polynomial": _each(PLAIN, "power lr_end"),
        "warmup_stable_decay": _each(PLAIN, "decay_ratio decay_type min_lr_ratio"),
        **_each({}, "constant cosine linear"),
    },
)
_TRAIN: Rule = {
    "optim": _OPTIMIZER,
    "lr_scheduler_type": _SCHEDULE,
    "weight_averaging": REFUSED,
    "global_batch_size": PLAIN,
    **_each(PLAIN, "per_device_train_batch_size gradient_accumulation_steps num_train_epochs max_steps seed"),
    **_each(PLAIN, "learning_rate warmup_ratio warmup_steps weight_decay max_grad_norm neftune_noise_alpha"),
    **_each(PLAIN, "gradient_checkpointing activation_offloading torch_compile tf32 profile prefix_sharing"),
    **_each(PLAIN, "eval_steps save_steps save_interval_s divergence_factor router_aux_loss_coef"),
    **_each(PLAIN, "early_stopping_patience early_stopping_threshold load_best_model_at_end"),
    "metric_for_best_model": UNUSED,  # a federation allows only the loss, which is the default
}

_TASK = Implementations(
    TASKS,
    {
        "bleu": _each(PLAIN, "tokenize lowercase effective_order"),
        "chrf": _each(PLAIN, "word_order"),
        "decode_speed": _each(PLAIN, "tokens"),
        # The harness downloads each benchmark, and runs the code in `include_path`.
        "lm_eval": {**_each(SOURCE, "tasks include_path"), **_each(PLAIN, "num_fewshot limit apply_chat_template")},
        "multiple_choice": _each(TEXT, "column"),
        "refusals": _each(PLAIN, "max_new_tokens"),
        "retention": {"source": SOURCE, "mapping": _MAPPING, **_each(PLAIN, "max_length max_sequences")},
        **_each(_each(TEXT, "labels"), "accuracy macro_f1"),
        **_each(_each(PLAIN, "decimal_separator"), "exact_match f1"),
        **_each({}, "decision json_match loss rouge"),
        **_each(REFUSED, "episodes judge retrieval"),
    },
)
# The other engines start or call any program.
_ENGINE = Implementations(
    ENGINES,
    {
        **dict.fromkeys(ENGINES.names(), REFUSED),
        "native": {
            "speculation": REFUSED,
            **_each(PLAIN, "max_batch_size max_adapters max_length max_prefill_tokens cache_tokens torch_compile"),
        },
    },
)
_RESOURCES: Rule = {
    **_each(PLAIN, "gpus_per_worker cpus_per_worker rollout_workers price_per_worker_hour"),
    "gpus_per_rollout_worker": REFUSED,
    **_each(PLAIN, "max_failures on_oom async_checkpoints step_timeout_s"),
    **_each(UNUSED, "workers memory_per_worker_gib accelerator_type label_selector"),
}

TRAINING: Rule = {
    "kind": PLAIN,
    "name": TEXT,
    "model": _MODEL,
    "data": _DATA,
    "method": _METHOD,
    "adapter": _ADAPTER,
    "train": _TRAIN,
    "evaluate": {
        "tasks": _TASK,
        "engine": _ENGINE,
        "group_by": UNUSED,  # a site reports no groups, whose names are text of its rows
        **_each(PLAIN, "base max_examples max_new_tokens temperature batch_size"),
    },
    "resources": _RESOURCES,
    "sharding": Replaced("single"),
    "callbacks": REFUSED,
    **_each(UNUSED, "storage priority preemptible output report_to"),
}
"""The federation's `job`."""

_AGGREGATOR = Implementations(
    AGGREGATORS,
    {
        "stack": _each(PLAIN, "max_rank energy"),
        "svd": _each(PLAIN, "r"),
        "trimmed_mean": _each(PLAIN, "share"),
        **_each({}, "fedavg ffa median"),
    },
)
FEDERATION: Rule = {
    "name": TEXT,
    "job": TRAINING,
    "sites": {"name": TEXT, **_each(UNUSED, "data cpus gpus memory_gb bandwidth_mbps")},
    "aggregator": _AGGREGATOR,
    "plan": _each(PLAIN, "ranks replan_threshold scale_learning_rate"),
    "protect": {
        "privacy": _each(PLAIN, "clip noise delta max_epsilon"),
        **_each(PLAIN, "max_norm_ratio max_rows_ratio tolerance max_loss_increase"),
        **_each(PLAIN, "min_sites secure_aggregation patience"),
    },
    # Its presence tells the decoder that the sites bring their data.
    "superlink": Replaced({"address": "localhost:0"}),
    **_each(PLAIN, "kind rounds local_steps send_dtype"),
    **_each(UNUSED, "storage priority preemptible"),
}
"""The whole job."""

ADAPTER_CONFIG: Mapping[str, Rule] = {
    **_each(PLAIN, "r lora_alpha use_rslora layers_to_transform fan_in_fan_out"),
    **_each(TEXT, "target_modules target_parameters"),
    **_each(OPTIONS, "rank_pattern alpha_pattern"),
}
"""What a site takes of the PEFT config of an adapter that it evaluates. PEFT has other keys that name modules to import
and adapters to load."""
