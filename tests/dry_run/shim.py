"""Compiles `fake_cuda.cpp` once for each PyTorch, and loads it. That must happen before `import torch`."""

from __future__ import annotations

import ctypes
import hashlib
import os
import subprocess
import sys
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

SOURCE = Path(__file__).with_name("fake_cuda.cpp")


def set_environment(folder: str) -> None:
    """Points the caches into `folder`. Libraries read these variables when they are imported."""
    os.environ |= {"HF_HUB_CACHE": f"{folder}/hub", "HF_HUB_OFFLINE": "1", "LMRAY_CACHE": f"{folder}/cache"}
    os.environ["LMRAY_REHEARSAL"] = "0"
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # the meter sees its own thread, and those of autograd


def load_shim() -> None:
    assert "torch" not in sys.modules, "PyTorch has already looked for CUDA"
    root = Path(find_spec("torch").origin).parent
    if (root / "lib" / "libtorch_cuda.so").exists():
        raise SystemExit("the dry run needs a CPU build of PyTorch, as the CUDA build cannot pretend to have a device")
    digest = hashlib.sha256(SOURCE.read_bytes() + version("torch").encode()).hexdigest()[:12]
    built = Path(sys.prefix) / "dry-run" / f"fake_cuda-{digest}.so"
    if not built.is_file():
        built.parent.mkdir(exist_ok=True)
        partial = built.with_suffix(f".{os.getpid()}")
        flags = [f"-I{root}/include", f"-L{root}/lib", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{root}/lib"]
        command = [os.environ.get("CXX", "g++"), "-std=c++20", "-shared", "-fPIC", SOURCE, *flags, "-o", partial]
        subprocess.run(command, check=True)
        partial.replace(built)
    ctypes.CDLL(str(built))
