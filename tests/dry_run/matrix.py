"""The cases of the dry run's matrix: a pairwise selection of the training jobs that a plan accepts for GPUs.

A case is a line of words: a GPU, a method, an adapter, a sharding, and any options. `list_missing_pairs` says which
combinations the table lacks. `python -m tests.dry_run.run_matrix` runs it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import combinations, product
from typing import Any

RANK = 4
NUM_VIRTUAL_TOKENS = 16
ROWS_PER_WORKER = 2
"""In a step, with or without accumulation."""

GPUS = ("T4", "A10G", "H100")
METHODS = (
    "sft", "pretrain", "distill", "dpo", "orpo", "simpo", "kto", "reward", "grpo", "raft", "prune", "atp", "embed",
    "rerank",
)  # fmt: skip
ADAPTERS: dict[str, dict[str, Any]] = {
    "lora": {"adapter": {"name": "lora", "r": RANK}},
    "qlora": {"adapter": {"name": "lora", "r": RANK}, "model.quantization": "nf4"},
    "dora": {"adapter": {"name": "lora", "r": RANK, "use_dora": True, "lora_dropout": 0.1}},
    "adalora": {"adapter": {"name": "adalora", "init_r": RANK, "target_r": RANK // 2}},
    "ia3": {"adapter": {"name": "ia3"}},
    "full": {"adapter": {"name": "full"}},
    "partial": {"adapter": {"name": "partial", "last_n": 1}},
    "lisa": {"adapter": {"name": "lisa", "lisa_activated_layers": 1}},
    "prompt_tuning": {"adapter": {"name": "prompt_tuning", "num_virtual_tokens": NUM_VIRTUAL_TOKENS}},
    "prefix_tuning": {"adapter": {"name": "prefix_tuning", "num_virtual_tokens": NUM_VIRTUAL_TOKENS}},
}
SHARDINGS: dict[str, dict[str, Any]] = {
    "single": {"sharding.name": "single", "resources.workers": 1},
    "ddp": {"sharding.name": "ddp", "resources.workers": 2},
    "fsdp2": {"sharding.name": "fsdp2", "sharding.dp_shard_size": None, "resources.workers": 2},
    "cpu_offload": {"sharding.name": "fsdp2", "sharding.cpu_offload": True, "resources.workers": 2},
}
REMEDIES: dict[str, dict[str, Any]] = {
    "accumulation": {"train.per_device_train_batch_size": 1, "train.gradient_accumulation_steps": ROWS_PER_WORKER},
    "checkpointing": {"train.gradient_checkpointing": True},
    "activation_offloading": {"train.gradient_checkpointing": True, "train.activation_offloading": True},
    "context_parallel": {"sharding.context_parallel": 2},
    "more_workers": {"resources.workers": 4},
}
"""What a plan recommends to a job that does not fit, besides the last two shardings."""
OPTIONS: dict[str, dict[str, Any]] = REMEDIES | {
    "hsdp": {"sharding.dp_shard_size": 2, "resources.workers": 4},
    "packing": {"data.packing": True},
    "completions": {"evaluate.tasks": ["loss", "exact_match"]},
}
PROJECTIONS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
UNPAIRED_OPTIONS: dict[str, dict[str, Any]] = {
    # Logits that a loss keeps outgrow everything else that the plan counts.
    "large_batch": {"train.per_device_train_batch_size": 6},
    # Neither has a flash kernel: the first on no GPU, the second on a T4.
    "float32": {"model.dtype": "float32"},
    "bfloat16": {"model.dtype": "bfloat16"},
    "eager": {"model.attn_implementation": "eager"},
    # The loss cannot be chunked.
    "adapted_head": {"adapter.target_modules": [*PROJECTIONS, "lm_head"]},
}
NOT_RUN = {
    "auto": "the plan resolves it to one of the others",
    "deepspeed": "ZeRO moves weights between host and GPU by assigning to `.data`, which a fake tensor cannot follow",
}
"""The registered shardings that have no case, with the reason."""

WHOLE_WEIGHTS = ("full", "partial", "lisa")
VIRTUAL_TOKENS = ("prompt_tuning", "prefix_tuning")
SHARDED = ("fsdp2", "cpu_offload")
ALIKE = (("lora", "qlora", "dora", "adalora", "ia3"), WHOLE_WEIGHTS, VIRTUAL_TOKENS, ("single", "ddp"))
"""A method meets only one word of each of these groups. All other words meet each."""
ONLINE = ("grpo", "raft")
PRUNING = ("prune", "atp")
POOLING = ("embed", "rerank")

REFUSED: dict[str, tuple[Collection[str], ...]] = {
    "no reference model": (("dpo", "kto"), (*WHOLE_WEIGHTS, *VIRTUAL_TOKENS)),
    "no pairs with virtual tokens": (("orpo", "simpo"), VIRTUAL_TOKENS),
    "no new head": (("reward",), ("adalora", "ia3", "lisa", *VIRTUAL_TOKENS)),
    "a new head is not loaded by part": (("reward",), (*WHOLE_WEIGHTS, "qlora"), SHARDED),
    "rollout workers take adapters only": (ONLINE, WHOLE_WEIGHTS, SHARDED),
    "no sampling with virtual tokens": ((*ONLINE, "completions"), VIRTUAL_TOKENS),
    "no completions to score": (("pretrain", "reward", *POOLING), ("completions",)),
    "no weights to prune, or to merge into": (PRUNING, ("qlora", *VIRTUAL_TOKENS)),
    "pooling takes LoRA or all weights": (POOLING, ("adalora", "ia3", "partial", "lisa", *VIRTUAL_TOKENS)),
    "only a QLoRA that stays an adapter is sharded": (POOLING, ("qlora",), SHARDED),
    "the adapter needs unsharded weights": (("adalora", "lisa"), SHARDED),
    "checkpointed layers would not see the prefix": (("prefix_tuning",), ("checkpointing", "activation_offloading")),
    "no packing": ((*POOLING, *VIRTUAL_TOKENS), ("packing",)),
    "no context parallelism": ((*ONLINE, *PRUNING, *POOLING, *VIRTUAL_TOKENS), ("context_parallel",)),
    "an option of FSDP2": (("single", "ddp"), ("context_parallel", "hsdp")),
    "one worker": (("single",), ("more_workers",)),
}
"""By reason, the jobs that lmray refuses: those with a word of each group."""

TABLE = """
T4   sft      lora          single
A10G sft      full          cpu_offload
H100 sft      partial       fsdp2       activation_offloading context_parallel packing completions
A10G sft      prompt_tuning ddp
H100 sft      prefix_tuning fsdp2       accumulation more_workers hsdp
A10G sft      prefix_tuning single
T4   sft      prompt_tuning cpu_offload accumulation activation_offloading more_workers hsdp
H100 sft      prefix_tuning ddp
A10G sft      prompt_tuning single
A10G sft      prompt_tuning fsdp2       checkpointing
H100 pretrain lora          ddp         accumulation activation_offloading more_workers packing
A10G pretrain partial       fsdp2       checkpointing context_parallel hsdp
T4   pretrain prefix_tuning cpu_offload
A10G distill  ia3           fsdp2       accumulation activation_offloading context_parallel more_workers hsdp packing
T4   distill  lisa          ddp         accumulation activation_offloading more_workers packing completions
H100 distill  prompt_tuning cpu_offload checkpointing
H100 dpo      qlora         cpu_offload accumulation activation_offloading context_parallel hsdp packing completions
T4   dpo      qlora         ddp         checkpointing more_workers
A10G dpo      dora          fsdp2
A10G orpo     ia3           ddp         checkpointing packing completions
H100 orpo     full          fsdp2       checkpointing large_batch
A10G orpo     partial       cpu_offload context_parallel
H100 orpo     lisa          single      checkpointing
T4   orpo     lora          cpu_offload accumulation activation_offloading more_workers hsdp
H100 simpo    lora          fsdp2       checkpointing context_parallel hsdp
T4   simpo    full     cpu_offload accumulation activation_offloading context_parallel more_workers packing completions
A10G simpo    lora          single
A10G kto      lora          cpu_offload context_parallel
A10G kto      qlora         single      accumulation checkpointing
T4   kto      dora          fsdp2       accumulation activation_offloading more_workers hsdp packing completions
H100 kto      ia3           single
T4   reward   lora          fsdp2       checkpointing
H100 reward   dora          cpu_offload accumulation activation_offloading context_parallel more_workers hsdp packing
A10G reward   full          single
H100 reward   partial       single
A10G grpo     qlora         fsdp2       checkpointing more_workers hsdp
H100 grpo     ia3           cpu_offload
T4   grpo     partial       ddp         accumulation activation_offloading more_workers packing completions
A10G raft     lora          fsdp2       checkpointing
A10G raft     adalora       single      accumulation activation_offloading packing completions
T4   raft     ia3           cpu_offload hsdp
H100 raft     full          ddp         more_workers
A10G raft     lisa          single
A10G prune    lora          cpu_offload accumulation activation_offloading more_workers hsdp packing completions
T4   prune    dora          fsdp2
H100 prune    adalora       ddp         checkpointing more_workers
H100 prune    full          fsdp2
H100 atp      lora          cpu_offload hsdp
H100 atp      lora          fsdp2       checkpointing
A10G atp      dora          ddp         accumulation activation_offloading more_workers packing completions
T4   atp      adalora       ddp
A10G atp      partial       single
T4   embed    lora          fsdp2
A10G embed    dora          single      checkpointing
H100 embed    full          cpu_offload accumulation activation_offloading more_workers hsdp
H100 rerank   dora          fsdp2       checkpointing hsdp
T4   rerank   full          ddp         accumulation activation_offloading more_workers
A10G rerank   full          cpu_offload
H100 sft      lora          fsdp2       packing float32
T4   sft      qlora         fsdp2       checkpointing bfloat16
A10G sft      lora          single      eager
A10G dpo      lora          single      checkpointing adapted_head
"""


@dataclass(frozen=True)
class Case:
    gpu: str
    method: str
    adapter: str
    sharding: str
    options: tuple[str, ...] = ()

    @classmethod
    def parse(cls, name: str) -> Case:
        gpu, method, adapter, sharding, *options = name.replace("-", " ").split()
        return cls(gpu, method, adapter, sharding, tuple(options))

    @property
    def words(self) -> tuple[str, ...]:
        return self.gpu, self.method, self.adapter, self.sharding, *self.options

    @property
    def name(self) -> str:
        return "-".join(self.words)

    @property
    def settings(self) -> dict[str, Any]:
        """What adapter, sharding and options set in the job, by dotted path."""
        settings = {"train.per_device_train_batch_size": ROWS_PER_WORKER}
        settings |= ADAPTERS[self.adapter] | SHARDINGS[self.sharding]
        for option in self.options:
            settings |= (OPTIONS | UNPAIRED_OPTIONS)[option]
        return settings

    @property
    def is_checkpointed(self) -> bool:
        return self.settings.get("train.gradient_checkpointing", False)

    @property
    def keeps_attention(self) -> bool:
        return self.is_checkpointed and "activation_offloading" not in self.options and self.method not in POOLING

    @property
    def context_parallel(self) -> int:
        return self.settings.get("sharding.context_parallel", 1)


CASES = [Case.parse(line) for line in TABLE.strip().splitlines()]


def list_refusals(words: Collection[str]) -> list[str]:
    present = set(words)
    return [reason for reason, groups in REFUSED.items() if not any(map(present.isdisjoint, groups))]


def iterate_refused_cases() -> Iterator[tuple[str, Case]]:
    """For each reason and each word that it names, a case that is refused for that reason alone."""
    options = [(), *((option,) for option in OPTIONS)]
    candidates = [Case("H100", *words) for words in product(METHODS, ADAPTERS, SHARDINGS, options)]
    refusals = {case: list_refusals(case.words) for case in candidates}
    for reason, groups in REFUSED.items():
        unseen = set().union(*groups)
        for case in candidates:
            if refusals[case] == [reason] and not unseen.isdisjoint(case.words):
                unseen.difference_update(case.words)
                yield reason, case


def list_pairs(case: Case) -> set[tuple[str, str]]:
    """The pairs of words that `case` covers."""
    others = {case.gpu, case.adapter, case.sharding, *case.options}
    if "activation_offloading" in others:  # with it, a checkpointed layer keeps no attention
        others.discard("checkpointing")
    groups = {word: " or ".join(group) for group in ALIKE for word in group}
    return {*combinations(sorted(others), 2), *((case.method, groups.get(word, word)) for word in others)}


def list_missing_pairs(cases: Collection[Case]) -> set[tuple[str, str]]:
    """The pairs that some accepted job has, and none of `cases`."""
    wanted = set()
    for words in product(METHODS, ADAPTERS, SHARDINGS):
        if list_refusals(words):
            continue
        # Only offloading hides another option, so two cases have all that these words allow.
        options = tuple(option for option in OPTIONS if not list_refusals((*words, option)))
        without_offloading = tuple(option for option in options if option != "activation_offloading")
        for gpu, chosen in product(GPUS, (options, without_offloading)):
            wanted |= list_pairs(Case(gpu, *words, chosen))
    return wanted.difference(*map(list_pairs, cases))
