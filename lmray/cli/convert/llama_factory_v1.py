"""The configs of LLaMA-Factory's v1 trainer, which has other keys, defaults and dataset files."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from lmray.cli.convert import llama_factory
from lmray.cli.convert import training_args as args
from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.sources import count_rows, read_first_row
from lmray.config.reader import parse_document, read_config_text
from lmray.errors import ConfigError

_PEFT_KEYS = (
    "lora_alpha lora_dropout use_rslora use_dora freeze_trainable_layers freeze_trainable_modules freeze_extra_modules"
)
_SAME_DEFAULTS = (
    "cutoff_len lora_r lora_target freeze_trainable_layers double_quantization pref_beta pref_loss simpo_gamma"
)
TABLES = Tables(
    defaults={
        "per_device_train_batch_size": 1,
        "learning_rate": 1e-4,
        "lr_scheduler_type": "constant",
        "weight_decay": 0.01,
        "bf16": True,
        "gradient_checkpointing": True,
        "disable_dropout": False,
        "batching_strategy": "normal",
        "finetuning_type": "full",
        "lora_alpha": 16,
        "lora_dropout": 0.05,
        **{key: llama_factory.TABLES.defaults[key] for key in _SAME_DEFAULTS.split()},
    },
    aliases={
        "model_name_or_path": "model",
        "per_device_train_batch_size": "micro_batch_size",
        "gradient_checkpointing": "enable_activation_checkpointing",
        "attn_implementation": "flash_attn",
        "fsdp": "dist_config.name",
        "deepspeed": "dist_config.config_file",
        "finetuning_type": "peft_config.name",
        "lora_r": "peft_config.r",
        "lora_target": "peft_config.target_modules",
        "lora_modules_to_save": "peft_config.modules_to_save",
        **{key: f"peft_config.{key}" for key in _PEFT_KEYS.split()},
        **{key: f"quant_config.{key}" for key in ("quantization_bit", "quantization_type", "double_quantization")},
    },
    no_effect={
        "save_epochs save_ckpt_as_hf peft_config.export_* peft_config.infer_dtype": "results go to lmray's store",
        "kernel_config flash_attn quant_config.compute_dtype": "speed and memory only; lmray chooses its kernels",
        "init_config batching_workers dist_timeout cp_mode mp_*_size dist_config.ep_* dist_config.pin_memory "
        "dist_config.fsdp_* dist_config.hook_modules dist_config.reshard_after_forward dist_config.offload_params "
        "model_class": "lmray loads, caches and distributes in its own way",
        "sample_backend max_new_tokens": "for generation only",
        "peft_config.freeze_*_modules": "off, or at its default",
        "eval_dataset": "the v1 trainer does not read it",
        "pref_beta pref_loss simpo_gamma dpo_label_smoothing": "a setting of something that is off or unsupported",
    },
    unsupported={
        "peft_config.adapter_name_or_path": args.CONTINUE_ADAPTER,
        "peft_config dist_config quant_config": "a mapping with a `name`",
        "peft_config.cast_trainable_params_to_fp32=true": "`adapter.master_weights: never`",
        "dist_config.dcp_path": "export that checkpoint's model, and name it as `model.source`",
        "optim_config": "`train.optim: muon`, which also orthogonalizes the embeddings' updates",
        "lr_scheduler_config": "one of the schedules that `lmray show schedules` lists",
        "pref_ftx": "`method: orpo`, which includes the SFT loss",
        "ld_alpha": "`method.length_normalised` or `method.loss`",
    },
)
CONVERTERS: dict[str, dict[str, Any]] = {
    "alpaca": {"name": "alpaca", "separator": "", "history": None, "tools": None},
    "sharegpt": {"name": "sharegpt", "system": None},
    "pair": {"name": "preference", "history": None},
}
"""A dataset's `converter` -> its mapping."""
_ENTRY_KEYS = {"path", "source", "split", "converter", "size", "weight", "streaming"}
_SWITCHES_THINKING = re.compile(r"(?i)qwen3(\.\d)?-[\d.]+b(-a\d+b)?")
"""Models whose own chat template has the variable `enable_thinking`."""


def translate(c: Conversion) -> None:
    for key in ("peft_config", "dist_config", "quant_config"):
        c.open(key)
    args.translate_model(c)
    c.put("model.split_special_tokens", True, comment="the v1 trainer escapes special tokens in the data")
    is_reward = c.choose("model_class", {"llm": False, "cls": True})
    has_pairs = _translate_data(c)
    if is_reward:
        c.defaults["stage"] = "rm"
    else:
        c.defaults["stage"] = "dpo" if has_pairs else "sft"
    method = llama_factory.translate_method(c)
    c.put("method.name", c.fields["method.name"], comment="by `model_class` and the datasets' `converter`")
    _translate_batches(c, method)
    _translate_template(c)
    llama_factory.translate_adapter(c)
    _translate_precision(c)
    args.translate_training(c)
    c.note("weight decay applies to matrices; the v1 trainer also decays the norms and biases that it trains")
    if c.choose("fsdp", {"fsdp2": False, "fsdpturbo": False, "deepspeed": True}):
        c.require("deepspeed")


def translate_global_batch(c: Conversion) -> None:
    """The accumulation steps, once the number of workers is known."""
    if c.has("global_batch_size"):
        size = c.get_number("per_device_train_batch_size") * c.fields["resources.workers"]
        steps, rest = divmod(c.get_number("global_batch_size"), size or 1)
        c.put("train.gradient_accumulation_steps", max(1, steps), "global_batch_size")
        if rest:
            c.refuse("global_batch_size", f"a multiple of {size}, which is `micro_batch_size` x workers")


def _translate_data(c: Conversion) -> bool:
    """Returns whether the data has preference pairs."""
    named = str(c.require("train_dataset"))
    path = c.config.find_path(named) if named.endswith(".yaml") else None
    entries = parse_document(read_config_text(Path(path)), path, allow_duplicates=True).tree if path else {}
    if not entries:
        c.refuse("train_dataset", "a local `.yaml` file of datasets that have a `converter`, or `lmray new train DATA`")
    sources = list[dict[str, Any]]()
    for name, entry in entries.items():
        if not isinstance(entry, dict) or "path" not in entry:
            raise ConfigError(f"{path}: {name}", "has no `path`", allowed="a dataset with `path` and `converter`")
        sources.append(_translate_entry(c, name, entry))
    c.put("data.train", sources, "train_dataset")
    return any(entry.get("converter") == "pair" for entry in entries.values())


def _translate_entry(c: Conversion, name: str, entry: dict[str, Any]) -> dict[str, Any]:
    def refuse(found: str, instead: str) -> None:
        c.refuse("train_dataset", f"{instead}, as the dataset `{name}` {found}")

    location = str(entry["path"])
    split = entry.get("split", "train")
    converter = str(entry.get("converter"))
    is_local = entry.get("source", "hf_hub") != "hf_hub"
    source = (c.config.find_path(location) or location) if is_local else f"hf:{location}:{split}"
    if converter not in CONVERTERS:
        refuse(f"has none of the converters {', '.join(CONVERTERS)}", "rows of `messages` in OpenAI's format")
        return {"source": source}
    if unknown := entry.keys() - _ENTRY_KEYS:
        refuse(f"has the unknown key `{min(unknown)}`", "none")
    if is_local and (entry["source"], split) != ("local", "train"):
        refuse("has another `source` or `split`", "its files as the `source`")
    if (read_first_row(c, source) or {}).keys() & {"images", "videos", "audios"}:
        refuse("has media", "`image_folder` beside the source, and `model.vision`")
    if converter == "sharegpt":
        c.note("a conversation is one example; the v1 trainer makes one of each response, and so takes more steps")
    size = entry.get("size") or 0
    weight = entry.get("weight") or 1
    if not all(isinstance(number, int | float) for number in (size, weight)):
        refuse("has a `size` or `weight` that is no number", "a `weight` beside the source")
        size = 0
        weight = 1
    if size and converter != "sharegpt" and (num_rows := count_rows(source)):
        weight *= size / num_rows
    elif size:
        refuse("has a `size`, and its examples could not be counted", "a `weight` beside the source")
    if size or entry.get("weight"):
        c.note("`size` and `weight` of a dataset take evenly spaced rows, not a random sample with replacement")
    return {"source": source, "mapping": CONVERTERS[converter], **({"weight": weight} if weight != 1 else {})}


def _translate_batches(c: Conversion, method: str) -> None:
    c.copy({"cutoff_len": "data.max_length"})
    c.put("data.over_long", "truncate")
    if method != "reward":
        c.put("data.mask_after_eos", False)
    if method != "sft":
        c.note("`cutoff_len` limits each side of a pair; the v1 trainer limits both together")
        c.note("all pairs of a step count the same; the v1 trainer weights micro-batches by their tokens")
    if method == "dpo":
        c.put("data.mask_history", True)
    strategies = {"normal": False, "padding_free": False} | ({"dynamic_padding_free": True} if method == "sft" else {})
    instead = "`data.packing`, whose batches have no padding, and so more examples"
    is_packed = c.choose("batching_strategy", strategies, instead)
    c.put("data.packing", bool(is_packed), "batching_strategy")
    if is_packed:
        c.note("a micro-batch is `micro_batch_size` packed rows of `cutoff_len` tokens, instead of one long row")


def _translate_template(c: Conversion) -> None:
    """The converters make no reasoning, without which the v1 trainer renders with `enable_thinking=False`."""
    c.copy({"custom_chat_template": "model.chat_template"})
    model = str(c.get("model_name_or_path")).rstrip("/").rpartition("/")[2]
    template = c.get("custom_chat_template")
    if "enable_thinking" in str(template) or (template is None and _SWITCHES_THINKING.fullmatch(model)):
        c.put("model.chat_template_kwargs", {"enable_thinking": False})
    elif template is None:
        c.note("if the model's chat template has `enable_thinking`, set it to false in `model.chat_template_kwargs`")


def _translate_precision(c: Conversion) -> None:
    if c.has("fsdp"):
        args.translate_precision(c, "float32")
    else:
        c.put("model.dtype", "float32" if c.fields["adapter.name"] == "full" else "auto")
        c.ignore("bf16", "the v1 trainer reads it with a `dist_config` only")
    default_bits = c.choose("quant_config.name", {"bnb": 4, "auto": 0}) or 0
    keys = ("quantization_bit", "quant_config.name", "double_quantization")
    bits = c.get_number("quantization_bit", default_bits)
    is_double = c.is_on("double_quantization")
    args.translate_quantization(c, bits, *keys, kind="quantization_type", is_double=is_double)
