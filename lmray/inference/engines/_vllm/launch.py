"""Checks a model against the engine `vllm`, and prepares its server. `engine` is the `Vllm` config throughout."""

from __future__ import annotations

import json
import math
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import torch

from lmray.common.folders import make_folder
from lmray.config.places import cache_root
from lmray.errors import ConfigError
from lmray.inference.engines._footprint import count_cache_bytes, count_stored_bytes
from lmray.inference.engines._images import ImageTokens
from lmray.inference.engines._remote.adapters import check_applied, list_adapted_modules
from lmray.inference.engines._remote.completions import TokenIdCodec
from lmray.inference.engines._remote.engine import RemoteSettings, describe_model
from lmray.inference.engines._vllm.arguments import (
    Parallelism,
    check_heads,
    check_num_gpus,
    choose_parallelism,
    has_option,
    read_sizes,
)
from lmray.inference.engines._vllm.engine import CpuEngine, CpuLoraEngine, VllmEngine, VllmPoolingEngine
from lmray.inference.engines._vllm.installation import Installation, find_installation
from lmray.inference.engines._vllm.start import VllmLaunch
from lmray.inference.engines._vllm.support import Support, TargetSupport
from lmray.inference.engines.base import (
    LOOPBACK,
    MAX_GPU_UTILIZATION,
    Capabilities,
    Placement,
    check_length,
    check_lora_rank,
    get_model_folder,
    get_vocab_size,
)
from lmray.models.experts import find_expert_layers
from lmray.models.hetero import HeteroConfig
from lmray.models.loading.adapter_folder import check_adapter_folder, describe_base
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.pooling.layout import MODULES, list_modules
from lmray.models.pooling.spec import PoolingTask, get_pooling_task, read_pooling_spec
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import sha256_json

if TYPE_CHECKING:
    from lmray.inference.engines._vllm.options import VllmOptions
    from lmray.models.types import HFModel

BASE_NAME = "lmray-base"
"""The base model's name on the server."""
_IMAGE_OPTIONS = {
    "--enable-scale-out": (),  # the route that takes token ids with images
    "--limit-mm-per-prompt": ('{"video": 0, "audio": 0}',),  # it would reserve memory for them
    "--allowed-media-domains": ("none.invalid",),  # without a list, it fetches from any host
}
_STACKED_EXPERTS = ("gpt_oss", "qwen3_5_moe", "qwen3_vl_moe", "gemma4")
"""Model types for which vLLM reads PEFT's LoRA on stacked experts without `--enable-mixed-moe-lora-format`."""
_POOLING_TYPES: dict[tuple[str, ...], str] = {("cls",): "CLS", ("mean",): "MEAN", ("lasttoken",): "LAST"}
"""vLLM's name for each pooling that it has. For any other it would silently take one of these."""

FOLDER = "vllm"
FLASHINFER_KERNELS = "~/.cache/flashinfer/cubins"
"""Where FlashInfer keeps downloaded kernels, unless its workspace is moved."""

UTILIZATION = "--gpu-memory-utilization"
CACHE_BYTES = "--kv-cache-memory-bytes"
BLOCK_TOKENS = 128
"""vLLM allocates the KV cache in blocks of up to this many tokens."""
OVERHEAD_BYTES = 3 * 2**30
"""Room for activations, CUDA graphs and adapters. If less is free, vLLM measures them and sizes its cache itself."""


def check(
    engine: VllmOptions, model: HFModel, adapters: Mapping[str, Path], installation: Installation | None = None
) -> None:
    check_length(model, engine.max_length)
    if isinstance(model.config, HeteroConfig):
        problem = "the model's layers differ in width, and vLLM cannot read such a config without custom code"
        raise ConfigError("engine.name", problem, hint="`engine: native`, or prune with another `shape`")
    check_heads(model.config.get_text_config(), read_sizes(engine.arguments).get("tensor", 1))
    if task := get_pooling_task(model.config):
        _check_pooling(get_model_folder(model), task)

    support = Support(model.config, installation, engine.arguments)
    support.check_model(with_lora=engine.max_adapters > 0)
    if not adapters:
        return

    layout = describe_base(model)
    for folder in adapters.values():
        adapter = check_adapter_folder(folder, layout)
        check_lora_rank(str(adapter.path), adapter.config, engine.max_lora_rank)
        check_applied(adapter, layout.parts)
        support.check_targets(str(adapter.path), list_adapted_modules(adapter))


def _check_pooling(folder: Path, task: PoolingTask) -> None:
    """Raises ConfigError for an embedder or a reranker whose outputs would not be those of sentence-transformers."""
    spec = read_pooling_spec(folder, task)
    hint = "use `engine: pooling`"
    if spec.modes and spec.modes not in _POOLING_TYPES:
        found = f"the model pools by {' and '.join(spec.modes)}, which vLLM cannot"
        raise ConfigError("engine.name", found, allowed="one of cls, mean and lasttoken", hint=hint)
    if task == "rerank" and "Pooling" in list_modules(folder):
        found = f"the reranker has an embedder's `Pooling` in {MODULES}, by which vLLM would pool"
        raise ConfigError("engine.name", found, hint=f"{hint}, or remove that file")
    # vLLM tokenizes a reranker's pairs itself.
    if task == "rerank" and (spec.lowercases or load_tokenizer(folder, chat=False).truncation_side == "left"):
        setting = "do_lower_case" if spec.lowercases else "truncation_side: left"
        raise ConfigError("engine.name", f"the reranker has `{setting}`, which vLLM does not apply", hint=hint)


def prepare(
    engine: VllmOptions,
    model: HFModel,
    placement: Placement,
    *,
    stop_token_ids: tuple[int, ...],
    threads: int,
) -> VllmLaunch:
    """Fetches the weights, and works out the command of this node's server."""
    installation = find_installation(engine.python)
    Support(model.config, installation, engine.arguments).check_model(with_lora=engine.max_adapters > 0)
    arguments = list_arguments(engine, model, placement)
    fetch_weights(get_model_folder(model))
    environment = make_environment(engine, installation, placement, threads)
    environment |= prepare_compile_cache(str(model.name_or_path), placement.device)

    described = describe_model(model)
    vocab_size = get_vocab_size(model)
    has_images = described.image_tokens.processor is not None
    sizes = engine.max_batch_size, engine.max_adapters, engine.max_length, vocab_size
    capabilities = Capabilities(*sizes, supports_structured_output=True, supports_images=has_images)
    codec = partial(TokenIdCodec, stop_token_ids=stop_token_ids)
    support = TargetSupport(model.config, installation, engine.arguments)
    remote = RemoteSettings(
        engine.name,
        described,
        BASE_NAME,
        codec,
        max_rank=engine.max_lora_rank,
        stop_token_ids=stop_token_ids,
        check_targets=support.check_targets,
        max_loras=engine.max_loras,
    )
    return VllmLaunch(
        command=(*installation.command, *arguments),
        environment=environment,
        is_headless=placement.node_rank > 0,
        engine_class=_choose_engine_class(engine, model),
        remote=remote,
        capabilities=capabilities,
        start_timeout_s=engine.start_timeout_s,
        read_timeout_s=engine.read_timeout_s,
    )


def _choose_engine_class(engine: VllmOptions, model: HFModel) -> type[VllmEngine]:
    if get_pooling_task(model.config):
        return VllmPoolingEngine
    if torch.cuda.device_count():
        return VllmEngine
    return CpuLoraEngine if engine.max_adapters else CpuEngine


def list_arguments(engine: VllmOptions, model: HFModel, placement: Placement) -> list[str]:
    """The server's command line, without the program and its address. Raises ConfigError."""
    parallelism = _resolve_parallelism(engine, model, placement)
    dtype = str(model.dtype).removeprefix("torch.")
    if torch.cuda.device_count():
        dtype, _ = engine.choose_gpu_dtype(dtype, model.config.get_text_config())
    arguments = ["serve", str(model.name_or_path), "--served-model-name", BASE_NAME, "--dtype", dtype]
    arguments += ["--max-num-seqs", str(engine.max_batch_size), "--max-model-len", str(engine.max_length)]
    arguments += ["--generation-config", "vllm"]  # or the model's generation config fills omitted fields
    arguments += ["--disable-uvicorn-access-log"]  # the endpoint has its own log
    if engine.max_adapters:
        arguments += ["--enable-lora", "--max-loras", str(min(engine.max_loras, engine.max_adapters))]
        arguments += ["--max-cpu-loras", str(engine.max_adapters), "--max-lora-rank", str(engine.max_lora_rank)]
    if get_pooling_task(model.config):
        arguments += ["--runner", "pooling"]
    if engine.nnodes > 1:
        arguments += ["--nnodes", str(engine.nnodes), "--node-rank", str(placement.node_rank)]
        arguments += ["--master-addr", placement.master_addr, "--master-port", str(placement.master_port)]
    arguments += list_memory_options(engine, model, parallelism, placement)
    for name, values in _list_defaults(engine, model, parallelism, placement).items():
        stem = name.removeprefix("--").removeprefix("no-")
        if not has_option(engine.arguments, f"--{stem}", f"--no-{stem}"):
            arguments += [name, *values]
    return [*arguments, *engine.arguments]


def _resolve_parallelism(engine: VllmOptions, model: HFModel, placement: Placement) -> Parallelism:
    if engine.nnodes > 1 and not placement.master_port:
        found = f"is {engine.nnodes}, but only an endpoint's replicas span nodes"
        raise ConfigError("engine.nnodes", found, hint="serve the model, and call it with the engine `openai`")
    gpus = math.ceil(placement.num_gpus) or (1 if placement.device else torch.cuda.device_count())
    parallelism = choose_parallelism(engine.arguments, gpus_per_node=gpus, num_nodes=engine.nnodes)
    if gpus and (placement.num_gpus or parallelism.num_devices > gpus):  # unreserved GPUs may stay unused
        check_num_gpus(parallelism, gpus * engine.nnodes)
    check_heads(model.config.get_text_config(), parallelism.tensor)
    return parallelism


def _list_defaults(
    engine: VllmOptions, model: HFModel, parallelism: Parallelism, placement: Placement
) -> dict[str, tuple[str, ...]]:
    """The options that `engine.arguments` may override, with their values."""
    defaults: dict[str, tuple[str, ...]] = {"--structured-outputs-config": ('{"backend": "guidance"}',)}
    defaults["--enable-prompt-tokens-details"] = ()  # the cached tokens of each request
    given = read_sizes(engine.arguments)
    for field in ("tensor", "pipeline"):
        if field not in given and (size := getattr(parallelism, field)) > 1:
            defaults[f"--{field}-parallel-size"] = (str(size),)
    if parallelism.data > 1 and engine.max_adapters and not placement.node_rank:
        defaults["--api-server-count"] = ("1",)  # several cannot load adapters
    if engine.nnodes > 1:
        defaults["--distributed-executor-backend"] = ("mp",)
    if not torch.cuda.device_count():
        defaults["--no-enable-chunked-prefill"] = ()  # vLLM 0.32 crashes on a partial prefill of a seeded request
    if ImageTokens(model).processor is not None:
        defaults |= _IMAGE_OPTIONS
    if get_pooling_task(model.config) == "embed":
        # vLLM reads only some of the forms in which sentence-transformers saves its modules.
        spec = read_pooling_spec(get_model_folder(model), "embed")
        if spec.modes in _POOLING_TYPES:
            pooler = {"pooling_type": _POOLING_TYPES[spec.modes], "use_activation": spec.normalizes}
            defaults["--pooler-config"] = (json.dumps(pooler),)
    is_known = model.config.model_type.removesuffix("_text") in _STACKED_EXPERTS
    if engine.max_adapters and not is_known and find_expert_layers(model):
        defaults["--enable-mixed-moe-lora-format"] = ()
    return defaults


def make_environment(
    engine: VllmOptions, installation: Installation, placement: Placement, threads: int
) -> dict[str, str]:
    variables = {
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",  # on CPUs: do not pin threads to cores
        **installation.make_environment(),
        "OMP_NUM_THREADS": str(threads),
        "VLLM_ALLOW_RUNTIME_LORA_UPDATING": str(engine.max_adapters > 0),
        "VLLM_HTTP_TIMEOUT_KEEP_ALIVE": "600",  # so that the client closes idle connections first
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_HOST_IP": placement.host_ip,  # or vLLM finds it by the route to a public DNS server
        "HF_HUB_OFFLINE": "1",  # never treat a missing path as a Hub repository
    }
    if not _has_nvcc(variables):
        # DeepGEMM compiles its kernels for block-wise FP8, and vLLM before 0.34 chooses it even without a compiler.
        variables.setdefault("VLLM_USE_DEEP_GEMM", "0")
    if not has_option(engine.arguments, "--otlp-traces-endpoint"):
        # They are the replica's. vLLM's workers would export to their address, or die of a protocol that they lack.
        variables = {name: value for name, value in variables.items() if not name.startswith("OTEL_")}
    for interface, addresses in psutil.net_if_addrs().items():
        if any(one.address == placement.host_ip for one in addresses):
            for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):  # between nodes, the cluster's setting holds
                variables[name] = interface if placement.host_ip == LOOPBACK else os.environ.get(name, interface)
    if placement.device is not None:
        index = torch.device(placement.device).index or 0
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        variables["CUDA_VISIBLE_DEVICES"] = visible.split(",")[index] if visible else str(index)
    return variables


def _has_nvcc(variables: Mapping[str, str]) -> bool:
    """Whether DeepGEMM finds CUDA's compiler in an environment with these variables."""
    if variables.get("DG_JIT_NVCC_COMPILER"):
        return True
    home = variables.get("CUDA_HOME") or variables.get("CUDA_PATH")
    folders = [f"{home}/bin"] if home else [variables["PATH"], "/usr/local/cuda/bin"]
    return shutil.which("nvcc", path=os.pathsep.join(folders)) is not None


# Keeps what vLLM compiles in lmray's cache, where later replicas find it: on the node, or on all that share it.
#
# vLLM's own key has the model's path and the sizes, which lmray keeps the same from start to start. It leaves out the
# socket, ports, addresses and memory limit, which differ.


def prepare_compile_cache(model_folder: str, device: str | None) -> dict[str, str]:
    """Creates the folders, and returns their variables, except those that the user has set or whose folder is
    read-only."""
    # Nodes that share the cache may have different processors, which not every compiler's key has.
    if torch.cuda.device_count():
        processor = torch.cuda.get_device_name(device)
    else:
        processor = torch.backends.cpu.get_cpu_capability()
    graphs = cache_root() / FOLDER / sha256_json([processor, model_folder])
    kernels = cache_root() / FOLDER / sha256_json([processor])  # other models use them too

    folders = {
        "VLLM_CACHE_ROOT": graphs,
        "TORCHINDUCTOR_CACHE_DIR": kernels / "inductor",  # for what is compiled outside the model's graph
        "TRITON_CACHE_DIR": kernels / "triton",
    }
    if not os.path.isdir(os.path.expanduser(FLASHINFER_KERNELS)):
        folders["FLASHINFER_WORKSPACE_BASE"] = kernels
    mark_in_use(graphs)
    mark_in_use(kernels)
    return _create_folders({name: folder for name, folder in folders.items() if not _is_set_by_user(name)})


def _is_set_by_user(name: str) -> bool:
    value = os.environ.get(name, "")
    return bool(value) and "/torchinductor_" not in value  # PyTorch writes its temporary default into the environment


def _create_folders(folders: Mapping[str, Path]) -> dict[str, str]:
    variables = {}
    for name, folder in folders.items():
        with suppress(OSError):
            make_folder(folder)
        if os.access(folder, os.W_OK):
            variables[name] = str(folder.absolute())
    return variables


# vLLM's memory limit. Without one it takes nearly all of a GPU, or of a node's RAM.


def list_memory_options(
    engine: VllmOptions, model: HFModel, parallelism: Parallelism, placement: Placement
) -> list[str]:
    """The options for the `Vllm` config `engine`. Whole reserved GPUs are filled, for the prefix cache. Elsewhere the
    KV cache is the plan's: `max_batch_size` sequences of `max_length` tokens, or as much of that as is free."""
    if has_option(engine.arguments, UTILIZATION, CACHE_BYTES):
        return []
    if placement.num_gpus >= 1:
        return [UTILIZATION, str(MAX_GPU_UTILIZATION)]
    weights, cache = _count_device_bytes(engine, model, parallelism)
    if not torch.cuda.device_count():
        spare = psutil.virtual_memory().available // parallelism.num_devices - weights
        return [CACHE_BYTES, str(min(cache, max(spare // 2, cache // engine.max_batch_size)))]
    torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(placement.device)
    limit = MAX_GPU_UTILIZATION * min(free, total * (placement.num_gpus or 1))
    if weights + cache + OVERHEAD_BYTES > limit:
        return [UTILIZATION, f"{limit / total:.4f}"]
    # With a size for the cache, vLLM reads the fraction only to check that this much is free.
    return [CACHE_BYTES, str(cache), UTILIZATION, f"{(weights + cache + OVERHEAD_BYTES) / total:.4f}"]


def _count_device_bytes(engine: VllmOptions, model: HFModel, parallelism: Parallelism) -> tuple[int, int]:
    """One device's part of the weights and of a full KV cache."""
    config = model.config.get_text_config()
    weights = count_stored_bytes(get_model_folder(model), model.config) or sum(one.nbytes for one in model.parameters())
    num_tokens = math.ceil(engine.max_length / BLOCK_TOKENS) * BLOCK_TOKENS
    num_seqs = engine.max_batch_size + 1  # vLLM keeps a block for itself, and pads recurrent states
    cache = num_seqs * count_cache_bytes(config, num_tokens, model.dtype.itemsize)
    heads = getattr(config, "num_key_value_heads", None) or parallelism.tensor  # further devices replicate them
    return weights // parallelism.num_shards, cache // (parallelism.pipeline * min(parallelism.tensor, heads))
