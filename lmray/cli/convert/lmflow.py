"""LMFlow's command lines, with the defaults of its version 1.1."""

from __future__ import annotations

from dataclasses import replace

from lmray.cli.convert import training_args as args
from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.sources import read_first_row
from lmray.cli.convert.templates import CHATML, GEMMA, LLAMA2, LLAMA3, ChatFormat
from lmray.errors import ConfigError

TABLES = Tables(
    defaults={
        "block_size": 1024,
        "disable_group_texts": True,
        "lora_r": 8,
        "lora_alpha": 32,
        "lora_dropout": 0.1,
        "quant_bit": 4,
        "double_quant": True,
        "lisa_activated_layers": 2,
        "lisa_interval_steps": 20,
    },
    no_effect={
        "token dataset_name is_custom_dataset *_cache_dir use_ram_optimized_load streaming group_texts_batch_size "
        "calculate_dataset_stats keep_linebreaks padding_side "
        "arch_type": "lmray loads, caches and distributes in its own way",
        "use_flash_attention": "speed and memory only; lmray chooses its kernels",
        "save_aggregated_lora": "`lmray artifacts export` merges the adapter",
        "validation_split_percentage load_in_4bit": "LMFlow does not read it",
        "lisa_* optim_beta? optim_*_beta? optim_momentum optim_weight_decay customized_optim* rope_*_ratio use_lisa "
        "eval_dataset_path max_eval_samples disable_group_texts": "a setting of something that is off or unsupported",
    },
    unsupported={
        "use_customized_optim": "one of the optimizers that `lmray show optim` lists",
        "lora_model_path": args.CONTINUE_ADAPTER,
        "do_rope_scaling": "`model.rope_scaling`",
        "config_name config_overrides tokenizer_name model_type eos_padding": "the model as it is published",
        "truncation_side=right model_max_length truncate_to_model_max_length=true": "`data.max_length`",
        "use_int8": "`model.quantization: int8`",
    },
)
METHODS = {"finetune": "sft", "reward_modeling": "reward"}
OTHER_SCRIPTS = {
    "dpo_train": "`method: dpo`",
    "dpov2_train": "`method: dpo` on pairs that are chosen beforehand",
    "iterative_dpo_train": "a pipeline of `generate` and `dpo` jobs",
    "raft_align": "`method: raft`",
    "multistage_finetune": "a pipeline of training jobs",
    "finetune_multi_modal": "a vision-language model of `transformers`",
}
"""Script -> the nearest alternative."""
TEMPLATES = {
    **dict.fromkeys(("chatml", "yi", "qwen2"), CHATML),
    **dict.fromkeys(("empty", "disable"), ChatFormat("{bos}{}")),
    "qwen2_5": CHATML.with_system("You are Qwen, created by Alibaba Cloud. You are a helpful assistant."),
    "gemma": replace(GEMMA, system="{}", has_system_turn=True),
    "llama2": LLAMA2,
    "llama3": LLAMA3,
}


def translate(c: Conversion) -> None:
    script = c.config.command or ("iterative_dpo_train" if c.has("dataset_path_list") else "finetune")
    if script not in METHODS:
        hint = f"write a job with {OTHER_SCRIPTS.get(script, '`lmray new train DATA`')}"
        allowed = ", ".join(f"{name}.py" for name in METHODS)
        raise ConfigError(c.config.source, f"is for `{script}.py`, which is not converted", allowed=allowed, hint=hint)
    args.translate_model(c)
    c.put("method.name", METHODS[script], comment=f"{script}.py")
    _translate_data(c)
    if c.is_on("use_lora") or c.is_on("use_qlora"):
        args.translate_lora(c, "use_lora", "use_qlora")
        args.translate_targets(c, c.get_names("lora_target_modules"), "lora_target_modules")
    else:
        args.translate_full(c, "use_lora", "use_qlora")
        if c.is_on("use_lisa"):
            c.put("adapter.name", "lisa", "use_lisa")
            c.copy({key: f"adapter.{key}" for key in ("lisa_activated_layers", "lisa_interval_steps")})
            c.note(args.LISA_DIFFERENCE)
    if c.is_on("use_lisa") and c.fields["adapter.name"] == "lora":
        c.refuse("use_lisa", "`adapter: lisa` or `adapter: lora`")
    bits = (c.get_number("bits") or c.get_number("quant_bit")) if c.is_on("use_qlora") else 0
    args.translate_quantization(
        c, bits, "quant_bit", "bits", "double_quant", kind="quant_type", is_double=c.is_on("double_quant")
    )
    args.translate_precision(c, c.get("torch_dtype", "float32"), "torch_dtype")
    args.translate_training(c)


def _translate_data(c: Conversion) -> None:
    c.require("dataset_path")
    parts = [("dataset_path", "data.train", "max_train_samples")]
    if c.is_on("do_eval") and c.has("eval_dataset_path"):
        parts.append(("eval_dataset_path", "data.eval.sources", "max_eval_samples"))
    for key, field, limit in parts:
        source = {"source": c.config.find_path(str(c.get(key))) or str(c.get(key)), "mapping": "lmflow"}
        source |= {"max_rows": int(c.get_number(limit))} if c.has(limit) else {}
        source |= {"assistant_only_loss": False} if c.is_on("train_on_prompt") else {}
        c.put(field, [source], key, limit, "train_on_prompt")
    c.copy({"block_size": "data.max_length"})
    if c.is_on("disable_group_texts") or c.fields["method.name"] == "reward":
        c.put("data.over_long", "truncate", "disable_group_texts")
    else:
        c.put("method.name", "pretrain", "disable_group_texts", comment="concatenates and chunks")
    row = read_first_row(c, c.fields["data.train"][0]["source"])
    if row is None:
        c.note("the data is taken to be conversations; for `text2text`, set `model.chat_template: plain`")
    elif row.get("type") in ("text_only", "text2text"):
        c.ignore("conversation_template", "LMFlow applies it to conversations only")
        c.note("each text ends with EOS, which LMFlow does not add")
        if row["type"] == "text2text":
            c.put("model.chat_template", "plain", comment="LMFlow applies no chat template to `text2text`")
        elif c.fields["method.name"] == "sft":
            c.note(args.TEXT_DIFFERENCE)
        return
    _translate_template(c)


def _translate_template(c: Conversion) -> None:
    if c.get("conversation_template", "tokenizer") in ("tokenizer", "hf_auto"):
        c.ignore("conversation_template", "the model's own template is lmray's default")
        return
    instead = "the model's own chat template, or a `.jinja` file as `model.chat_template`"
    if (chat := c.choose("conversation_template", TEMPLATES, instead)) is None:
        return
    c.put("model.chat_template", chat.to_jinja(), "conversation_template")
    if c.fields["method.name"] != "reward":
        c.put("data.mask_after_eos", False)
        if chat.generation_prompt and not c.is_on("train_on_prompt"):
            c.note(f"the header of a response, {chat.generation_prompt!r}, is not supervised; LMFlow trains on it")
