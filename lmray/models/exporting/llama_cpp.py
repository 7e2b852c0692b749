"""The programs of llama.cpp: finding them, and quantizing a GGUF file with `llama-quantize`."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ArtifactError, CapacityError

SERVER = "llama-server"
QUANTIZE = "llama-quantize"
INSTALL_HINT = "install llama.cpp: `conda install -c conda-forge llama.cpp`, or `brew install llama.cpp`"
NUM_LOG_LINES = 4
BEAT_S = 5.0


def find_program(name: str, *, folder: str | None = None, where: str = "llama.cpp") -> str:
    """The path of the program `name`, in `folder` or else on `PATH`. Raises CapacityError at `where` without one."""
    path = shutil.which(name, path=None if folder is None else Path(folder).expanduser())
    if path is None:
        place = "on `PATH`" if folder is None else f"in {folder}"
        raise CapacityError(where, f"there is no `{name}` {place}", hint=INSTALL_HINT)
    return path


def quantize_file(program: str, source: Path, target: Path, type: str) -> None:
    """Writes the GGUF file `source` to `target` in `type`, with the `llama-quantize` at `program`. Raises ArtifactError
    with the end of its log if it fails."""
    command = [program, str(source.absolute()), str(target.absolute()), type.upper()]
    log: bytes | None = None
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as run:
        try:
            while log is None:
                HEARTBEAT.beat(f"quantizing {target.name}")
                with suppress(subprocess.TimeoutExpired):
                    log, _ = run.communicate(timeout=BEAT_S)
        finally:
            run.kill()
    if run.returncode:
        tail = "\n".join(log.decode(errors="replace").strip().splitlines()[-NUM_LOG_LINES:])
        found = f"exited with code {run.returncode}; end of its log:\n{tail}"
        raise ArtifactError(program, found, hint="the type `q8_0` does not need it")
