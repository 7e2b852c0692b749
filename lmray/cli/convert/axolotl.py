"""axolotl's configs, with the defaults of its version 0.18."""

from __future__ import annotations

import re
from typing import Any

from lmray.cli.convert import training_args as args
from lmray.cli.convert.axolotl_data import translate_data
from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.trl import translate_dpo_loss

TABLES = Tables(
    defaults={
        "per_device_train_batch_size": 1,
        "num_train_epochs": 1,
        "lr_scheduler_type": "cosine",
        "warmup_ratio": 0.03,
        "sequence_len": 512,
        "excess_length_strategy": "drop",
        "bf16": "auto",
    },
    aliases={
        "model_name_or_path": "base_model",
        "model_revision": "revision_of_model",
        "per_device_train_batch_size": "micro_batch_size",
        "num_train_epochs": "num_epochs",
        "lr_scheduler_type": "lr_scheduler",
        "optim": "optimizer",
        "use_rslora": "peft_use_rslora",
        "use_dora": "peft_use_dora",
    },
    no_effect={
        "wandb_* *swanlab* comet_* use_comet mlflow_* use_wandb use_mlflow use_tensorboard *otel_metrics* include_tkps "
        "profiler_steps* loss_watchdog_* eval_table_* generate_samples generation_*": "logging",
        "saves_per_epoch save_first_step auto_resume_from_checkpoints dynamic_checkpoint": "lmray saves and resumes",
        "evals_per_epoch eval_batch_size eval_sample_packing eval_sequence_len eval_max_new_tokens *causal_lm_eval "
        "eval_causal_lm_metrics": "a validation set is evaluated at the end, and every `train.eval_steps`",
        "strict dataset_prepared_path skip_prepare_dataset dataset_processes push_dataset_to_hub hf_use_auth_token "
        "shuffle_before_merging_datasets streaming* *.ds_type *.trust_remote_code model_type tokenizer_type "
        "processor_type tokenizer_use_fast is_*_derived_model device_map ddp use_ray gc_steps torchdistx_path "
        "experimental_skip_move_to_device qlora_sharded_model_loading base_model_ignore_patterns lora_fan_in_fan_out "
        "special_tokens.pad_token special_tokens.unk_token accelerator_config.gradient_accumulation_kwargs "
        "sample_packing_*_size": "lmray loads, caches and distributes in its own way",
        "*_attention flash_attn_* flex_attn_* flash_optimum fused_attn_kernel gemma4_hybrid_attn_impl liger_* "
        "lora_*_kernel cut_cross_entropy chunked_cross_entropy* tiled_mlp* use_kernels use_scattermoe use_sonicmoe "
        "use_*_kernels experts_implementation pad_to_sequence_len batch_flattening layer_offloading "
        "precompute_ref_log_probs": "speed and memory only; lmray chooses its kernels",
        "expert_parallel_size expert_parallel_num_*": "lmray shards experts like all other weights",
        "eot_tokens": "lmray finds the template's end-of-turn token, and supervises it",
        "eta_min adam_eps full_finetune torch_dtype": "axolotl does not read it",
        "eaft_* relora_* jagged_* lisa_* ebft diffusion llmcompressor vllm model_quantization_config_kwargs "
        "loraplus_lr_embedding chat_template sample_packing freeze_mm_modules load_in_?bit "
        "cosine_min_lr_ratio": "a setting of something that is off or unsupported",
    },
    unsupported={
        "lora_model_dir": args.CONTINUE_ADAPTER,
        "qat quantization use_onebitllms gptq* dsv4_fp4* nvfp4_* "
        "bnb_config_kwargs.*": "`model.quantization: nf4` on the unquantized model",
        "model_quantization_config": "a copy of the model that is stored dequantized",
        "peft": "`adapter.init_lora_weights: loftq` with `model.quantization: nf4`",
        "unfrozen_parameters": "`adapter: partial` instead of LoRA, or `adapter.modules_to_save`",
        "relora": "`adapter: lisa`, or LoRA of a higher rank",
        "use_eaft process_reward_model trainer_cls": "`method: sft`, or a method of your own as a plug-in",
        "trl": "`method: grpo` with a `python` reward, whose settings have TRL's names",
        "model_config overrides_of_model_config": "`model.rope_scaling`, or, for `output_router_logits`, "
        "`train.router_aux_loss_coef` with the value in the model's `config.json`",
        "reinit_weights s2_attention llama4_linearized_experts cls_model_config "
        "base_model_config": "the model as it is published",
        "tokenizer_config tokenizer_legacy tokenizer_use_mistral_common": "the `transformers` tokenizer of the model",
        "*.field_thinking *.template_thinking_key *.split_thinking": "reasoning in `reasoning_content` of each turn",
        "*.drop_system_message default_system_message": "a `.jinja` file as `model.chat_template`",
        "*.train_on_eos=turn *.train_on_eot=turn "
        "*.message_field_training*": "`weight: 0` on turns, or `data.mask_history`",
        "dataset_exact_deduplication min_sample_len *.shards* *.skip": "data that is filtered beforehand",
        "curriculum_sampling sample_packing_sequentially shuffle_merged_datasets=true": "lmray's shuffled batches",
        "batch_size": "`gradient_accumulation_steps` alone",
        "cosine_constant_lr_ratio lr_quadratic_warmup": "`train.lr_scheduler_type: warmup_stable_decay`",
        "embedding_lr* lr_groups": "one `train.learning_rate`",
        "expert_parallel_token_capacity": "`sharding: fsdp2`, which routes all tokens",
        "image_size image_resize_algorithm": "`model.vision.processor_kwargs`",
        "dpo_use_weighting dpo_loss_weights": "`method.loss`",
    },
)
METHODS = {"dpo": "dpo", "ipo": "dpo", "kto": "kto", "simpo": "simpo", "orpo": "orpo"}
PLUGINS = ("cut_cross_entropy", "liger", "kernels", "swanlab", "lm_eval", "expert_parallel")
"""Integrations that do not change what is learned."""


def translate(c: Conversion) -> None:
    args.translate_model(c)
    if c.get("model_quantization_config") == "Mxfp4Config" and c.get("model_quantization_config_kwargs") == {
        "dequantize": True
    }:
        c.ignore("model_quantization_config", "lmray dequantizes MXFP4 weights too")
    _translate_method(c)
    translate_data(c)
    _translate_tokens(c)
    _translate_adapter(c)
    is_half = c.is_on("fp16") or c.is_on("float16")
    if c.get("bf16") == "auto" and is_half:
        c.put("model.dtype", "float16", "bf16", "fp16", "float16")
    elif c.get("bf16") == "auto" and not c.is_on("float32"):
        c.put("model.dtype", "auto", "bf16", "fp16", "float16")
        args.translate_pure_bfloat16(c, "bf16")
    else:
        if c.is_on("bf16") or c.is_on("bfloat16"):
            weights = "bfloat16"
        else:
            weights = "float16" if is_half else "float32"
        args.translate_precision(c, weights, "bfloat16", "float16", "float32")
    _translate_training(c)
    if any(
        name.split(".")[:3] not in [["axolotl", "integrations", known] for known in PLUGINS]
        for name in c.get_names("plugins")
    ):
        c.refuse("plugins", "a method or a callback of your own, as a plug-in")
    c.ignore("plugins", "kernels, placement and logging")


def _translate_method(c: Conversion) -> None:
    instead = "`method: grpo` with a `python` reward and a `mapping` of the columns"
    method = "reward" if c.is_on("reward_model") else c.choose("rl", METHODS, instead) or "sft"
    c.put("method.name", "pretrain" if c.is_on("pretraining_dataset") else method, "rl", "reward_model")
    if method != "sft":
        c.defaults["disable_dropout"] = True
    if method == "reward":
        c.copy({"center_rewards_coefficient": "method.center_rewards_coefficient"})
        c.choose("num_labels", {"1": None}, "one score")
        c.ignore("num_labels", "a reward model has one score")
    elif method != "sft":
        c.copy({"rl_beta": "method.beta"})
    if method == "dpo":
        c.defaults["dpo_loss_type"] = "ipo" if c.get("rl") == "ipo" else "sigmoid"
        translate_dpo_loss(c, "dpo_loss_type", "dpo_label_smoothing")
    elif method == "kto":
        c.copy({f"kto_{name}": f"method.{name}" for name in ("desirable_weight", "undesirable_weight")})
        c.note(args.KTO_DIFFERENCE)
    elif method == "simpo":
        c.put("method.beta", c.get_number("rl_beta", 0.1), "rl_beta")
        c.put("method.gamma", c.get_number("simpo_gamma", 0.5), "simpo_gamma")
        if c.get_number("cpo_alpha", 1):
            c.refuse("cpo_alpha", "`cpo_alpha: 0`, which is SimPO as published; its default of 1 adds an SFT loss")
        c.ignore("cpo_alpha", "off")
    elif method == "orpo":
        c.copy({"rl_beta" if c.has("rl_beta") else "orpo_alpha": "method.beta"})
        c.refuse("rl", "`method: orpo`, whose SFT loss covers the completion only; axolotl's covers the prompt too")


def _translate_training(c: Conversion) -> None:
    c.defaults["eval_strategy"] = "steps" if c.has("eval_steps") else None
    c.defaults["load_best_model_at_end"] = c.is_on("early_stopping_patience")
    if c.has("warmup_steps") and not c.is_on("warmup_steps"):
        c.defaults["warmup_ratio"] = 0.0
    elif not (c.has("warmup_steps") or c.has("warmup_ratio")):
        c.note("the warmup is 3% of the steps; axolotl limits its default to 100 steps")
    c.require("learning_rate")
    c.open("accelerator_config")
    args.translate_training(c)
    if c.is_on("batch_size") and not c.has("gradient_accumulation_steps"):
        steps = c.get_number("batch_size") // (c.get_number("per_device_train_batch_size") or 1)
        c.put("train.gradient_accumulation_steps", steps, "batch_size")
    if c.get("lr_scheduler_type") == "cosine" and c.is_on("cosine_min_lr_ratio"):
        c.put("train.lr_scheduler_type.name", "cosine_with_min_lr", "cosine_min_lr_ratio")
        c.copy({"cosine_min_lr_ratio": "train.lr_scheduler_type.min_lr_rate"})
    trackers: dict[str, dict[str, Any]] = {"tensorboard": {}} if c.is_on("use_tensorboard") else {}
    if c.is_on("wandb_project"):
        trackers["wandb"] = {name: c.get(f"wandb_{name}") for name in ("project", "entity") if c.has(f"wandb_{name}")}
    if trackers:
        keys = ("use_tensorboard", "wandb_project", "wandb_entity")
        c.put("report_to", [{"name": name, **settings} for name, settings in trackers.items()], *keys)


def _translate_tokens(c: Conversion) -> None:
    c.open("special_tokens")
    if isinstance(c.get("tokens"), dict):
        c.refuse("tokens", "a list as `model.add_tokens`")
    elif tokens := c.get_names("tokens") + c.get_names("special_tokens.additional_special_tokens"):
        c.put("model.add_tokens", tokens, "tokens", "special_tokens.additional_special_tokens")
    if (c.fields.get("model.chat_template"), c.get("special_tokens.eos_token")) == ("chatml", "<|im_end|>"):
        c.put("model.chat_template", "chatml", "special_tokens.eos_token")  # which adds the token if it is missing
    else:
        c.copy({"special_tokens.eos_token": "model.vocabulary.eos_token"})
    if c.has("special_tokens.bos_token"):
        c.note(f"BOS is the tokenizer's own, which must be {c.get('special_tokens.bos_token')!r} for the same tokens")
    if c.is_on("resize_token_embeddings_to_32x"):
        c.note("the embeddings are not padded to a multiple of 32 rows")
    c.ignore("special_tokens.bos_token resize_token_embeddings_to_32x", "the tokenizer and its embeddings stay")


def _translate_adapter(c: Conversion) -> None:
    targets = c.get("lora_target_modules", [])
    is_lora = c.choose("adapter", {"lora": True, "qlora": True}, "`adapter: lora`")
    if is_lora:
        args.translate_lora(c, "adapter")
        c.copy({f"peft_{name}": f"adapter.{name}" for name in ("layers_to_transform", "init_lora_weights")})
        c.copy({f"lora_{name}": f"adapter.{name}" for name in ("rank_pattern", "alpha_pattern")})
        if not c.is_on("lora_target_linear"):
            args.translate_targets(c, targets, "lora_target_modules", "lora_target_linear")
        elif all(re.fullmatch(r"[\w.]*(proj|dense|fc)\w*", name) for name in c.get_names("lora_target_modules")):
            args.translate_all_linear(c, "lora_target_linear", "lora_target_modules")
        else:
            args.translate_all_linear(c, "lora_target_linear")
            c.refuse("lora_target_modules", "`adapter.target_modules` with all names, or `adapter.modules_to_save`")
    else:
        args.translate_full(c, "adapter")
        c.ignore("peft_*", "LoRA is off")
    if c.is_on("lisa_n_layers") and not is_lora:
        c.put("adapter.name", "lisa", "lisa_n_layers")
        c.copy({"lisa_n_layers": "adapter.lisa_activated_layers", "lisa_step_interval": "adapter.lisa_interval_steps"})
        c.note(args.LISA_DIFFERENCE)
    elif c.is_on("unfrozen_parameters") and not is_lora:
        _translate_unfrozen(c)
    elif c.has("processor_type") and not (c.is_on("freeze_mm_modules") or "language_model" in str(targets)):
        args.translate_unfrozen_tower(c, not is_lora or c.is_on("lora_target_linear"), "processor_type")
    bits = args.read_quantization_bits(c)
    c.open("bnb_config_kwargs")
    double = "bnb_config_kwargs.bnb_4bit_use_double_quant"
    kind = "bnb_config_kwargs.bnb_4bit_quant_type"
    keys = ("load_in_4bit", "load_in_8bit", double)
    args.translate_quantization(c, bits if is_lora else 0, *keys, kind=kind, is_double=c.get(double) is not False)
    if is_lora and not bits:
        _translate_loftq(c)
    if c.is_on("quantize_moe_experts"):
        c.note("routed experts are not quantized, so the model takes far more memory")
    c.ignore("quantize_moe_experts", "`model.quantization` leaves routed experts as they are")


def _translate_loftq(c: Conversion) -> None:
    if c.get("peft") == {"loftq_config": {"loftq_bits": 4}} and not c.has("peft_init_lora_weights"):
        c.put("adapter.init_lora_weights", "loftq", "peft")
        c.put("model.quantization", "nf4", "peft")
        c.note("LoftQ's factors are divided by LoRA's scaling, so that they offset the error; `peft` does not do that")


def _translate_unfrozen(c: Conversion) -> None:
    """Patterns that are a name or its beginning, which may have ranges of digits."""
    name = r"\^?((?:[\w.]|\[\d-\d\])+?)(\.\*|\$)?"
    matches = [re.fullmatch(name, pattern) for pattern in c.get_names("unfrozen_parameters")]
    if not all(matches):
        c.refuse("unfrozen_parameters", "`adapter: {name: partial, train_layers: [...]}`, with wildcards")
        return
    c.put("adapter.name", "partial", "unfrozen_parameters")
    names = [match[1] + ("" if match[2] == "$" else "*") for match in matches if match]
    c.put("adapter.train_layers", names, "unfrozen_parameters")
