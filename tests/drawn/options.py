"""What a drawn job is made of: axes, such as the method or the adapter, and the options of each.

A draw takes at most one option of each axis. An axis that it leaves out stays as in `files.write_job`: supervised LoRA
on one worker. A trait is a word that an option `has`, the name of its axis, or its own name. Options state which traits
they need or avoid only so that few draws are spent on what `lmray check` refuses by design.
"""

from __future__ import annotations

from dataclasses import dataclass


class Option:
    """`overrides` are written as on the command line. `has`, `needs` and `avoids` are traits, separated by spaces. An
    option can need only the traits of earlier axes."""

    def __init__(self, *overrides: str, has: str = "", needs: str = "", avoids: str = ""):
        self.overrides = overrides
        self.has = frozenset(has.split())
        self.needs = frozenset(needs.split())
        self.avoids = frozenset(avoids.split())


@dataclass(frozen=True)
class Axis:
    probability: float
    """How often a draw takes one of the options, if any suits it."""
    options: dict[str, Option]


ADDED_TOKEN = "<|tool|>"
ADD_TOKEN = f"model.add_tokens=['{ADDED_TOKEN}']"
NF4 = "model.quantization=nf4"
TWO_RANKS = "resources.workers=2"
SAMPLE = ("method.num_prompts=2", "method.num_generations=3", "method.max_completion_length=4")
REWARD_LETTERS = "{name: regex, pattern: '[a-m]'}"
ONLINE = (*SAMPLE, f"method.rewards=[{REWARD_LETTERS}]")
DECIDE_BY_HEAD = ("method=embed", "data.over_long=truncate")
PRUNE = ("method.remaining=0.75", "method.multiple_of=32", "method.calibration_rows=4")

NOT_PRUNED = "unprunable quantized float16 virtual continued deepspeed"
NOT_MASKED = f"{NOT_PRUNED} not_lora dora on_head changes_base averaged schedule_free_adamw"
NOT_REWARD = "tasks output ia3 adalora lisa pissa olora loftq virtual gemma2 gemma4 qwen3_vl idefics3 llava"
NOT_POOLING = "model output packing neftune start tokens template rope text_only nf4"

METHODS = {
    "sft": Option("method=sft", has="answers sees"),
    "sft_kl": Option("method=sft", "method.kl_to_base=0.3", has="answers sees", avoids="changes_base virtual"),
    "decide": Option("method=sft", has="labels"),
    "pretrain": Option("method=pretrain", has="texts"),
    "distill": Option("method=distill", "method.teacher.source=./teacher", has="answers", avoids="new_ids virtual"),
    "dpo": Option("method=dpo", has="pairs sees", avoids="changes_base virtual"),
    "orpo": Option("method=orpo", has="pairs sees", avoids="virtual"),
    "simpo": Option("method=simpo", has="pairs sees", avoids="virtual"),
    "kto": Option("method=kto", has="votes", avoids="changes_base virtual"),
    "reward": Option("method=reward", has="pairs scores", avoids=f"{NOT_REWARD} nf4"),
    "reward_nf4": Option(
        "method=reward", NF4, has="pairs scores quantized nf4 on_grid", avoids=f"{NOT_REWARD} quantization start"
    ),
    "grpo": Option("method=grpo", *ONLINE, "method.beta=0.05", has="answers online", avoids="changes_base virtual"),
    "raft": Option("method=raft", *ONLINE, has="answers online", avoids="virtual"),
    "prune": Option("method=prune", *PRUNE, has="answers", avoids=NOT_PRUNED),
    "prune_masked": Option("method=prune", *PRUNE, "method.recovery=masked", has="answers", avoids=NOT_MASKED),
    "atp": Option("method=atp", *PRUNE, has="answers", avoids=NOT_PRUNED),
    "atp_joint": Option("method=atp", *PRUNE, "method.search=joint", has="answers", avoids=NOT_MASKED),
    "embed": Option("method=embed", has="pooling", avoids=NOT_POOLING),
    "embed_decoder": Option("method=embed", has="pooling", avoids=NOT_POOLING),
    "embed_decide": Option(*DECIDE_BY_HEAD, has="pooling labels", avoids=NOT_POOLING),
    "embed_decide_decoder": Option(*DECIDE_BY_HEAD, "evaluate.base=false", has="pooling labels", avoids=NOT_POOLING),
    "rerank": Option("method=rerank", has="pooling", avoids=NOT_POOLING),
}

IMAGES = {
    "frozen": Option(needs="sees", avoids="blind template virtual on_tokens"),
    "trained": Option(
        "model.vision={freeze_tower: false, freeze_projector: false}",
        needs="sees",
        avoids="blind template text_only on_tokens",
    ),
}

MODELS = {
    "llama": Option(has="blind"),
    "llama_tied": Option(has="blind"),
    "llama_bfloat16": Option(has="blind rounded"),
    "qwen2": Option(has="blind"),
    "qwen3": Option(has="blind"),
    "gemma2": Option(has="blind", avoids="gguf"),
    "phi3": Option(has="blind unprunable", avoids="gguf dynamic"),
    "gpt2": Option(has="blind unprunable", avoids="gguf rope nf4 on_head"),
    "qwen3_moe": Option(has="blind unprunable", avoids="gguf ia3 nf4"),
    "gpt_oss": Option(has="blind unprunable", avoids="gguf rope ia3 nf4"),
    "glm4_moe_lite": Option(has="blind unprunable", avoids="gguf ia3 nf4 prefix_tuning"),
    "nemotron_h": Option(has="blind unprunable", avoids="gguf rope ia3 nf4 prefix_tuning embeddings"),
    "qwen3_5": Option(has="unprunable", avoids="gguf ia3 nf4 virtual"),
    "qwen3_vl": Option(has="unprunable", avoids="gguf ia3 nf4 virtual"),
    "gemma3": Option(has="unprunable", avoids="gguf rope ia3 virtual"),
    "gemma4": Option(has="unprunable", avoids="gguf rope ia3 nf4 virtual"),
    "idefics3": Option(has="unprunable", avoids="gguf ia3 virtual"),
    "llava": Option(has="unprunable", avoids="gguf ia3 virtual"),
}
"""`files.MODELS` says how each is built."""

ADAPTERS = {
    "full": Option("adapter=full", has="not_lora changes_base", avoids="quantized"),
    "partial": Option(
        "adapter={name: partial, last_n: 1}", has="not_lora changes_base text_only", avoids="quantized new_tokens"
    ),
    "lisa": Option(
        "adapter={name: lisa, lisa_activated_layers: 1, lisa_interval_steps: 2}",
        has="not_lora changes_base text_only",
        avoids="quantized averaged ranks",
    ),
    "ia3": Option("adapter=ia3", has="not_lora text_only", avoids="new_tokens"),
    "adalora": Option("adapter=adalora", has="not_lora text_only", avoids="new_tokens averaged sharded"),
    "prompt_tuning": Option("adapter=prompt_tuning", has="not_lora virtual text_only", avoids="new_tokens dynamic"),
    "prefix_tuning": Option(
        "adapter=prefix_tuning", has="not_lora virtual text_only", avoids="new_tokens dynamic checkpointing"
    ),
    "dora": Option("adapter.use_dora=true", avoids="continued int8"),
    "rslora": Option("adapter.use_rslora=true", avoids="continued"),
    "dropout": Option("adapter.lora_dropout=0.2"),
    "bias": Option("adapter.bias=all", has="changes_base", avoids="quantized images"),
    "pissa": Option("adapter.init_lora_weights=pissa", has="changes_base", avoids="quantized new_tokens continued"),
    "olora": Option("adapter.init_lora_weights=olora", has="changes_base", avoids="quantized new_tokens continued"),
    "loftq": Option(
        "adapter.init_lora_weights=loftq", NF4, has="quantized nf4 on_grid", avoids="quantization new_tokens start"
    ),
    "head": Option("adapter.modules_to_save=[lm_head]", has="text_only"),
    "embeddings": Option("adapter.modules_to_save=[embed_tokens, lm_head]", has="text_only"),
    "on_head": Option("adapter.target_modules=[o_proj, lm_head]", has="text_only", avoids="new_tokens continued"),
}

RANKS = {
    "auto": Option(TWO_RANKS, "sharding=auto"),
    "ddp": Option(TWO_RANKS, "sharding=ddp"),
    "fsdp2": Option(TWO_RANKS, "sharding=fsdp2", has="sharded", avoids="int8 on_grid online"),
    "zero2": Option(TWO_RANKS, "sharding={name: deepspeed, stage: 2}", has="sharded deepspeed", avoids="averaged"),
    "zero3": Option(
        TWO_RANKS, "sharding={name: deepspeed, stage: 3}", has="sharded deepspeed", avoids="averaged quantized online"
    ),
}

STARTS = {
    "continued": Option(avoids="not_lora template tokens"),
    "on_adapter": Option(),
    "on_merged": Option(),
    "on_pruned": Option(avoids="unprunable nf4"),
    "on_tokens": Option(has="new_ids"),
}
EARLIER_JOBS = {
    "continued": (),
    "on_adapter": (),
    "on_merged": ("output.quantize=merged",),
    "on_pruned": METHODS["prune"].overrides,
    "on_tokens": ("model.chat_template=gemma", ADD_TOKEN),
}
"""For each start, the overrides of the job whose artifact the drawn job begins with."""

TEMPLATES = {
    **{name: Option(f"model.chat_template={name}") for name in ("alpaca", "chatml", "chatml_eos", "plain")},
    **{
        name: Option(f"model.chat_template={name}", has="new_tokens new_ids")
        for name in ("gemma", "llama3", "mistral", "qwen")
    },
    "file": Option("model.chat_template=./template.jinja"),
}

TASKS = {
    "loss": Option("evaluate.tasks=[loss]", avoids="pooling"),
    "overlap": Option("evaluate.tasks=[loss, bleu, chrf, f1, rouge]", avoids="pooling labels texts virtual"),
    "matches": Option("evaluate.tasks=[exact_match, json_match]", avoids="pooling labels texts virtual"),
    "classes": Option("evaluate.tasks=[accuracy, macro_f1]", needs="answers", avoids="virtual"),
    "choices": Option("evaluate.tasks=[loss, multiple_choice]", needs="answers", avoids="virtual images"),
    "retention": Option("evaluate.tasks=[{name: retention, max_length: 32, max_sequences: 2}]", avoids="pooling"),
    "speed": Option("evaluate.tasks=[loss, {name: decode_speed, tokens: 8}]", needs="answers", avoids="virtual"),
    "decision": Option("evaluate.tasks=[decision]", needs="labels"),
    "retrieval": Option("evaluate.tasks=[retrieval]", needs="pooling", avoids="labels"),
}

REWARDS = {
    # A random model earns none of these, so no completion of a round is better than another.
    "equal": Option(
        "method.rewards=[exact_match, json_match, {name: json_schema, json_schema: {type: object}}]", needs="online"
    ),
    "graders": Option(
        f"method.rewards=[{REWARD_LETTERS}, {{name: length, short: 1, long: 4}}, {{name: string_check, reference: a}}, "
        "{name: text_similarity, reference: the quick brown fox}]",
        needs="online",
    ),
}

OPTIMIZERS = {
    "sgd": Option("train.optim=sgd"),
    **{
        name: Option(f"train.optim={name}", avoids="sharded")
        for name in ("adafactor", "adamw_8bit", "lion", "muon", "schedule_free_adamw")
    },
}
SCHEDULES = {
    name: Option(f"train.lr_scheduler_type={name}", avoids="schedule_free_adamw")
    for name in "constant cosine cosine_with_min_lr inverse_sqrt linear polynomial warmup_stable_decay".split()  # noqa: SIM905
}
RESULTS = {
    "best": Option("train.load_best_model_at_end=true"),
    "averaged": Option("train.weight_averaging={}", avoids="schedule_free_adamw"),
    "early": Option("train.early_stopping_patience=1", "train.early_stopping_threshold=50", "train.eval_steps=1"),
}
OUTPUTS = {
    "merged": Option("output.quantize=merged", avoids="virtual"),
    "f32": Option("output.quantize=f32", has="gguf", avoids="virtual dynamic"),
    "q8_0": Option("output.quantize=q8_0", has="gguf rounded", avoids="virtual dynamic"),
}
QUANTIZATIONS = {
    "nf4": Option(NF4, has="quantized"),
    "int8": Option("model.quantization=int8", has="quantized rounded", avoids="pooling"),
}
DTYPES = {name: Option(f"model.dtype={name}", has="rounded") for name in ("bfloat16", "float16")}
ROPES = {name: Option(f"model.rope_scaling={{rope_type: {name}, factor: 2}}") for name in ("linear", "yarn", "dynamic")}
LAYOUTS = {name: Option(needs="answers", avoids="images") for name in ("alpaca", "gemini", "messages", "sharegpt")}

AXES = {
    "method": Axis(1.0, METHODS),
    "images": Axis(0.4, IMAGES),
    "model": Axis(1.0, MODELS),
    "adapter": Axis(0.75, ADAPTERS),
    "ranks": Axis(0.2, RANKS),
    "quantization": Axis(0.3, QUANTIZATIONS),
    "dtype": Axis(0.2, DTYPES),
    "start": Axis(0.25, STARTS),
    "tokens": Axis(0.2, {"added": Option(ADD_TOKEN, has="new_tokens new_ids")}),
    "template": Axis(0.3, TEMPLATES),
    "rope": Axis(0.2, ROPES),
    "layout": Axis(0.3, LAYOUTS),
    "packing": Axis(0.2, {"on": Option("data.packing=true", avoids="virtual")}),
    "neftune": Axis(0.15, {"on": Option("train.neftune_noise_alpha=4")}),
    "checkpointing": Axis(0.2, {"on": Option("train.gradient_checkpointing=true")}),
    "rewards": Axis(0.5, REWARDS),
    "optimizer": Axis(0.3, OPTIMIZERS),
    "schedule": Axis(0.25, SCHEDULES),
    "result": Axis(0.4, RESULTS),
    "tasks": Axis(0.6, TASKS),
    "output": Axis(0.3, OUTPUTS),
    "stop": Axis(0.3, {"first": Option(), "last": Option()}),
}
