"""The engine that `lmray ui` proposes on a GPU. Imports no torch."""

from __future__ import annotations

import shutil
from collections.abc import Callable

from lmray.errors import LmrayError
from lmray.inference.engines._vllm.installation import REQUIREMENT, find_installation

INSTALL_HINT = (
    f"run `pip install {REQUIREMENT} && vllm download-kernels` in an environment of its own, and put `vllm` on PATH"
)


def choose_gpu_engine(check_vllm: Callable[[], None]) -> tuple[str, str]:
    """The engine's name and the reason: `vllm` if it is installed and `check_vllm` raises no LmrayError."""
    if shutil.which("vllm") is None:
        return "native", f"since vLLM is not installed; for its speed, {INSTALL_HINT}"
    try:
        find_installation(None)
        check_vllm()
    except LmrayError as error:
        return "native", f"since vLLM cannot run this job: {error.where}: {error.found}"
    return "vllm", "since there is a GPU and vLLM is installed; `native` is the built-in engine"
