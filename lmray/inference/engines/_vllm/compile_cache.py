"""Keeps what vLLM compiles in lmray's cache, where later replicas find it: on the node, or on all that share it.

vLLM's own key has the model's path and the sizes, which lmray keeps the same from start to start. It leaves out the
socket, ports, addresses and memory limit, which differ.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import torch

from lmray.config.places import cache_root
from lmray.store.storage.cache_use import mark_in_use
from lmray.store.storage.files import sha256_json

FOLDER = "vllm"
FLASHINFER_KERNELS = "~/.cache/flashinfer/cubins"
"""Where FlashInfer keeps downloaded kernels, unless its workspace is moved."""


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
            folder.mkdir(parents=True, exist_ok=True)
        if os.access(folder, os.W_OK):
            variables[name] = str(folder.absolute())
    return variables
