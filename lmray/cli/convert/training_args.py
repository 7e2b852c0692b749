"""What the four tools share: Hugging Face's `TrainingArguments`, PEFT's LoRA and bitsandbytes' quantization."""

from __future__ import annotations

import math
import re

from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.sources import count_rows
from lmray.config.other_tools import TRL

TABLES = Tables(
    defaults={
        "learning_rate": 5e-5,
        "lr_scheduler_type": "linear",
        "num_train_epochs": 3,
        "per_device_train_batch_size": 8,
        "gradient_accumulation_steps": 1,
        "seed": 42,
    },
    no_effect={
        "output_dir overwrite_output_dir save_strategy save_total_limit save_only_model save_safetensors "
        "save_on_each_node save_steps": "checkpoints and results go to lmray's store",
        "logging_* log_level* log_on_each_node disable_tqdm run_name project report_to trackio_* debug "
        "skip_memory_metrics include_tokens_per_second include_num_input_tokens_seen": "logging",
        "push_to_hub* hub_*": "`lmray artifacts export` writes the result",
        "do_eval eval_strategy evaluation_strategy eval_steps eval_delay eval_on_start eval_accumulation_steps "
        "per_device_eval_batch_size prediction_loss_only *_full_eval metric_for_best_model "
        "greater_is_better": "a validation set is evaluated at the end, and every `train.eval_steps`",
        "dataloader_* remove_unused_columns ddp_* local_rank torch_empty_cache_steps use_cache cache_dir "
        "overwrite_cache preprocessing_num_workers dataset_num_proc low_cpu_mem_usage use_fast_tokenizer data_seed "
        "full_determinism do_train ignore_bias_buffers": "lmray loads, caches and distributes in its own way",
        "use_liger_kernel liger_kernel_config attn_implementation gradient_checkpointing_kwargs torch_compile_* "
        "activation_offloading pad_to_multiple_of": "speed and memory only; lmray chooses its kernels",
        "fp8 fp8_*": "off, or a setting of FP8 matmuls, which lmray does not have",
        "warmup_ratio warmup_steps num_train_epochs max_steps bf16 fp16": "off, or overridden by another key",
    },
    unsupported={
        "resume_from_checkpoint": "export that checkpoint's model, and name it as `model.source`",
        "label_smoothing_factor": "`train.neftune_noise_alpha` or `method.kl_to_base`, which regularize too",
        "optim_args optim_target_modules adafactor adam_beta? adam_epsilon": "the settings in `lmray show optim`",
        "lr_scheduler_kwargs*": "the settings that `lmray show schedules` lists",
        "dataloader_drop_last group_by_length train_sampling_strategy=random": "lmray's shuffled batches of all rows",
        "average_tokens_across_devices=true": "lmray's mean over the tokens of all workers",
        "auto_find_batch_size": "`resources.on_oom: halve`, which keeps the effective batch size",
        "do_predict predict_with_generate": "a job of `kind: generate` or `kind: evaluate`",
    },
)
OPTIMIZERS = {
    **dict.fromkeys(("adamw_torch", "adamw_torch_fused", "adamw_apex_fused", "adamw_hf"), "adamw_torch"),
    **dict.fromkeys(("adamw_8bit", "adamw_bnb_8bit", "adamw_torch_8bit", "adamw_torch_4bit"), "adamw_8bit"),
    **dict.fromkeys(("lion_32bit", "paged_lion_32bit"), "lion"),
    **{name: name for name in ("paged_adamw_8bit", "paged_adamw_32bit", "adafactor", "sgd", "schedule_free_adamw")},
}
ADAMW_SETTINGS = {"adam_beta1": "beta1", "adam_beta2": "beta2", "adam_epsilon": "eps"}
SCHEDULES = {
    "constant_with_warmup": "constant",
    **{name: name for name in ("linear", "cosine", "constant", "cosine_with_min_lr", "inverse_sqrt", "polynomial")},
}
SCHEDULE_SETTINGS = {"cosine_with_min_lr": "min_lr_rate", "inverse_sqrt": "timescale", "polynomial": "power lr_end"}
TRACKERS = ("tensorboard", "mlflow", "wandb")
NO_CLIPPING = 1e9
FALLBACK_SPLIT = 0.05
_BNB_4BIT = re.compile(r"(?i)(?<![a-z\d])(bnb[-_]?4bit|nf4)(?![a-z\d])")
CONTINUE_ADAPTER = "`lmray artifacts add` for that adapter, then `model.source: artifact:NAME`"
KTO_DIFFERENCE = "KTO's KL estimate is taken over the whole step, not over each micro-batch"
LISA_DIFFERENCE = "LISA resets a layer's optimizer state each time that the layer is sampled"
TEXT_DIFFERENCE = "a text over `data.max_length` is split into several examples instead of being truncated"
_PREQUANTIZED = re.compile(r"(?i)(?<![a-z\d])(gptq|awq|aqlm|bnb|nf4|nvfp4|int[48]|[48]bit|w[48]a\d+)(?![a-z\d])")
PEFT_TARGETS = {
    "gpt-?2": ["c_attn"],
    "pythia|neox|bloom|falcon-(7|40|180)b": ["query_key_value"],
    r"llama|mistral|mixtral|qwen[23]|qwen1\.5|gemma|smollm|opt-|gpt-j|gpt-neo-": ["q_proj", "v_proj"],
}
"""Model name -> the layers that PEFT adapts by default."""
_PAIR_METRICS = {"rewards/accuracies": "preference_accuracy", "rewards/margins": "preference_margin"}
BEST_METRICS = {
    "dpo": _PAIR_METRICS,
    "simpo": _PAIR_METRICS,
    "orpo": _PAIR_METRICS,
    "reward": {"accuracy": "preference_accuracy", "margin": "preference_margin"},
    "grpo": {"reward": "reward"},
}
"""By method, lmray's name for each value of `metric_for_best_model` that it measures too. The `accuracy` of supervised
fine-tuning in LLaMA-Factory is not among them: it counts tokens, and lmray's counts labels."""


def translate_training(c: Conversion) -> None:
    """Translates the `train` section and the trackers. The data must be translated first."""
    same = ("per_device_train_batch_size", "gradient_accumulation_steps", "learning_rate", "weight_decay", "seed")
    c.copy({key: f"train.{key}" for key in same})
    for key in same[:2]:  # numbers, as they are computed with
        c.fields[f"train.{key}"] = c.get_number(key)
    length = "max_steps" if c.get_number("max_steps") > 0 else "num_train_epochs"
    c.put(f"train.{length}", c.get_number(length), length)
    _translate_schedule(c)
    _translate_optimizer(c)
    if c.has("max_grad_norm"):
        norm = c.get_number("max_grad_norm")
        c.put("train.max_grad_norm", norm if norm > 0 else NO_CLIPPING, "max_grad_norm")
    if c.is_on("fp8"):
        c.put("model.dtype", c.fields["model.dtype"], "fp8")
        c.note("matmuls are computed in `model.dtype`, which is more exact and slower than FP8")
    c.copy({"neftune_noise_alpha": "train.neftune_noise_alpha"})
    c.copy_flags({key: f"train.{key}" for key in ("gradient_checkpointing", "torch_compile", "tf32")})
    if c.get_number("save_steps") >= 1:
        c.put("train.save_steps", int(c.get_number("save_steps")), "save_steps")
    _translate_evaluation(c)
    if trackers := [name for name in c.get_names("report_to") if name in TRACKERS]:
        c.put("report_to", trackers, "report_to")


def _translate_schedule(c: Conversion) -> None:
    name = c.choose("lr_scheduler_type", SCHEDULES) or "cosine"
    c.put("train.lr_scheduler_type.name", name, "lr_scheduler_type")
    c.open("lr_scheduler_kwargs")
    c.copy(
        {
            f"lr_scheduler_kwargs.{key}": f"train.lr_scheduler_type.{key}"
            for key in SCHEDULE_SETTINGS.get(name, "").split()
        }
    )
    if name == "cosine_with_min_lr" and c.has("lr_scheduler_kwargs.min_lr") and c.get_number("learning_rate"):
        rate = c.get_number("lr_scheduler_kwargs.min_lr") / c.get_number("learning_rate")
        c.put("train.lr_scheduler_type.min_lr_rate", rate, "lr_scheduler_kwargs.min_lr")
    steps = c.get_number("warmup_steps")
    if c.get("lr_scheduler_type") == "constant":
        c.put("train.warmup_ratio", 0.0, "lr_scheduler_type", comment="`constant` has no warmup there")
    elif steps:
        field, value = ("warmup_steps", int(steps)) if steps >= 1 else ("warmup_ratio", steps)
        c.put(f"train.{field}", value, "warmup_steps")
    else:
        c.put("train.warmup_ratio", c.get_number("warmup_ratio"), "warmup_ratio")


def _translate_optimizer(c: Conversion) -> None:
    name = c.choose("optim", OPTIMIZERS, "one of those that `lmray show optim` lists") or "adamw_torch"
    c.put("train.optim.name", name, "optim")
    if c.get("optim") == "adamw_torch_4bit":
        c.note("AdamW's state has more than 4 bits, and takes at least twice the memory")
    if "adamw" in name and name != "schedule_free_adamw":
        c.copy({key: f"train.optim.{field}" for key, field in ADAMW_SETTINGS.items()})
    elif name == "lion":
        c.note("Lion's betas are 0.9 and 0.99; `transformers` passes it `adam_beta1` and `adam_beta2`")


def _translate_evaluation(c: Conversion) -> None:
    has_validation = any(field.startswith("data.eval.") for field in c.fields)
    strategy = c.get("eval_strategy") or c.get("evaluation_strategy")
    steps = c.get_number("eval_steps") or c.get_number("logging_steps", 500)
    if has_validation and strategy == "steps" and steps >= 1:
        c.put("train.eval_steps", int(steps), "eval_steps", "eval_strategy", "evaluation_strategy")
    for key in ("load_best_model_at_end", "early_stopping_patience"):
        if not c.is_on(key):
            c.ignore(key, "off, or at its default")
        elif "train.eval_steps" not in c.fields:
            c.refuse(key, f"`train.{key}` with `train.eval_steps`, a number of steps, and a validation set")
        else:
            c.put(f"train.{key}", key == "load_best_model_at_end" or c.get(key), key)
    if "train.load_best_model_at_end" in c.fields or "train.early_stopping_patience" in c.fields:
        _translate_best_metric(c)


def _translate_best_metric(c: Conversion) -> None:
    key = "metric_for_best_model"
    theirs = str(c.get(key, "loss")).removeprefix("eval_")
    ours = BEST_METRICS.get(c.fields["method.name"], {}).get(theirs)
    if ours is None and theirs != "loss":
        c.refuse(key, f"`train.{key}` with a metric of the method, or of a task in `evaluate.tasks`")
    elif c.has("greater_is_better") and c.is_on("greater_is_better") != (theirs != "loss"):
        c.refuse("greater_is_better", f"`train.{key}`, which minimizes a loss and maximizes a score")
    elif ours is not None:
        c.put(f"train.{key}", ours, key, "greater_is_better")


def _get_model_name(c: Conversion) -> str:
    return str(c.get("model_name_or_path")).rstrip("/").rpartition("/")[2]


def translate_model(c: Conversion) -> None:
    c.put("model.source", c.require("model_name_or_path"), "model_name_or_path")
    if _PREQUANTIZED.search(_get_model_name(c)) and not _BNB_4BIT.search(_get_model_name(c)):
        instead = "the original model with `model.quantization: nf4`; by its name, this one is stored quantized"
        c.refuse("model_name_or_path", instead)
    if c.get("model_revision", "main") != "main":
        c.put("model.revision", str(c.get("model_revision")), "model_revision")
    c.ignore("model_revision", "off, or at its default")
    if c.has("trust_remote_code"):
        c.put("model.trust_remote_code", c.is_on("trust_remote_code"), "trust_remote_code")
    if c.get("attn_implementation") in ("eager", "disabled"):
        c.put("model.attn_implementation", "eager", "attn_implementation")
    c.put("model.split_special_tokens", False, comment="special tokens in the data stay special")


def translate_precision(c: Conversion, weights: object, *keys: str) -> None:
    """`weights`: the dtype in which the tool holds trained weights, by `keys`. The adapter must be translated first."""
    if c.is_on("bf16"):
        mixed = "bfloat16"
    elif c.is_on("fp16"):
        mixed = "float16"
    else:
        mixed = {"bf16": "bfloat16", "fp16": "float16"}.get(str(c.get("launcher.mixed_precision")))
    dtype = mixed or (weights if weights in ("bfloat16", "float16", "float32") else "auto")
    c.put("model.dtype", dtype, "bf16", "fp16", "launcher.mixed_precision", *keys)
    if weights == dtype == "bfloat16":
        translate_pure_bfloat16(c, *keys)


def translate_pure_bfloat16(c: Conversion, *keys: str) -> None:
    """Trained weights without a float32 copy; DeepSpeed and FSDP make one."""
    sharding = ("deepspeed", "fsdp", "fsdp_config", "launcher.deepspeed_config", "launcher.fsdp_config")
    if c.fields["adapter.name"] != "lora" and not any(map(c.is_on, sharding)):
        c.put("adapter.master_weights", "never", *keys, comment="pure bfloat16; `auto` is more exact")


def read_quantization_bits(c: Conversion) -> int:
    """The bits that `load_in_4bit` or `load_in_8bit` asks for; 0 if neither is on."""
    if c.is_on("load_in_4bit"):
        return 4
    return 8 if c.is_on("load_in_8bit") else 0


def translate_quantization(c: Conversion, bits: int, *keys: str, kind: str = "", is_double: bool = True) -> None:
    """bitsandbytes with `bits`, if not 0. `kind`: the key that holds `nf4` or `fp4`."""
    if not bits and c.fields.get("adapter.name") == "lora" and _BNB_4BIT.search(_get_model_name(c)):
        c.put("model.quantization", "nf4", *keys, kind, comment="by its name, the model is stored in 4 bits")
        return
    if not bits:
        c.ignore(" ".join((*keys, kind)), "the model is not quantized")
        return
    c.put("model.quantization", "nf4" if bits == 4 else "int8", *keys, kind)
    if bits not in (4, 8) or (bits == 4 and c.get(kind, "nf4") != "nf4"):
        c.refuse(kind if bits == 4 else keys[0], "`model.quantization: nf4` or `int8`")
    if bits == 4 and not is_double:
        c.note("the scales of the 4-bit weights are quantized too (double quantization)")


def translate_lora(c: Conversion, *keys: str) -> None:
    """LoRA, switched on by `keys`, under TRL's names. The method must be translated first."""
    c.put("adapter.name", "lora", *keys)
    for key, field in {"lora_r": "r", "lora_alpha": "lora_alpha", "lora_dropout": "lora_dropout"}.items():
        if c.get(key) is not None:
            c.put(f"adapter.{field}", c.get_number(key), key)
    if c.is_on("lora_dropout") and c.is_on("disable_dropout"):
        c.put("adapter.lora_dropout", 0.0, "disable_dropout", comment="its trainer disables dropout")
    c.copy_flags({"use_rslora": "adapter.use_rslora", "use_dora": "adapter.use_dora"})
    c.copy({"loraplus_lr_ratio": "adapter.lora_plus_ratio"})
    for key in ("modules_to_save", "target_parameters"):
        if c.is_on(f"lora_{key}"):
            c.put(f"adapter.{key}", c.get_names(f"lora_{key}"), f"lora_{key}")


def translate_targets(c: Conversion, targets: str | list[str], *keys: str) -> None:
    """`targets` as PEFT takes them: names, a regular expression, or nothing for its default."""
    comment = ""
    if not targets and "adapter.target_parameters" not in c.fields:
        model = str(c.get("model_name_or_path")).lower()
        known = next((names for pattern, names in PEFT_TARGETS.items() if re.search(pattern, model)), None)
        targets = known or ["q_proj", "v_proj"]
        comment = "PEFT's default"
        if known is None:
            c.note("LoRA is on `q_proj` and `v_proj`, PEFT's default for Llama; this architecture's may be another")
    c.put("adapter.target_modules", targets, *keys, comment=comment)


def translate_all_linear(c: Conversion, *keys: str) -> None:
    """LoRA on every `nn.Linear`, which routed experts are not."""
    c.put("adapter.target_modules", "all-linear", *keys)
    if "adapter.target_parameters" not in c.fields:
        c.put("adapter.target_parameters", [], *keys, comment="not the routed experts of a mixture of experts")


def translate_full(c: Conversion, *keys: str) -> None:
    c.put("adapter.name", "full", *keys)
    c.ignore("lora_* use_rslora use_dora loraplus_*", "LoRA is off")
    if c.config.tool != TRL:
        c.put("train.router_aux_loss_coef", 0.0, comment="no load-balancing loss for a mixture of experts")


def translate_unfrozen_tower(c: Conversion, is_trained: bool, *keys: str) -> None:
    """For a tool that freezes no part of a vision-language model. `is_trained`: its adapter reaches all of them."""
    if is_trained:
        c.put("model.vision.freeze_tower", False, *keys)
        c.put("model.vision.freeze_projector", False, *keys)
    else:
        c.note(f"the vision tower stays frozen; {c.config.tool} also adapts those of its layers that the targets match")


def translate_split(c: Conversion, key: str) -> None:
    """A validation set that is split off: a fraction, or a number of rows. The sources must be translated first."""
    if (size := c.get_number(key)) >= 1:
        counts = [(count_rows(item["source"]), item.get("max_rows")) for item in c.fields.get("data.train", ())]
        total = sum(min(count or 0, limit or math.inf) for count, limit in counts)
        if all(count for count, _ in counts) and total > size:  # a split is rounded up to whole rows
            c.put("data.eval.split", float(f"{(size - 0.5) / total:.6g}"), key, comment=f"about {size} of {total} rows")
        else:
            c.put("data.eval.split", FALLBACK_SPLIT, key)
            c.note(f"{FALLBACK_SPLIT:.0%} of the rows are held out instead of {size}, since no more were found here")
    elif size > 0:
        c.put("data.eval.split", size, key)
    c.ignore(key, "off, or at its default")
