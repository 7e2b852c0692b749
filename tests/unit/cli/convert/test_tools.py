"""What each tool's keys and defaults become."""

import json
from pathlib import Path

import pytest

from lmray.cli.convert.program import convert_file
from lmray.config import dump
from lmray.config.tree import get_value
from lmray.errors import ConfigError

FACTORY = "model_name_or_path: owner/llama\ndo_train: true\ndataset: faq\n"
V1 = "model: Qwen/Qwen3-0.6B\ntrain_dataset: data/half.yaml\n"
FULL = FACTORY + "finetuning_type: full\n"
AXOLOTL = "base_model: owner/llama\nlearning_rate: 2e-4\n"
ALPACA = AXOLOTL + "datasets: [{path: data/faq.jsonl, type: alpaca}]\n"
SIMPO = AXOLOTL + "rl: simpo\ndatasets: [{path: a/b, type: chat_template.argilla_chat}]\n"
TRL = "model_name_or_path: owner/llama\n"
LMFLOW = "python examples/finetune.py --model_name_or_path owner/llama --dataset_path data/lmflow.json "


def trl(command: str, data: str) -> str:
    return f"# trl {command} --config config.yaml\n{TRL}datasets: [{{path: json, data_files: data/{data}.jsonl}}]\n"


GRPO = trl("grpo", "pairs") + "reward_funcs: [a.b]\n"
BEST = "val_size: 0.1\neval_strategy: steps\neval_steps: 5\nload_best_model_at_end: true\n"
CASES = {
    FACTORY: "adapter.r=8 adapter.lora_alpha=16 train.learning_rate=5e-5 train.lr_scheduler_type.name=linear "
    "train.warmup_ratio=0 train.num_train_epochs=3 train.gradient_checkpointing=true train.seed=42 "
    "data.max_length=2048 data.over_long=truncate data.mask_after_eos=false adapter.target_parameters=[] "
    "model.split_special_tokens=false data.train.0.source=data/dataset_info.json:faq",
    FACTORY + "lora_rank: 4\nlora_rank: 32\nmax_samples: 3\ntrain_on_prompt: yes\npacking: no\nval_size: 0.1": (
        "adapter.lora_alpha=64 data.train.0.max_rows=3 data.train.0.assistant_only_loss=false data.packing=false "
        "data.eval.split=0.1"
    ),
    FACTORY + "stage: dpo\npref_loss: simpo\nlora_dropout: 0.1": (
        "method.name=simpo method.beta=0.1 method.gamma=0.5 adapter.lora_dropout=0"
    ),
    FACTORY + "stage: rm\nquantization_bit: 4": "method.name=reward data.mask_after_eos=true model.quantization=nf4",
    FACTORY + "stage: pt\ndataset: corpus\nfinetuning_type: full\npure_bf16: true": (
        "method.name=pretrain adapter.master_weights=never model.dtype=bfloat16 train.router_aux_loss_coef=0"
    ),
    FACTORY + "finetuning_type: freeze\nfreeze_trainable_layers: -1": 'adapter.train_layers=["*.layers.0"]',
    FACTORY + "dataset: photos\ntemplate: qwen2_vl\nfreeze_vision_tower: false": (
        "model.vision.freeze_tower=false model.vision.processor_kwargs.size.longest_edge=589824"
    ),
    FACTORY + "lr_scheduler_type: constant\nwarmup_ratio: 0.1\nmax_grad_norm: 0\nadam_beta2: 0.95": (
        "train.warmup_ratio=0 train.max_grad_norm=1e9 train.optim.beta2=0.95"
    ),
    FACTORY + "lr_scheduler_type: cosine_with_min_lr\nlr_scheduler_kwargs: {min_lr: 2.5e-5}\nwarmup_steps: 7": (
        "train.lr_scheduler_type.min_lr_rate=0.5 train.warmup_steps=7"
    ),
    FULL + "use_galore: true\ngalore_layerwise: true\ngalore_update_interval: 50": "train.optim.name=galore_adamw "
    "train.optim.rank=16 train.optim.scale=2 train.optim.update_proj_gap=50 train.max_grad_norm=1e9",
    FULL + "use_apollo: true\napollo_scale_front: false": "train.optim.scale=32 train.max_grad_norm=1",
    FACTORY + "use_kt: true\nkt_config: {kt_expert_weight_format: bf16}": "adapter.target_parameters=null",
    FULL + "ray_num_workers: 16\ntensor_model_parallel_size: 4\npipeline_model_parallel_size: 2\n"
    "sequence_parallel: true": "resources.workers=2",
    V1: "adapter.name=full train.learning_rate=1e-4 train.lr_scheduler_type.name=constant train.weight_decay=0.01 "
    "data.train.0.weight=0.5 model.chat_template_kwargs.enable_thinking=false model.dtype=float32 "
    "model.split_special_tokens=true train.gradient_checkpointing=true",
    V1 + "dp_size: 2\ncp_size: 2\nglobal_batch_size: 12\nmicro_batch_size: 2\n"
    "dist_config: {name: fsdp2, offload_params: true}\nbatching_strategy: dynamic_padding_free": "resources.workers=2 "
    "train.gradient_accumulation_steps=3 sharding.cpu_offload=true model.dtype=bfloat16 data.packing=true",
    V1 + "train_dataset: data/pairs.yaml\npeft_config: {name: lora, r: 4}\nquant_config: {name: bnb}": (
        "method.name=dpo adapter.r=4 adapter.lora_alpha=16 adapter.lora_dropout=0.05 model.quantization=nf4"
    ),
    V1 + "peft_config: {name: freeze, freeze_trainable_layers: 3, freeze_trainable_modules: all}": "adapter.last_n=3",
    SIMPO + "cpo_alpha: 0": "method.name=simpo method.beta=0.1 method.gamma=0.5",
    ALPACA
    + "batch_size: 8\nmicro_batch_size: 2\nfp16: true": "train.gradient_accumulation_steps=4 model.dtype=float16",
    ALPACA + "dp_shard_size: 2\nexpert_parallel_size: 2\ncontext_parallel_size: 2": "resources.workers=4",
    ALPACA + "adapter: lora\npeft: {loftq_config: {loftq_bits: 4}}": "adapter.init_lora_weights=loftq",
    ALPACA + "unfrozen_parameters: ['blocks.[0-7].']": 'adapter.train_layers=["blocks.[0-7].*"]',
    ALPACA: "adapter.name=full adapter.master_weights=never model.chat_template=alpaca data.max_length=512 "
    "data.over_long=drop train.per_device_train_batch_size=1 train.lr_scheduler_type.name=cosine "
    "train.warmup_ratio=0.03 train.num_train_epochs=1 data.mask_after_eos=true",
    ALPACA + "adapter: qlora\nload_in_4bit: true\nlora_r: 4\nlora_target_linear: true\nfsdp: [full_shard]": (
        "model.quantization=nf4 adapter.target_modules=all-linear sharding.name=fsdp2"
    ),
    ALPACA + "optimizer: adamw_bnb_8bit\ndp_shard_size: 4\ndp_replicate_size: 2\n"
    "fsdp_config: {fsdp_offload_params: true, reshard_after_forward: false, activation_checkpointing: true}": (
        "train.optim.name=adamw_torch sharding.cpu_offload=true sharding.reshard_after_forward=false "
        "train.gradient_checkpointing=true resources.workers=8 adapter.master_weights=auto"
    ),
    ALPACA + "val_set_size: 0.1\neval_steps: 5\nearly_stopping_patience: 2\nspecial_tokens: {eos_token: </s>}": (
        "train.load_best_model_at_end=true train.early_stopping_patience=2 model.vocabulary.eos_token=</s>"
    ),
    AXOLOTL + "chat_template: llama3\ndatasets: [{path: owner/chats, split: 'train[:1%]', type: chat_template, "
    "field_messages: talk, message_property_mappings: {role: from, content: value}}]": (
        "data.train.0.source=hf:owner/chats:train[:1%] data.train.0.mapping.conversations=talk "
        "model.chat_template=llama3"
    ),
    AXOLOTL + "rl: ipo\nrl_beta: 0.5\ndatasets: [{path: owner/pairs, type: chatml.intel}]": (
        "method.loss=ipo method.beta=0.5 data.train.0.mapping.prompt=question model.chat_template=chatml"
    ),
    AXOLOTL + "datasets: [{path: a/b, data_files: [c.json], revision: v1, type: completion}]": (
        "data.train.0.source=https://huggingface.co/datasets/a/b/resolve/v1/c.json data.train.0.mapping.name=text"
    ),
    trl("sft", "chats"): "data.train.0.assistant_only_loss=false train.learning_rate=2e-5 adapter.name=full "
    "model.dtype=bfloat16 adapter.master_weights=auto data.max_length=1024 train.gradient_checkpointing=true",
    trl("sft", "chats") + "assistant_only_loss: true\nuse_peft: true": "data.train.0.assistant_only_loss=true "
    'adapter.r=16 adapter.lora_dropout=0.05 adapter.target_modules=["q_proj","v_proj"]',
    trl("sft", "strings"): "data.train.0.assistant_only_loss=true model.chat_template=plain",
    trl("sft", "text") + "packing: true\npacking_strategy: wrapped": "method.name=pretrain",
    trl("dpo", "pairs") + "use_peft: true\nlabel_smoothing: 0.1\naccelerate_config: zero3": "train.learning_rate=1e-6 "
    "adapter.lora_dropout=0 method.label_smoothing=0 sharding.stage=3 resources.workers=8",
    trl("reward", "pairs"): "train.learning_rate=1e-4 data.over_long=drop",
    trl("grpo", "pairs") + "reward_funcs: [own.rewards.score]\nreward_weights: [2]\nnum_processes: 2\n"
    "gradient_accumulation_steps: 3\nnum_generations: 4\nscale_rewards: false": "method.num_prompts=12 "
    "method.rewards.0.function=own.rewards:score method.rewards.0.weight=2 method.scale_rewards=none",
    GRPO + "use_peft: true\nuse_vllm: true\nvllm_mode: server": "method.engine.name=vllm resources.rollout_workers=1 "
    "method.max_staleness=0",
    GRPO + "use_vllm: true\nvllm_mode: server": "method.engine.name=native resources.rollout_workers=0",
    GRPO + "use_peft: true\nuse_vllm: true\nvllm_mode: colocate": "method.engine.name=native",
    GRPO + "use_peft: true\nmax_staleness: 4\nweight_sync_steps: 1\nqueue_maxsize: 64": "method.max_staleness=1 "
    "method.engine.name=vllm resources.rollout_workers=1",
    LMFLOW + "--use_qlora 1 --bf16 --output_dir $OUT": "adapter.lora_alpha=32 adapter.lora_dropout=0.1 "
    "model.quantization=nf4 data.max_length=1024 model.dtype=bfloat16",
    "CUDA_VISIBLE_DEVICES=0,1,2 " + LMFLOW + "--use_lisa=1 --disable_group_texts 0": (
        "adapter.name=lisa method.name=pretrain resources.workers=3 model.dtype=float32"
    ),
    "torchrun --nproc_per_node 4 --nnodes 2 " + LMFLOW[7:].replace("finetune", "reward_modeling"): (
        "method.name=reward resources.workers=8"
    ),
    FACTORY + BEST + "stage: rm\nmetric_for_best_model: accuracy\ngreater_is_better: true": (
        "train.metric_for_best_model=eval.preference_accuracy train.load_best_model_at_end=true"
    ),
    AXOLOTL + "rl: dpo\ndatasets: [{path: owner/pairs, type: chatml.intel}]\nval_set_size: 0.1\neval_steps: 5\n"
    "early_stopping_patience: 2\nmetric_for_best_model: eval_rewards/margins": (
        "train.metric_for_best_model=eval.preference_margin train.early_stopping_patience=2"
    ),
}
REFUSED = {
    FACTORY + BEST + "metric_for_best_model: accuracy": "metric_for_best_model",
    FACTORY + BEST + "greater_is_better: true": "greater_is_better",
    FACTORY + "template: unheard_of": "template",
    FACTORY + "dataset: clips": "dataset",
    FACTORY + "dataset_dir: elsewhere": "dataset_dir",
    FACTORY + "stage: pt": "dataset",
    FACTORY + "stage: dpo\npref_ftx: 0.1": "pref_ftx",
    FACTORY + "finetuning_type: oft": "finetuning_type",
    FACTORY + "ignore_pad_token_for_loss: false": "ignore_pad_token_for_loss",
    FACTORY + "deepspeed: missing.json": "deepspeed",
    FACTORY + "optim: sgd\nadam_beta1: 0.8": "adam_beta1",
    FACTORY + "early_stopping_steps: 3": "early_stopping_steps",
    FACTORY + "model_name_or_path: owner/llama-AWQ": "model_name_or_path",
    FACTORY + "resize_vocab: true": "resize_vocab",
    FACTORY + "use_galore: true": "use_galore",
    FULL + "use_galore: true\nadam_beta2: 0.9": "use_galore",
    FULL + "use_apollo: true\napollo_scale_type: tensor": "apollo_scale_type",
    FACTORY + "use_kt: true\nlora_dropout: 0.1": "use_kt",
    FACTORY + "use_kt: true\nkt_weight_path: int8": "kt_weight_path",
    FACTORY + "use_distributed_optimizer: true": "use_distributed_optimizer",
    **{V1 + f"train_dataset: data/{name}.yaml": "train_dataset" for name in ("native", "lost", "typo")},
    FACTORY + "tensor_model_parallel_size: 2": "tensor_model_parallel_size",
    V1 + "batching_strategy: dynamic_batching": "batching_strategy",
    V1 + "micro_batch_size: 2\nglobal_batch_size: 3": "global_batch_size",
    V1 + "peft_config: lora": "peft_config",
    V1 + "peft_config: {name: freeze, unheard_of: 1}": "peft_config.unheard_of",
    SIMPO: "cpo_alpha",
    AXOLOTL + "rl: orpo\norpo_alpha: 0.2\ndatasets: [{path: a/b, type: chat_template.argilla}]": "rl",
    ALPACA + "batch_size: 8\ngradient_accumulation_steps: 2": "batch_size",
    ALPACA + "plugins: [own.Plugin]": "plugins",
    ALPACA + "unfrozen_parameters: ['layers.1[0-9]+']": "unfrozen_parameters",
    ALPACA + "adapter: lora\nlora_target_linear: true\nlora_target_modules: [lm_head]": "lora_target_modules",
    ALPACA + "test_datasets: [{path: data/chats.jsonl, type: chat_template}]": "test_datasets.0.type",
    AXOLOTL + "datasets: [{path: a/b, type: chat_template, roles_to_train: [user]}]": "datasets.0.roles_to_train",
    AXOLOTL + "datasets: [{path: a/b, type: chat_template, train_on_eos: none}]": "datasets.0.train_on_eos",
    AXOLOTL + "chat_template: qwen3\ndatasets: [{path: a/b, type: chat_template}]": "chat_template",
    AXOLOTL + "datasets: [{path: data/faq.jsonl, type: alpaca, split: 'train[:9]'}]": "datasets.0.split",
    trl("sft", "chats") + "loss_type: dft": "loss_type",
    trl("dpo", "pairs") + "loss_type: [sigmoid, sft]": "loss_type",
    trl("grpo", "pairs") + "reward_funcs: [a.b]\ntemperature: 0.7": "temperature",
    GRPO + "max_staleness: 4": "max_staleness",
    GRPO + "use_peft: true\nmax_staleness: 1\nweight_sync_steps: 4": "weight_sync_steps",
    LMFLOW + "--use_customized_optim 1": "use_customized_optim",
}


def parse(text: str):
    try:
        return json.loads(text)
    except ValueError:
        return text


@pytest.mark.parametrize("config", CASES, ids=range(len(CASES)))
def test_translation(convert, config):
    tree = dump(convert(config)[0])
    expected = {field: parse(value) for field, _, value in (item.partition("=") for item in CASES[config].split())}
    assert {field: get_value(tree, field.split(".")) for field in expected} == expected


@pytest.mark.parametrize("config", REFUSED, ids=REFUSED.values())
def test_a_key_that_changes_what_is_learned_is_refused_unless_forced(convert, config):
    with pytest.raises(ConfigError) as caught:
        convert(config)
    refused, _ = caught.value.problems
    assert refused.found.startswith(f"`{REFUSED[config]}") and "nearest" in (refused.hint or "")
    assert f"#   {REFUSED[config]}" in convert(config, force=True)[1].partition("UNSUPPORTED")[2]


@pytest.mark.parametrize(
    ("config", "fact"),
    [
        (ALPACA + "fp8: true", "FP8"),
        (ALPACA + "optimizer: adamw_torch_4bit", "4 bits"),
        (FULL + "use_galore: true", "embeddings"),
        (FACTORY + "add_tokens: <a>", "new tokens"),
    ],
    ids=lambda value: value[-12:],
)
def test_an_inexact_translation_is_stated_in_the_job_and_in_the_findings(convert, config, fact):
    assert fact in convert(config)[1].partition("Differences")[2].partition("No effect")[0]
    assert any(line.startswith("differs") and fact in line for line in convert_file("config.yaml").findings)


def test_gpus_that_share_a_batch_become_one_worker(convert):
    assert convert(ALPACA + "context_parallel_size: 4", workers=8)[0].resources.workers.max == 2


def test_a_deepspeed_file_beside_the_tool_sets_stage_offloading_and_clipping(convert):
    zero = {"stage": 3, "offload_optimizer": {"device": "cpu"}}
    Path("zero.json").write_text(json.dumps({"zero_optimization": zero, "gradient_clipping": 0.5}))
    job, _ = convert(FACTORY + "deepspeed: zero.json")
    assert (job.sharding.stage, job.sharding.offload_optimizer, job.train.max_grad_norm) == (3, "cpu", 0.5)
    Path("zero.json").write_text(json.dumps({"zero_optimization": zero, "scheduler": {"type": "WarmupLR"}}))
    with pytest.raises(ConfigError, match="scheduler"):
        convert(FACTORY + "deepspeed: zero.json")


def test_a_script_combines_its_accelerate_config_its_yaml_and_its_overrides(convert):
    Path("launch.yaml").write_text("num_processes: 8\nmixed_precision: fp16\nfsdp_config: {fsdp_offload_params: true}")
    job, _ = convert(f"accelerate launch --config_file launch.yaml --num_processes 2 {LMFLOW[7:]}", "run.sh")
    assert (job.resources.workers.max, job.model.dtype, job.sharding.cpu_offload) == (2, "float16", True)
    Path("base.yaml").write_text(FACTORY + "lora_rank: 2\nseed: 1")
    job, _ = convert("llamafactory-cli train base.yaml lora_rank=4", "run.sh", workers=3)
    assert (job.adapter.r, job.train.seed, job.resources.workers.max) == (4, 1, 3)
