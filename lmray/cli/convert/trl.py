"""The configs of TRL's command line, with the defaults of its version 1.20."""

from __future__ import annotations

import re
from typing import Any

from lmray.cli.convert import training_args as args
from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.sources import locate_datasets, read_first_row
from lmray.cli.convert.templates import ChatFormat
from lmray.config.reader import parse_value
from lmray.errors import ConfigError

TABLES = Tables(
    defaults={
        "dtype": "float32",
        "max_length": 1024,
        "gradient_checkpointing": True,
        "logging_steps": 10,
        "lora_r": 16,
        "lora_alpha": 32,
        "lora_dropout": 0.05,
        "dataset_train_split": "train",
        "dataset_test_split": "test",
    },
    no_effect={
        "log_completions* log_multimodal log_unique_prompts num_completions_to_print num_generations_eval": "logging",
        "dataset_streaming streaming shuffle_dataset dataset_test_split pad_token bnb_4bit_quant_storage "
        "lora_task_type env.CUDA_* env.HF_* env.WANDB_* env.NCCL_* env.OMP_* env.PYTORCH_* "
        "env.TOKENIZERS_*": "lmray loads, caches and distributes in its own way",
        "padding_free eval_packing precompute_ref_* activation_checkpointing_kwargs cast_lm_head_to_fp32 "
        "ds3_gather_for_generation": "speed and memory only; lmray chooses its kernels",
        "use_vllm vllm_* use_transformers_* transformers_continuous_batching_config "
        "cache_implementation": "lmray's own engine samples; `method.engine` selects another",
        "max_inflight_tasks queue_maxsize request_timeout": "rollout workers sample one whole round at a time",
        "ref_model_* f_alpha_divergence_coef discopop_tau sapo_* vespo_* entropy_coef_* entropy_target "
        "packing_strategy use_bnb_nested_quant disable_dropout": "a setting of something that is off or unsupported",
    },
    unsupported={
        "truncation_mode=keep_start": "`data.over_long: truncate`, which keeps the start, or `drop`",
        "model_init_kwargs dataset_kwargs": "the fields of `model` and `data`",
        "eos_token": "`model.chat_template`, whose end-of-turn token becomes the EOS",
        "sync_ref_model": "a fixed reference model, or a pipeline of several runs",
        "loss_weights ld_alpha use_weighting f_divergence_type=reverse_kl": "another `method.loss`",
        "temperature=1 top_p=1 top_k min_p repetition_penalty=1 generation_kwargs "
        "vllm_structured_outputs_regex": "lmray's rollouts, which sample the policy's own distribution",
        "delta importance_sampling_level=token top_entropy_quantile=1 entropy_coef use_adaptive_entropy "
        "off_policy_mask_threshold multi_objective_aggregation=sum_then_normalize "
        "max_tool_calling_iterations": "the settings of `grpo` that `lmray show methods` lists",
        "max_staleness": "`method.max_staleness` of `grpo`",
        "weight_sync_steps=1": "`method.num_prompts`: rollout workers get the adapter once per round",
        "datasets.*.fraction": "a `weight` on each source of `data.train`",
        "datasets.*.data_dir datasets.*.columns": "a glob of the files as the `source`, and a `mapping`",
    },
)
LEARNING_RATES = {"sft": 2e-5, "dpo": 1e-6, "kto": 1e-6, "reward": 1e-4, "grpo": 1e-6}
"""The commands, with their defaults."""
OWN_KEYS = {
    "sft": "packing assistant_only_loss completion_only_loss dataset_text_field",
    "dpo": "label_smoothing loss_weights",
    "kto": "desirable_weight undesirable_weight",
    "reward": "center_rewards_coefficient",
}
"""Keys that only one command has."""
DPO_LOSSES = {"sigmoid": "sigmoid", "hinge": "hinge", "ipo": "ipo", "robust": "robust", "sigmoid_norm": "sigmoid"}
SCALINGS = {"True": "group", "False": "none", "group": "group", "batch": "batch", "none": "none"}
REWARDS: dict[str, dict[str, Any]] = {
    name: {"name": "python", "function": f"trl.rewards:{name}"}
    for name in ("accuracy_reward", "reasoning_accuracy_reward", "think_format_reward")
} | {"get_soft_overlong_punishment": {"name": "length", "short": 1024, "long": 1280}}
"""The last differs from TRL's by a constant, which leaves advantages the same."""
TRANSCRIPT = ChatFormat("\n\nHuman: {}", "\n\nAssistant:", " {}{last_eos}")
MAX_PROMPT_LENGTH = 1024
UNLIMITED_LENGTH = 32768


def translate(c: Conversion) -> None:
    method = _find_method(c)
    c.defaults |= {"learning_rate": LEARNING_RATES[method], "bf16": not c.is_on("fp16")}
    c.defaults["disable_dropout"] = method in ("dpo", "kto", "reward")
    c.open("env")
    args.translate_model(c)
    _translate_method(c, method)
    _translate_data(c, method)
    if c.is_on("use_peft"):
        args.translate_lora(c, "use_peft")
        names = c.get_names("lora_target_modules")
        is_pattern = len(names) == 1 and not re.fullmatch(r"[\w.]+", names[0])
        args.translate_targets(c, names[0] if is_pattern else names, "lora_target_modules")
    else:
        args.translate_full(c, "use_peft")
    args.translate_precision(c, c.get("torch_dtype") or c.get("dtype"), "dtype", "torch_dtype")
    bits = args.read_quantization_bits(c)
    keys = ("load_in_4bit", "load_in_8bit", "use_bnb_nested_quant")
    is_double = c.is_on("use_bnb_nested_quant")
    args.translate_quantization(c, bits, *keys, kind="bnb_4bit_quant_type", is_double=is_double)
    args.translate_training(c)
    c.copy_flags({"activation_checkpointing": "train.gradient_checkpointing"})
    c.copy({"router_aux_loss_coef": "train.router_aux_loss_coef"})


def _find_method(c: Conversion) -> str:
    fitting = [name for name, keys in OWN_KEYS.items() if any(map(c.has, keys.split()))]
    method = c.config.command or (fitting[0] if len(fitting) == 1 else None)
    if method == "rloo":
        c.refuse("trl rloo", "`method: {name: grpo, scale_rewards: none}`")
        return "grpo"
    if method not in LEARNING_RATES:
        found = f"unknown TRL command `{method}`" if method else "does not say which TRL command it is for"
        example = "grpo" if c.has("reward_funcs") else "sft"
        raise ConfigError(c.config.source, found, allowed=", ".join(LEARNING_RATES), hint=f"add `--method {example}`")
    return method


def _translate_method(c: Conversion, method: str) -> None:
    c.put("method.name", method, comment=f"trl {method}")
    if method in ("dpo", "kto", "grpo"):
        c.copy({"beta": "method.beta"})
    if method == "dpo":
        translate_dpo_loss(c, "loss_type", "label_smoothing")
    elif method == "kto":
        c.copy({key: f"method.{key}" for key in ("desirable_weight", "undesirable_weight")})
        c.choose("loss_type", {"kto": None}, "`method: kto`")
        c.note(args.KTO_DIFFERENCE)
    elif method == "reward":
        c.copy({"center_rewards_coefficient": "method.center_rewards_coefficient"})
    elif method == "grpo":
        _translate_grpo(c)
    else:
        c.choose(
            "loss_type", dict.fromkeys(("nll", "chunked_nll")), "`method: sft`, or a method of your own as a plug-in"
        )
    c.ignore("loss_type", "the same loss")


def translate_dpo_loss(c: Conversion, key: str, smoothing: str) -> None:
    """The loss of TRL's `DPOTrainer`, from its type in `key` and the label smoothing in `smoothing`."""
    loss = ",".join(c.get_names(key)) or str(c.defaults.get(key, "sigmoid"))
    if loss not in DPO_LOSSES:
        c.refuse(key, f"one of {', '.join(DPO_LOSSES)}")
    c.put("method.loss", DPO_LOSSES.get(loss, "sigmoid"), key)
    if loss == "sigmoid_norm":
        c.put("method.length_normalised", True, key)
    if loss == "robust":
        c.copy({smoothing: "method.label_smoothing"})
    c.ignore(smoothing, "TRL does not apply it to this loss")


def _translate_grpo(c: Conversion) -> None:
    c.defaults |= {"num_generations": 8, "max_completion_length": 512, "loss_type": "dapo"}
    same = ("num_generations", "max_completion_length", "num_iterations", "epsilon", "epsilon_high")
    c.copy({key: f"method.{key}" for key in same} | {"chat_template_kwargs": "model.chat_template_kwargs"})
    c.copy_flags({"mask_truncated_completions": "method.mask_truncated_completions"})
    c.put(
        "method.loss",
        c.choose("loss_type", {name: name for name in ("grpo", "dapo", "dr_grpo")}) or "dapo",
        "loss_type",
    )
    c.put("method.scale_rewards", c.choose("scale_rewards", SCALINGS) or "group", "scale_rewards")
    rewards = [{"name": "model", "source": source} for source in c.get_names("reward_model_name_or_path")]
    for name in c.get_names("reward_funcs"):
        rewards.append(REWARDS.get(name) or {"name": "python", "function": ":".join(name.rsplit(".", 1))})
        if str(rewards[-1].get("function")).startswith("trl."):
            c.note(f"the reward `{name}` is imported from `trl`, which must be installed on the workers")
    if len(weights := c.get_names("reward_weights")) == len(rewards):
        rewards = [
            reward | {"weight": parse_value(weight, "reward_weights")}
            for reward, weight in zip(rewards, weights, strict=True)
        ]
    elif weights:
        c.refuse("reward_weights", "a `weight` on each of `method.rewards`")
    c.put("method.rewards", rewards, "reward_funcs", "reward_model_name_or_path", "reward_weights")
    length = c.get_number("max_prompt_length", MAX_PROMPT_LENGTH) + c.get_number("max_completion_length")
    c.put("data.max_length", length, "max_prompt_length", "max_completion_length")
    c.note(f"prompt and completion are limited to {length} tokens (`data.max_length`)")
    _translate_vllm_server(c)
    if c.is_on("use_vllm") or c.is_on("max_staleness"):
        c.note("the sampler's probabilities are corrected for by token, with importance weights truncated at 2")
    c.note("with `beta: 0`, completions of zero advantage are left out of steps and of the loss's mean")


def _translate_vllm_server(c: Conversion) -> None:
    """A vLLM server beside the trainer becomes a rollout worker. `max_staleness` is from `AsyncGRPOConfig`."""
    is_async = c.is_on("max_staleness")
    if not c.is_on("use_peft"):
        if is_async:
            c.refuse("max_staleness", "`use_peft: true`, as rollout workers are sent adapters")
        return
    if is_async or (c.is_on("use_vllm") and c.get("vllm_mode") == "server"):
        c.put("method.engine.name", "vllm", "use_vllm")
        c.put("resources.rollout_workers", 1, "vllm_mode", comment="in place of the vLLM server")
    if is_async:
        c.put("method.max_staleness", 1, "max_staleness")
        c.note("every round but the first is sampled exactly one round ahead (`method.max_staleness: 1`)")


def translate_rollouts(c: Conversion) -> None:
    """The prompts per rollout round, once the number of workers is known: TRL's batch sizes count completions."""
    if c.fields["method.name"] == "grpo":
        steps = c.get_number("steps_per_generation") or c.get_number("gradient_accumulation_steps")
        size = c.get_number("per_device_train_batch_size") * c.fields["resources.workers"] * steps
        count = (c.get_number("generation_batch_size") or size) // max(1, c.get_number("num_generations"))
        keys = ("generation_batch_size", "steps_per_generation")
        c.put("method.num_prompts", max(1, count), *keys, comment="the generation batch / num_generations")


def _translate_data(c: Conversion, method: str) -> None:
    keys = ["dataset_name", "dataset_config", "dataset_train_split"]
    sources = list[str]()
    held_out = list[str]()
    for item in c.open("datasets"):
        c.open(item)
        sources += locate_datasets(c, *(f"{item}.{key}" for key in ("path", "name", "split", "data_files")))
        keys += [f"{item}.{key}" for key in ("path", "name", "split", "data_files")]
    is_evaluated = c.is_on("eval_strategy") or c.is_on("evaluation_strategy")
    is_mixture = bool(sources)
    if not is_mixture:
        sources = locate_datasets(c, *keys)
        held_out = locate_datasets(c, keys[0], keys[1], "dataset_test_split", role="validation") if is_evaluated else []
    row = read_first_row(c, sources[0])
    options = _translate_sft(c, row) if method == "sft" else {}
    keys += OWN_KEYS["sft"].split()[1:] if method == "sft" else []
    c.put("data.train", [{"source": source, **options} for source in sources], *keys)
    if is_mixture:
        args.translate_split(c, "test_split_size")
    if held_out:
        c.put("data.eval.sources", [{"source": source, **options} for source in held_out], "dataset_test_split")
    _translate_template(c, row)
    if method != "grpo":
        c.put("data.max_length", c.get("max_seq_length") or c.get("max_length"), "max_length", "max_seq_length")
        if c.config.values.get("max_length", 0) is None:
            c.put("data.max_length", UNLIMITED_LENGTH, comment="max_length: null")
            c.note(f"examples are limited to {UNLIMITED_LENGTH} tokens (`data.max_length`)")
        c.put("data.over_long", "drop" if method == "reward" else "truncate")
    if method in ("sft", "dpo", "kto"):
        c.put("data.mask_after_eos", False)
    if row is not None and row.keys() & {"image", "images"}:
        args.translate_unfrozen_tower(
            c, not c.is_on("use_peft") or c.get_names("lora_target_modules") == ["all-linear"]
        )


def _translate_sft(c: Conversion, row: dict[str, Any] | None) -> dict[str, Any]:
    """The options of each source. TRL's loss mask depends on the columns."""
    if c.is_on("packing") and c.choose("packing_strategy", {"bfd": 0, "wrapped": 1}, "`data.packing`"):
        c.put("method.name", "pretrain", "packing", "packing_strategy", comment="concatenates and chunks")
    else:
        c.copy_flags({"packing": "data.packing"})
    column = c.get("dataset_text_field", "text")
    if row is None:
        c.note(
            "the data is taken to be conversations or text, of which TRL masks no prompt by default; "
            "for `prompt` and `completion` columns, remove `assistant_only_loss: false`"
        )
        is_text = column != "text"
        has_completion = c.is_on("completion_only_loss")
    else:
        is_text = not row.keys() & {"prompt", "messages", "conversations"}
        has_completion = "prompt" in row
    if is_text:
        c.note(args.TEXT_DIFFERENCE)
        return {"mapping": {"name": "text", "column": column}}
    masks_prompt = has_completion and (c.is_on("completion_only_loss") or not c.has("completion_only_loss"))
    if masks_prompt and (row is None or isinstance(row["prompt"], list)):
        c.put("data.mask_history", True, "completion_only_loss", comment="assistant turns of the prompt are masked")
        c.note("of a `completion` with several assistant turns, only the last is supervised")
    return {} if masks_prompt or c.is_on("assistant_only_loss") else {"assistant_only_loss": False}


def _translate_template(c: Conversion, row: dict[str, Any] | None) -> None:
    if row is None:
        c.note("the data is taken to be conversational; for prompts that are strings, set `model.chat_template: plain`")
    elif isinstance(row.get("prompt"), str) and not isinstance(row.get("chosen", row.get("completion")), list):
        c.put("model.chat_template", "plain", comment="TRL applies no chat template to strings")
        c.ignore("chat_template_path", "TRL applies no chat template to strings")
        return
    elif isinstance(row.get("chosen"), str) and "prompt" not in row:
        if not row["chosen"].startswith("\n\nHuman: "):
            c.refuse("dataset_name", "rows with the prompt in a column `prompt`")
        c.put("model.chat_template", TRANSCRIPT.to_jinja(), comment="the transcripts as they are")
        c.note("no BOS token is added to the transcripts")
        return
    if (path := c.config.find_path(str(c.get("chat_template_path")))) and path.endswith((".jinja", ".j2")):
        c.put("model.chat_template", path, "chat_template_path")
    elif c.has("chat_template_path"):
        c.refuse("chat_template_path", "that tokenizer's `chat_template.jinja` as `model.chat_template`")
