"""Workers and sharding, from launcher options, accelerate and DeepSpeed configs, and FSDP settings."""

from __future__ import annotations

import math
import re
from itertools import chain
from pathlib import Path
from typing import Any

from lmray.cli.convert.conversion import Conversion, Tables
from lmray.cli.convert.training_args import NO_CLIPPING
from lmray.config.reader import parse_document, read_config_text
from lmray.job import TrainJob

TABLES = Tables(
    no_effect={
        "launcher.*_port launcher.*_ip launcher.*_addr launcher.*_rank launcher.rdzv_* launcher.same_network "
        "launcher.compute_environment launcher.debug launcher.downcast_bf16 launcher.main_training_function "
        "launcher.tpu_* launcher.gpu_ids launcher.num_machines launcher.enable_cpu_affinity launcher.standalone "
        "launcher.multi_gpu launcher.distributed_type launcher.hostfile launcher.CUDA_VISIBLE_DEVICES "
        "launcher.config_file launcher.max_restarts launcher.tee launcher accelerate_config main_process_port "
        "num_machines": "Ray starts and connects the workers",
        "fsdp_* launcher.fsdp_config.* launcher.deepspeed_config.zero3_* "
        "launcher.deepspeed_config.deepspeed_multinode_launcher": "lmray wraps, loads and saves shards in its own way",
    },
    unsupported={
        "launcher.deepspeed_config.gradient_*": "`train.gradient_accumulation_steps` and `train.max_grad_norm`",
        "parallelism_config launcher.parallelism_config": "`sharding: fsdp2` on the data-parallel workers",
    },
)
TRL_LAUNCHERS: dict[str, dict[str, Any]] = {
    "single_gpu": {"num_processes": 1},
    "multi_gpu": {},
    **{f"fsdp{version}": {"fsdp_config": {"fsdp_version": version}} for version in (1, 2)},
    **{f"zero{stage}": {"deepspeed_config": {"zero_stage": stage}} for stage in (1, 2, 3)},
}
"""The accelerate configs that come with TRL; all but the first start 8 processes."""
DATA_PARALLEL_KEYS = (("dp_shard_size", "dp_replicate_size", "expert_parallel_size"), ("dp_size",))
"""Keys whose product is the number of data-parallel processes, if the first is set."""
MODEL_PARALLEL_KEYS = (
    ("context_parallel_size", "sequence_parallel_degree", "cp_size"),
    ("tensor_parallel_size", "tensor_model_parallel_size"),
    ("pipeline_model_parallel_size",),
)
"""The tools' names for each degree of parallelism in which several GPUs compute the same batch."""
WORKER_KEYS = (
    ("num_processes",),
    ("launcher.num_processes",),
    ("ray_num_workers",),
    *DATA_PARALLEL_KEYS,
)
"""Keys whose product is the number of processes on all nodes, if the first is set."""
PER_NODE_KEYS = ("launcher.nproc_per_node", "launcher.NPROC_PER_NODE", "launcher.num_gpus")
DEVICE_KEYS = ("launcher.include", "launcher.CUDA_VISIBLE_DEVICES", "env.CUDA_VISIBLE_DEVICES")
NODE_KEYS = tuple(
    f"launcher.{name}" for name in ("nnodes", "MAX_NNODES", "NNODES", "num_nodes", "num_machines", "hostfile")
)


def read_launcher(c: Conversion) -> None:
    """Adds the keys of the accelerate config that the command names, as `launcher.*`."""
    key = "accelerate_config" if c.has("accelerate_config") else "launcher.config_file"
    if not c.has(key):
        return
    if (path := c.config.find_path(str(c.get(key)))) is not None and Path(path).is_file():
        c.config.add_yaml(read_config_text(Path(path)), path, prefix="launcher.")
    elif (settings := TRL_LAUNCHERS.get(str(c.get(key)))) is not None:
        named = {f"launcher.{name}": value for name, value in ({"num_processes": 8} | settings).items()}
        c.config.values |= named
    else:
        c.refuse(key, "none, as this file was not found; convert in the folder in which the tool is started")


def translate_workers(c: Conversion, workers: int | None) -> None:
    """`workers`: the user's count of GPUs, which overrides the config's."""
    counted = [keys for keys in WORKER_KEYS if c.has(keys[0]) and str(c.get(keys[0])).isdecimal()]
    if workers is not None:
        c.put("resources.workers", workers, comment="--workers")
    elif counted:
        c.put("resources.workers", math.prod(c.get_number(key, 1) for key in counted[0]), *counted[0])
    else:
        _count_gpus(c)
    _translate_model_parallelism(
        c, is_data_parallel=workers is None and any(keys in DATA_PARALLEL_KEYS for keys in counted[:1])
    )
    c.ignore(" ".join(chain(*WORKER_KEYS, PER_NODE_KEYS, NODE_KEYS, DEVICE_KEYS[:1])), "another count is used")
    on_cpu = [key for key in ("use_cpu", "no_cuda", "launcher.use_cpu", "launcher.cpu") if c.has(key)]
    gpus = int(not any(map(c.is_on, on_cpu)))
    c.put("resources.gpus_per_worker", gpus, *on_cpu, comment="0 trains on the CPU" if gpus else "")


def _count_gpus(c: Conversion) -> None:
    """The workers as nodes times GPUs per node. A factor that only the running script knows is a listed difference."""
    hint = f"if {c.config.tool} ran on N GPUs in all, `--workers N` keeps the effective batch size"
    if key := next((key for key in PER_NODE_KEYS if str(c.get(key)).isdecimal()), ""):
        gpus = c.get_number(key)
    else:
        key = next(filter(c.has, DEVICE_KEYS), "")
        gpus = len(re.findall(r"(?:^|[:,]) ?(\d+)(?=$|[,@])", str(c.get(key, ""))))
    nodes = next((name for name in NODE_KEYS if name in c.config.values and key != "launcher.include"), "")
    is_known = not nodes or (str(c.get(nodes)).isdecimal() and nodes != "launcher.MAX_NNODES")
    workers = max(gpus, 1) * (c.get_number(nodes, 1) if is_known else 1)
    c.put("resources.workers", workers, key, nodes, comment="" if gpus else "the config does not say")
    if not gpus:
        c.note(f"the job has 1 worker{' per node' if workers > 1 else ''}; {hint}")
    if not is_known:
        c.note(f"the job has the workers of one node, as `{nodes.removeprefix('launcher.')}` gives no number; {hint}")


def _translate_model_parallelism(c: Conversion, *, is_data_parallel: bool) -> None:
    """One worker for each group of GPUs that shares a batch. `is_data_parallel`: the workers count groups already."""
    keys = [key for names in MODEL_PARALLEL_KEYS for key in names if c.get_number(key) > 1]
    if keys:
        degree = math.prod(max(1, *map(c.get_number, names)) for names in MODEL_PARALLEL_KEYS)
        workers = c.fields["resources.workers"] if is_data_parallel else max(1, c.fields["resources.workers"] // degree)
        c.put("resources.workers", workers, *keys, comment=f"one for every {degree} GPUs")
        c.note(f"one worker computes the batch that {degree} GPUs share there, which takes more memory")
    c.ignore(" ".join(key for names in MODEL_PARALLEL_KEYS for key in names), "off, or at its default")


def translate_sharding(c: Conversion) -> None:
    fsdp = [*c.open("fsdp_config"), *c.open("launcher.fsdp_config")]
    fsdp += [key for key in c.config.values if key.startswith("dist_config.")]
    zero = c.open("launcher.deepspeed_config")
    prefix = "launcher.deepspeed_config."
    for key, field in (("gradient_accumulation_steps",) * 2, ("gradient_clipping", "max_grad_norm")):
        if c.get(prefix + key) in ("auto", c.fields.get(f"train.{field}", 1)):
            c.ignore(prefix + key, "the same as the job's")
    file = next(filter(c.is_on, ("deepspeed", f"{prefix}deepspeed_config_file")), None)
    if file is not None:
        _translate_deepspeed_file(c, file)
    elif zero:
        offload = {name: c.get(f"{prefix}offload_{name}_device") for name in ("optimizer", "param")}
        keys = (f"{prefix}zero_stage", f"{prefix}offload_optimizer_device", f"{prefix}offload_param_device")
        _translate_zero(c, c.get_number(keys[0], 2), offload, *keys)
    elif fsdp or c.is_on("fsdp"):
        _translate_fsdp(c, fsdp)
    else:
        c.put("sharding.name", "auto", comment="chosen to fit")
    c.ignore("deepspeed fsdp", "off, or overridden by another key")


def _translate_fsdp(c: Conversion, keys: list[str]) -> None:
    def find(*names: str) -> list[str]:
        return [key for key in keys if key.rpartition(".")[2].removeprefix("fsdp_") in names]

    strategy = ["fsdp", *find("sharding_strategy", "reshard_after_forward")]
    words = " ".join(str(c.get(key)).lower() for key in strategy)
    if "no_shard" in words:
        c.put("sharding.name", "ddp", *strategy)
        return
    c.put("sharding.name", "fsdp2", *strategy, *find("version"), "fsdp_version")
    if re.search("shard_grad_op|zero2|false", words):
        c.put("sharding.reshard_after_forward", False, *strategy)
    if "offload" in words or any(map(c.is_on, find("offload_params"))):
        c.put("sharding.cpu_offload", True, "fsdp", *find("offload_params"))
    if any(map(c.is_on, find("activation_checkpointing"))):
        c.put("train.gradient_checkpointing", True, *find("activation_checkpointing"))


def _translate_zero(c: Conversion, stage: object, offload: dict[str, Any], *keys: str) -> None:
    c.put("sharding.name", "deepspeed" if stage else "ddp", *keys)
    if stage:
        c.put("sharding.stage", stage, keys[0])
        for name, device in offload.items():
            if device not in (None, "none") and (name == "optimizer" or stage == 3):
                c.put(f"sharding.offload_{name}", device, keys[0])


def _translate_deepspeed_file(c: Conversion, key: str) -> None:
    c.put("sharding.name", "auto", comment="chosen to fit")
    settings = c.get(key)
    path = None
    if not isinstance(settings, dict):
        if (path := c.config.find_path(str(settings))) is None:
            c.refuse(key, "`sharding: {name: deepspeed, stage: N}`, as this file was not found")
            return
        settings = parse_document(read_config_text(Path(path)), path, allow_duplicates=True).tree
    zero = _get_section(settings, "zero_optimization")
    offloads = {name: _get_section(zero, f"offload_{name}") for name in ("optimizer", "param")}
    _translate_zero(c, zero.get("stage", 0), {name: offload.get("device") for name, offload in offloads.items()}, key)
    for offload in offloads.values():
        if offload.get("device") == "nvme":
            c.put("sharding.nvme_path", offload.get("nvme_path"), key)
    if path is not None and zero.get("stage"):
        c.put("sharding.config", path, key)
    if (clipping := settings.get("gradient_clipping", 0)) != "auto":
        c.put("train.max_grad_norm", clipping or NO_CLIPPING, key, comment="DeepSpeed's `gradient_clipping`")
    optimizer = _get_section(settings, "optimizer")
    is_auto = optimizer.get("type") == "AdamW" and all(
        value == "auto" for value in _get_section(optimizer, "params").values()
    )
    if "scheduler" in settings or "tensor_parallel" in settings or (optimizer and not is_auto):
        instead = "a file without `optimizer`, `scheduler` and `tensor_parallel`, and the fields of `train`"
        c.refuse(key, instead)
    elif optimizer:
        c.put("train.optim.name", "adamw_torch", key)


def _get_section(settings: dict[str, Any], name: str) -> dict[str, Any]:
    return section if isinstance(section := settings.get(name), dict) else {}


def reconcile_sharding(c: Conversion, job: TrainJob) -> None:
    """Changes the sharding, or the optimizer's precision, where lmray cannot combine the two that the config names."""
    sharded = job.sharding.sharded_state
    optim = job.train.optim
    is_adamw = optim.name in ("adamw_8bit", "paged_adamw_8bit", "paged_adamw_32bit")
    conflicts = {
        "these quantized weights": job.model.quantization and "weights" in sharded and not job.can_shard_quantized,
        f"`{job.adapter.name}`": job.adapter.needs_unsharded_weights and "optimizer" in sharded,
        f"`{optim.name}`": not (optim.elementwise or is_adamw) and "optimizer" in sharded,
    }
    if conflict := next((name for name, applies in conflicts.items() if applies), None):
        fields = [field for field in c.fields if field.startswith("sharding.")]
        for field in fields:
            del c.fields[field]
        keys = [key for field in fields for key in c.origins.pop(field)]
        c.put("sharding.name", "ddp", *keys)
        c.note(f"each worker holds the full model, as `{job.sharding.name}` does not shard {conflict}")
    elif is_adamw and "optimizer" in sharded:
        c.put("train.optim.name", "adamw_torch")
        c.note(f"AdamW's state has 32 bits and is not paged, as `{job.sharding.name}` does not shard `{optim.name}`")
