"""Gives an endpoint's `engine: vllm` the defaults of its GPUs: which GPUs those are, and which adapters may come.

The driver imports this file, so what needs torch is imported where it is used.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from lmray.common.units import human_bytes
from lmray.errors import ArtifactError
from lmray.inference.engines._vllm.defaults import GIB, Gpu, GpuDefaults, choose_lora_rank, list_open_fields
from lmray.inference.engines.base import EngineConfig
from lmray.inference.engines.vllm import Vllm
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.scheduling.queue import NodeSpec
from lmray.serve.engine_choice import EngineChoice, get_preferred_engine
from lmray.serve.fallbacks import MATCHES_NOTHING
from lmray.serve.plan import ServePlan
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.artifacts.stages import STAGES
from lmray.store.storage.store import Store

GPU_MEMORY_GIB = {
    "T4": (14.5,),
    "V100": (15.7, 31.7),
    "L4": (22,),
    "A10": (22,),
    "A10G": (22,),
    "A40": (44,),
    "L40": (44,),
    "L40S": (44,),
    "A100": (39, 79),
    "A100-40G": (39,),
    "A100-80G": (79,),
    "H100": (79,),
    "H20": (94,),
    "RTX-PRO-6000": (94,),
    "H200": (139,),
    "B200": (178,),
    "GB200": (178,),
    "B300": (267,),
    "GB300": (267,),
    "AMD-Instinct-MI300X-OAM": (191,),
}
"""By Ray's accelerator type, the memory that each of its variants reports, rounded down."""
WITHOUT_BFLOAT16 = ("T4", "V100")


def has_gpu_defaults(job: SingleModelJob) -> bool:
    if get_preferred_engine(job) == "vllm":
        return True
    return job.resources.num_gpus > 0 and bool(list_open_fields(job.engine))


def list_possible_gpus(job: SingleModelJob, nodes: Sequence[NodeSpec] | None) -> list[Gpu]:
    """What the smallest GPU that a replica may get can be, smallest first. `nodes`: those that the cluster has or may
    add; None for this machine."""
    if not has_gpu_defaults(job):
        return []
    if (local := _find_own_gpu(job, nodes)) is not None:
        return [local]

    names = _list_gpu_types(job, nodes)
    known = sorted(name for name in names if name is not None and name in GPU_MEMORY_GIB)
    has_bfloat16 = not any(name in WITHOUT_BFLOAT16 for name in known)
    if known and len(known) == len(names):
        name = min(known, key=GPU_MEMORY_GIB.__getitem__)
        limit = min(GPU_MEMORY_GIB[one][-1] for one in known)
        sizes = [size for size in GPU_MEMORY_GIB[name] if size <= limit]
        return [Gpu(name, int(size * GIB), has_bfloat16) for size in sizes]
    sizes = sorted({size for variants in GPU_MEMORY_GIB.values() for size in variants})
    return [Gpu("", int(size * GIB), has_bfloat16) for size in sizes]


def find_largest_gpu(job: SingleModelJob, nodes: Sequence[NodeSpec] | None) -> Gpu | None:
    """The best GPU that a replica may get; None if it gets none, or may get one of unknown size."""
    if not job.resources.num_gpus:
        return None
    if (local := _find_own_gpu(job, nodes)) is not None:
        return local

    names = _list_gpu_types(job, nodes)
    known = sorted(name for name in names if name is not None and name in GPU_MEMORY_GIB)
    if not known or len(known) < len(names):
        return None
    name = max(known, key=lambda name: GPU_MEMORY_GIB[name][-1])
    has_bfloat16 = any(name not in WITHOUT_BFLOAT16 for name in known)
    return Gpu(name, int(GPU_MEMORY_GIB[name][-1] * GIB), has_bfloat16)


def _list_gpu_types(job: SingleModelJob, nodes: Sequence[NodeSpec] | None) -> set[str | None]:
    if job.resources.accelerator_type is not None or not nodes:
        return {job.resources.accelerator_type}
    request = job.request_resources()
    return {node.accelerator_type for node in nodes if request.count_workers(node)}


def _find_own_gpu(job: SingleModelJob, nodes: Sequence[NodeSpec] | None) -> Gpu | None:
    """This machine's GPU, if the replicas run here and the job names no type of known size."""
    is_named = job.resources.accelerator_type in GPU_MEMORY_GIB
    is_here = nodes is None or len(nodes) == 1
    return _find_local_gpu() if is_here and not is_named else None


def _find_local_gpu() -> Gpu | None:
    import torch

    from lmray.scheduling.resources.hardware import get_local_machine

    machine = get_local_machine()
    if not machine.gpu_memory_bytes:
        return None
    return Gpu(torch.cuda.get_device_name(0), machine.gpu_memory_bytes, machine.gpu_bfloat16)


def takes_fine_tuned_models(job: SingleModelJob, model_name: str) -> bool:
    return job.fine_tuning is not None and model_name in (job.fine_tuning.base_models or (model_name,))


def find_lora_rank(job: SingleModelJob, model_name: str, store: Store) -> int | None:
    """The `max_lora_rank` for the adapters of `job`; None if it can never load one. An admin can load only those that
    the job names or matches."""
    served = [adapter for adapter in job.adapters if not adapter.merged]
    has_teams = takes_fine_tuned_models(job, model_name)
    if not served and not has_teams:
        return None
    if "max_lora_rank" not in list_open_fields(job.engine):
        return job.engine.lora_rank_limit

    artifacts = Artifacts(store)
    ranks = []
    for adapter in served:
        if adapter.is_pattern:
            continue
        ranks.append(_read_rank(artifacts.find(ArtifactRef(adapter.artifact, adapter.stage)), store))
        if adapter.canary is not None:
            with suppress(ArtifactError):  # its stage is empty
                ranks.append(_read_rank(artifacts.find(ArtifactRef(adapter.artifact, adapter.canary.stage)), store))
    may_change = any(one.is_pattern or one.canary or one.stage is None or one.stage in STAGES for one in served)
    may_change |= job.initialize_stages  # a check has versions in place of the stages that are still empty
    return choose_lora_rank(job.engine, ranks, may_grow=has_teams or may_change)


def _read_rank(artifact: Artifact, store: Store) -> int:
    """The highest rank of the adapter's layers; 0 for an invalid config, which the engine reports."""
    with suppress(KeyError, ValueError, TypeError, AttributeError):
        config = json.loads(store.get(f"objects/{artifact.files['adapter_config.json']['sha256']}") or b"")
        return int(max([config.get("r", 0), *(config.get("rank_pattern") or {}).values()]))
    return 0


def count_loras(job: SingleModelJob, model_name: str) -> int:
    """The adapters that may have requests on a replica of `job` at the same time."""
    has_pattern = any(adapter.is_pattern and adapter != MATCHES_NOTHING for adapter in job.adapters)
    if has_pattern or takes_fine_tuned_models(job, model_name):
        return job.engine.max_adapters
    return _count_named_loras(job.adapters)


def _count_named_loras(served: Sequence[ServedAdapter]) -> int:
    named = [adapter for adapter in served if not adapter.merged and not adapter.is_pattern]
    num_canaries = sum(adapter.canary is not None for adapter in named)
    # After a promotion, the old version finishes its requests beside the new version.
    return len(named) + num_canaries + 1


def size_cpu_loras(engine: EngineConfig, plan: ServePlan) -> EngineConfig:
    """`engine` with a `max_loras` for the adapters of `plan`, unless the job or a GPU has set that field. No memory
    estimate limits the slots on CPUs, so only the adapters that the job names are counted."""
    if not isinstance(engine, Vllm) or "max_loras" not in list_open_fields(engine) or plan.gpu_defaults is not None:
        return engine
    num_loras = min(_count_named_loras(plan.served), engine.max_adapters)
    if num_loras <= engine.max_loras:
        return engine
    return engine.model_copy(update={"max_loras": num_loras})


def apply_defaults(job: SingleModelJob, defaults: GpuDefaults | None) -> SingleModelJob:
    """`job` with these values in its engine."""
    if defaults is None:
        return job
    return job.model_copy(update={"engine": job.engine.model_copy(update=defaults.values)})


def apply_choice(job: SingleModelJob, choice: EngineChoice | None) -> SingleModelJob:
    """`job` with the chosen engine in place of `auto`."""
    return job if choice is None else job.model_copy(update={"engine": choice.engine})


def apply_length(job: SingleModelJob, length: int | None) -> SingleModelJob:
    """`job` with a plan's `chosen_length` in its engine."""
    if length is None:
        return job
    return job.model_copy(update={"engine": job.engine.model_copy(update={"max_length": length})})


def resolve_engine(job: SingleModelJob, plan: ServePlan) -> SingleModelJob:
    """`job` with the engine that the replicas of `plan` run."""
    job = apply_length(apply_choice(job, plan.engine_choice), plan.chosen_length)
    job = apply_defaults(job, plan.gpu_defaults)
    return job.model_copy(update={"engine": size_cpu_loras(job.engine, plan)})


def get_engine_name(job: SingleModelJob, plan: ServePlan) -> str:
    """The engine that runs, also where the job says `auto`."""
    name = apply_choice(job, plan.engine_choice).engine.name
    if name not in ("auto", "native"):
        return name
    return "pooling" if plan.pooling else "native"


def resolve_job(job: ServeJob, plans: Mapping[str, ServePlan]) -> ServeJob:
    """`job` with the engines that its base models run with. `plans`: by the keys of `job.split()`."""
    engines = {key: resolve_engine(one, plans[key]).engine for key, one in job.split().items()}
    if not job.models:
        return job.model_copy(update={"engine": engines[""]})
    models = tuple(entry.model_copy(update={"engine": engines[entry.name]}) for entry in job.models)
    return job.model_copy(update={"models": models})


def describe_defaults(defaults: GpuDefaults | None) -> tuple[dict[str, Any], list[str]]:
    """The JSON value and the lines of `lmray check`."""
    if defaults is None or not defaults.values:
        return {}, []
    gpu = defaults.gpu
    values = ", ".join(f"{name} {value}" for name, value in defaults.values.items())
    size = human_bytes(gpu.memory_bytes)
    lines = [f"engine     {values}: the defaults for {gpu.name or 'a GPU'} of {size}"]
    if not gpu.name:
        lines.append(
            "           assumed as the smallest that holds the model; `resources.accelerator_type` names yours"
        )
    return {"engine_defaults": defaults.values}, lines
