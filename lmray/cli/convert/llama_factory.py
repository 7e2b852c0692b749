"""LLaMA-Factory's configs, with the defaults of its version 0.9."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from lmray.cli.convert import training_args as args
from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.templates import CHATML, GEMMA, LLAMA2, LLAMA3, PHI3, ChatFormat
from lmray.data.readers.dataset_info import DatasetInfoEntry, read_entry
from lmray.errors import DataError

TABLES = Tables(
    defaults={
        "stage": "sft",
        "finetuning_type": "lora",
        "dataset_dir": "data",
        "cutoff_len": 2048,
        "lora_r": 8,
        "lora_target": "all",
        "freeze_trainable_layers": 2,
        "pissa_iter": 16,
        "pref_beta": 0.1,
        "pref_loss": "sigmoid",
        "simpo_gamma": 0.5,
        "enable_thinking": True,
        "double_quantization": True,
        "freeze_vision_tower": True,
        "freeze_multi_modal_projector": True,
        "image_max_pixels": 768 * 768,
        "galore_scale": 2.0,
        "apollo_scale": 32.0,
        **dict.fromkeys(("galore_rank", "apollo_rank"), 16),
    },
    aliases={
        "lora_r": "lora_rank",
        "lora_modules_to_save": "additional_target",
        "attn_implementation": "flash_attn",
        "early_stopping_patience": "early_stopping_steps",
    },
    no_effect={
        "plot_loss include_effective_tokens_per_second compute_accuracy print_param_status *swanlab* "
        "enable_torch_profiler profile*": "logging",
        "streaming buffer_size preprocessing_batch_size tokenized_path data_shared_file_system eval_on_each_dataset "
        "*_hub_token offload_folder ray_* resources_per_worker placement_strategy master_* quantization_device_map "
        "create_new_adapter resize_vocab": "lmray loads, caches and distributes in its own way",
        "flash_attn enable_liger_kernel use_unsloth* use_v1_kernels use_reentrant_gc upcast_* "
        "use_kv_cache": "speed and memory only; lmray chooses its kernels",
        "infer_* vllm_* sglang_* do_sample temperature top_? num_beams max_length max_new_tokens *_penalty "
        "skip_special_tokens eval_num_beams": "for generation only",
        "galore_* apollo_* badam_* oft_* module_dropout asft_alpha eaft_alpha kt_* ppo_* pissa_iter "
        "pissa_convert freeze_trainable_* freeze_extra_modules pref_beta pref_loss kto_* simpo_gamma "
        "dpo_label_smoothing interleave_probs loraplus_lr_embedding enable_thinking quantization_method "
        "double_quantization pure_bf16": "a setting of something that is off or unsupported",
        "image_m??_pixels media_dir freeze_vision_tower freeze_multi_modal_projector video_* audio_* "
        "use_audio_in_video": "the data has no such media, or the adapter does not reach that part",
    },
    unsupported={
        "adapter_name_or_path adapter_folder": args.CONTINUE_ADAPTER,
        "use_galore use_apollo": "one of the two, on the full model, with `optim: adamw_torch` and its default betas",
        "use_muon": "`train.optim: muon`, which also orthogonalizes the embeddings' updates",
        "use_adam_mini": "`train.optim: adamw_8bit`",
        "use_badam": "`adapter: lisa`",
        "use_llama_pro": "`adapter: {name: partial, train_layers: [...]}` with the added layers",
        "use_asft_loss": "`method.kl_to_base`",
        "use_dft_loss use_eaft_loss": "`method: sft`, or a method of your own as a plug-in",
        "pref_ftx": "`method: orpo`, which includes the SFT loss",
        "pref_bco_weight ld_alpha": "`method.length_normalised` or `method.loss`",
        "ref_model* reward_model*": "the job's own model as the reference model",
        "use_kt": "`lora_target: all` without dropout or DoRA, as `peft` adapts routed experts in no other way",
        "kt_*_path kt_config.kt_expert_weight_format=bf16": "the model's own bfloat16 weights",
        "kt_use_lora_experts": "LoRA on the model's own experts",
        "use_mca use_megatron_bridge *_parallel_size=1 sequence_parallel use_hyper_parallel use_distributed_optimizer "
        "overlap_* *_fusion moe_grouped_gemm moe_token_* recompute_*": "`sharding: fsdp2` instead of Megatron, whose "
        "LoRA and load-balancing loss are its own",
        "rope_scaling": "`model.rope_scaling`, with an explicit factor",
        "shift_attn mixture_of_depths train_from_scratch": "the model's own architecture and weights",
        "mix_strategy=concat": "a `weight` on each source of `data.train`",
        "disable_shuffling": "lmray's shuffled batches",
        "ignore_pad_token_for_loss=true": "lmray's loss, which leaves padding out",
        "freeze_language_model": "`adapter: {name: partial, train_layers: [...]}` with the vision tower",
        "image_do_pan_and_scan crop_to_patches": "`model.vision.processor_kwargs`",
        "tool_format preserve_thinking": "a `.jinja` file as `model.chat_template`",
        "new_special_tokens_config init_special_tokens=noise_init": "`model.add_tokens`",
    },
)
STAGES = {"sft": "sft", "pt": "pretrain", "rm": "reward", "dpo": "dpo", "kto": "kto"}
PREFERENCE_LOSSES = {"sigmoid": "dpo", "hinge": "dpo", "ipo": "dpo", "orpo": "orpo", "simpo": "simpo"}
PROJECTIONS = {
    "galore": {"target": "all", "proj_type": "std"},
    "apollo": {"target": "all", "proj_type": "std", "proj": "random", "scale_type": "channel", "scale_front": "False"},
}
"""Optimizer -> its settings that lmray has at their default only."""
_ASSISTANT = "You are a helpful assistant."
TEMPLATES = {
    "alpaca": ChatFormat(
        "### Instruction:\n{}\n\n",
        "### Response:\n",
        "{}{eos}\n\n",
        default_system="Below is an instruction that describes a task. "
        "Write a response that appropriately completes the request.\n\n",
    ),
    **dict.fromkeys(("chatml", "smollm", "yi", "qwen3_nothink", "qwen3_vl_nothink", "qwen3_5_nothink"), CHATML),
    **dict.fromkeys(("qwen3", "qwen3_vl", "qwen3_5", "qwen3_6"), replace(CHATML, reasoning=True)),
    "qwen": CHATML.with_system(f"You are Qwen, created by Alibaba Cloud. {_ASSISTANT}"),
    "qwen2_vl": CHATML.with_system(_ASSISTANT),
    "smollm2": CHATML.with_system("You are a helpful AI assistant named SmolLM, trained by Hugging Face."),
    "default": ChatFormat("Human: {}{eos}\n", "Assistant:", "{}{eos}\n", "System: {}{eos}\n"),
    "deepseek": ChatFormat("User: {}\n\n", "Assistant:", system="{}\n\n", prefix="{bos}"),
    "deepseek3": ChatFormat("<\uff5cUser\uff5c>{}", "<\uff5cAssistant\uff5c>", prefix="{bos}"),
    **dict.fromkeys(("gemma", "gemma3"), GEMMA),
    "llama2": LLAMA2,
    "llama3": LLAMA3,
    "mistral": ChatFormat("[INST] {}[/INST]", "", " {}{eos}", "{}\n\n", "{bos}", has_system_turn=False),
    "ministral": ChatFormat("[INST]{}[/INST]", system="{}\n\n", prefix="{bos}", has_system_turn=False),
    "mistral_small": ChatFormat("[INST]{}[/INST]", system="[SYSTEM_PROMPT]{}[/SYSTEM_PROMPT]", prefix="{bos}"),
    "phi": PHI3,
    "phi4": ChatFormat(
        "<|im_start|>user<|im_sep|>{}<|im_end|>",
        "<|im_start|>assistant<|im_sep|>",
        "{}<|im_end|>",
        "<|im_start|>system<|im_sep|>{}<|im_end|>",
    ),
    "zephyr": ChatFormat("<|user|>\n{}{eos}", "<|assistant|>\n", system="<|system|>\n{}{eos}").with_system(
        "You are Zephyr, a helpful assistant."
    ),
}
MIN_PIXELS = {"qwen2_vl": 56 * 56} | dict.fromkeys(
    ("qwen3_vl", "qwen3_vl_nothink", "qwen3_5", "qwen3_5_nothink", "qwen3_6"), 256 * 256
)
"""Templates of models whose processor scales images into a range of pixels -> the lower end of its own range."""


def translate(c: Conversion) -> None:
    args.translate_model(c)
    if not c.is_on("do_train"):
        c.refuse("do_train", "`do_train: true`; without it LLaMA-Factory does not train")
    method = translate_method(c)
    entries = _translate_data(c, method)
    if method == "pretrain":
        c.ignore("template default_system", "plain text has no chat template")
    else:
        _translate_template(c, entries)
    if any("images" in (entry.definition.get("columns") or {}) for entry in entries):
        _translate_vision(c)
    translate_adapter(c)
    args.translate_precision(c, "bfloat16" if c.is_on("pure_bf16") else "auto", "pure_bf16")
    bits = c.get_number("quantization_bit")
    if bits and c.get("quantization_method", "bnb") not in ("bnb", "bitsandbytes"):
        c.refuse("quantization_method", "`model.quantization: nf4` or `int8`, by bitsandbytes")
    keys = ("quantization_bit", "quantization_method", "double_quantization")
    args.translate_quantization(c, bits, *keys, kind="quantization_type", is_double=c.is_on("double_quantization"))
    if tokens := c.get_names("add_tokens") + c.get_names("add_special_tokens"):
        c.put("model.add_tokens", tokens, "add_tokens", "add_special_tokens")
    c.copy_flags({"split_special_tokens": "model.split_special_tokens"})
    args.translate_training(c)
    is_off = c.is_on("disable_gradient_checkpointing")
    c.put("train.gradient_checkpointing", not is_off, "disable_gradient_checkpointing")
    c.copy({"moe_aux_loss_coef": "train.router_aux_loss_coef"})
    _translate_projection(c)
    _translate_backend(c)
    if c.fields["adapter.name"] == "lora" and not c.has("lora_modules_to_save"):
        if tokens:
            c.note("only the new tokens' embeddings are trained; LLaMA-Factory trains all, and the whole output head")
        elif c.is_on("resize_vocab"):
            c.refuse("resize_vocab", "`additional_target: embed_tokens,lm_head`, which it implies with LoRA")


def _translate_projection(c: Conversion) -> None:
    """GaLore and APOLLO."""
    names = [name for name in PROJECTIONS if c.is_on(f"use_{name}")]
    optimizer = {field: value for field, value in c.fields.items() if field.startswith("train.optim.")}
    if len(names) != 1 or c.fields["adapter.name"] == "lora" or optimizer != {"train.optim.name": "adamw_torch"}:
        return
    name = names[0]
    c.put("train.optim.name", f"{name}_adamw", f"use_{name}")
    settings = {"rank": "rank", "update_interval": "update_proj_gap", "scale": "scale"}
    c.copy({f"{name}_{key}": f"train.optim.{field}" for key, field in settings.items()})
    for key, value in PROJECTIONS[name].items():
        c.choose(f"{name}_{key}", {value: None}, f"`{value}`, the only one in lmray")
        c.ignore(f"{name}_{key}", "off, or at its default")
    if c.is_on(f"{name}_layerwise"):
        c.put("train.max_grad_norm", args.NO_CLIPPING, f"{name}_layerwise", comment="steps precede the clipping there")
        c.note("the optimizer steps after the backward pass, not layer by layer, so all gradients are in memory")
    c.note("the embeddings and the output head are projected too; LLaMA-Factory trains them with plain AdamW")
    c.note("the optimizer's epsilon is 1e-6, its library's default, instead of 1e-8")


def _translate_backend(c: Conversion) -> None:
    """KTransformers, and Megatron where it only places a model."""
    adapter = c.fields["adapter.name"]
    c.open("kt_config")
    is_plain = c.get_names("lora_target") == ["all"] and not any(
        map(c.is_on, ("lora_dropout", "use_dora", "pissa_init"))
    )
    if c.is_on("use_kt") and adapter == "lora" and is_plain:
        c.put("adapter.target_parameters", None, "use_kt", comment="the routed experts too")
        c.note("routed experts are computed on the GPUs, not the CPU, which takes far more GPU memory")
        c.note("an expert's gate and up projections share one LoRA, as `transformers` fuses them")
    for key in ("tensor_model_parallel_size", "pipeline_model_parallel_size"):
        if adapter != "full" and c.get_number(key) > 1:
            c.refuse(key, "`sharding: fsdp2` instead of Megatron, whose LoRA is on fused layers")
    if adapter == "full" and c.get_number("expert_model_parallel_size") <= 1:
        keys = "sequence_parallel use_distributed_optimizer overlap_* *_fusion recompute_* virtual_pipeline_*"
        c.ignore(keys, "Megatron's placement and kernels")


def translate_method(c: Conversion) -> str:
    method = (
        c.choose("stage", STAGES, "`method: grpo` with the reward `model`, or one of " + ", ".join(STAGES)) or "sft"
    )
    c.put("method.name", method, "stage")
    if method in ("dpo", "kto"):
        c.defaults.setdefault("disable_dropout", True)
        c.copy({"pref_beta": "method.beta"})
    if method == "kto":
        c.copy({"kto_chosen_weight": "method.desirable_weight", "kto_rejected_weight": "method.undesirable_weight"})
        c.note(args.KTO_DIFFERENCE)
    elif method == "dpo":
        name = c.choose("pref_loss", PREFERENCE_LOSSES) or "dpo"
        c.put("method.name", name, "pref_loss")
        if name == "simpo":
            c.copy({"simpo_gamma": "method.gamma"})
        elif name == "dpo" and "pref_loss" not in c.unsupported:
            c.copy({"pref_loss": "method.loss", "dpo_label_smoothing": "method.label_smoothing"})
    return method


def _translate_data(c: Conversion, method: str) -> list[DatasetInfoEntry]:
    c.require("dataset")
    named = f"{c.get('dataset_dir')}/dataset_info.json"
    registry = c.config.find_path(named)
    entries = list[DatasetInfoEntry]()
    if registry is None:
        c.refuse("dataset_dir", f"a local `{named}`, which was not found, or files and `hf:` sources in `data.train`")

    options: dict[str, Any] = {}
    if c.has("max_samples"):
        options["max_rows"] = c.get("max_samples")
    if c.is_on("train_on_prompt") and method == "sft":
        options["assistant_only_loss"] = False
    if c.has("media_dir"):
        options["image_folder"] = c.config.find_path(str(c.get("media_dir"))) or c.get("media_dir")

    for key, field in (("dataset", "data.train"), ("eval_dataset", "data.eval.sources")):
        if sources := [f"{registry or named}:{name}" for name in c.get_names(key)]:
            used = (key, "dataset_dir", "max_samples", "train_on_prompt", "media_dir")
            c.put(field, [{"source": source, **options} for source in sources], *used)
        if not registry:
            continue
        for source in sources:
            try:
                entries.append(read_entry(source, None))
            except DataError as error:
                c.refuse(key, f"another dataset: {error.where}: {error.found}{f'; {error.hint}' if error.hint else ''}")
    args.translate_split(c, "val_size")
    c.copy({"cutoff_len": "data.max_length"})
    _translate_lengths(c, method)
    if method == "pretrain" and any(entry.mapping.name != "text" for entry in entries):
        c.refuse("dataset", "an entry that names only a `prompt` column; LLaMA-Factory would ignore the responses")
    return entries


def _translate_lengths(c: Conversion, method: str) -> None:
    if method == "pretrain":
        if c.has("packing") and not c.is_on("packing"):
            c.put("method.name", "sft", "packing", comment="one document per sequence")
            c.note(args.TEXT_DIFFERENCE)
        c.ignore("packing", "`pretrain` concatenates documents")
        return
    c.put("data.over_long", "truncate")
    c.note("an example over `cutoff_len` loses its end; LLaMA-Factory shortens prompt and response in proportion")
    c.copy_flags({"mask_history": "data.mask_history"})
    if method == "sft" and (c.is_on("packing") or c.is_on("neat_packing")):
        c.put("data.packing", True, "packing", "neat_packing")
        if not c.is_on("neat_packing"):
            c.note("packed examples do not attend to each other, as with `neat_packing`")
    c.ignore("packing neat_packing", "off, or not used by this stage")
    if method != "reward":
        c.put("data.mask_after_eos", False)


def _translate_template(c: Conversion, entries: list[DatasetInfoEntry]) -> None:
    instead = "the model's own chat template, or a `.jinja` file as `model.chat_template`"
    if (chat := c.choose("template", TEMPLATES, instead)) is None:
        if c.has("default_system"):
            c.refuse("default_system", instead)
        return
    chat = chat.with_system(str(c.get("default_system", chat.default_system)))
    keys = ["template", "default_system"]
    if chat.reasoning:
        is_last_only = c.get("stage") != "sft" or c.is_on("mask_history")
        chat = replace(chat, reasoning=c.is_on("enable_thinking"), last_reasoning_only=is_last_only)
        keys.append("enable_thinking")
    c.put("model.chat_template", chat.to_jinja(), *keys)
    if any("tools" in (entry.definition.get("columns") or {}) for entry in entries):
        c.note("tools and tool calls are written in the Hermes format, not in that of LLaMA-Factory's template")


def _translate_vision(c: Conversion) -> None:
    c.put("model.vision.freeze_tower", c.is_on("freeze_vision_tower"), "freeze_vision_tower")
    if c.get("finetuning_type") != "lora":
        c.put("model.vision.freeze_projector", c.is_on("freeze_multi_modal_projector"), "freeze_multi_modal_projector")
    if (smallest := MIN_PIXELS.get(str(c.get("template")))) is not None:
        largest = c.get_number("image_max_pixels")
        size = {"shortest_edge": min(largest, max(smallest, c.get_number("image_min_pixels"))), "longest_edge": largest}
        c.put("model.vision.processor_kwargs", {"size": size}, "image_max_pixels", "image_min_pixels")
    else:
        c.ignore("image_m??_pixels", "the model's processor chooses the size")
        shrunk = f"LLaMA-Factory first shrinks them to {c.get_number('image_max_pixels')} pixels"
        c.note(f"images have the size that the processor gives them (`model.vision.processor_kwargs`); {shrunk}")
    if c.get("stage") == "sft":
        c.note(
            "the loss is the mean over a step's tokens; with images, LLaMA-Factory averages its micro-batches' means"
        )


def translate_adapter(c: Conversion) -> None:
    kind = c.choose("finetuning_type", {name: name for name in ("lora", "freeze", "full")}, "`adapter: lora`") or "lora"
    if kind == "lora":
        c.defaults.setdefault("lora_alpha", 2 * c.get_number("lora_r"))
        args.translate_lora(c, "finetuning_type")
        if (targets := c.get_names("lora_target")) == ["all"]:
            args.translate_all_linear(c, "lora_target")
        else:
            args.translate_targets(c, targets, "lora_target")
        if c.is_on("pissa_init"):
            iterations = c.get_number("pissa_iter")
            init = "pissa" if iterations == -1 else f"pissa_niter_{iterations}"
            c.put("adapter.init_lora_weights", init, "pissa_init", "pissa_iter", "pissa_convert")
    else:
        args.translate_full(c, "finetuning_type")
    c.ignore("pissa_init lora_modules_to_save", "off, or LoRA is")
    if kind == "freeze":
        count = c.get_number("freeze_trainable_layers")
        c.put("adapter.name", "partial")
        field, value = ("last_n", count) if count > 0 else ("train_layers", [f"*.layers.{n}" for n in range(-count)])
        c.put(f"adapter.{field}", value, "freeze_trainable_layers")
        for key in ("freeze_trainable_modules", "freeze_extra_modules"):
            if c.get_names(key) not in ([], ["all"]):
                c.refuse(key, "`adapter.train_layers`, with the layers' numbers and the modules' names")
