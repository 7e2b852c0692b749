"""Finds vLLM's environment on this node, and checks its version without importing it."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from dataclasses import dataclass, field, replace
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import CapacityError, ConfigError
from lmray.models.architectures import Release, format_release

MIN_VERSION = (0, 12)
"""Earlier versions lack options that the server is started with."""
MIN_TESTED_VERSION = (0, 32)
PINNED_VERSION = (0, 32)
REQUIREMENT = f"vllm=={format_release(PINNED_VERSION)}.0"
"""What the hints tell pip to install, and what `cluster/Dockerfile` installs."""
BNB_PLUGIN = "vllm-bnb-plugin"
INSTALL = f"python -m venv ~/vllm && ~/vllm/bin/pip install {REQUIREMENT} && ~/vllm/bin/vllm download-kernels"
_INSTALL_HINT = f"install vLLM with `{INSTALL}`, and set `engine.python=~/vllm/bin/python`"
_FIND_VERSION = """\
import importlib.metadata as metadata
version = metadata.version
def find_version():
    if any(metadata.distributions(name="vllm")):
        return version("vllm")
    name = metadata.packages_distributions()["vllm"][0]
    return version(name) + ("+cpu" if "cpu" in name else "")
"""
"""Also for builds with another name. vLLM recognizes its CPU build by the suffix."""
_DESCRIBE = rf"""{_FIND_VERSION}
import importlib.util, pathlib, re
spec = importlib.util.find_spec("vllm")
folders = getattr(spec, "submodule_search_locations", None) or []
paths = [pathlib.Path(folder, "model_executor/models/registry.py") for folder in folders]
registry = "".join(path.read_text(encoding="utf-8") for path in paths if path.is_file())
architectures = re.findall(r'"(\w+)":\s*\(', registry)
print(find_version(), any(metadata.distributions(name={BNB_PLUGIN!r})), *architectures)
"""
"""Reads vLLM's table of models as text, since importing it takes many seconds."""
_MAIN = f"""{_FIND_VERSION}
import runpy
found = find_version()
metadata.version = lambda name: found if name == "vllm" else version(name)
runpy.run_module("vllm.entrypoints.cli.main", run_name="__main__")
"""
"""`python -m vllm.entrypoints.cli.main`, which by itself fails without a distribution named `vllm`."""
_UNINHERITED_VARIABLES = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "VLLM_API_KEY")
"""Variables that would leak this environment's packages into the server's, or make the server ask for a key."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class Installation:
    command: tuple[str, ...]
    """What stands for `vllm` on a command line."""
    programs: Path
    """The environment's `bin` folder."""
    version: str | None = None
    """None for a command that has no interpreter beside it."""
    has_bnb_plugin: bool = False
    architectures: frozenset[str] = field(default=frozenset(), repr=False)
    """The names of the model classes that it has code for; empty if they are not known."""

    @property
    def release(self) -> Release | None:
        """None if the version does not tell: a build from source may be numbered 0.1."""
        match = re.match(r"(\d+)\.(\d+)", self.version or "")
        if match is None:
            return None
        release = int(match[1]), int(match[2])
        if "dev" in match.string and release < MIN_VERSION:
            return None
        return release

    def make_environment(self) -> dict[str, str]:
        """This process's variables, as if vLLM's environment were activated. FlashInfer looks for `ninja` on `PATH`."""
        inherited = {name: value for name, value in os.environ.items() if name not in _UNINHERITED_VARIABLES}
        path = os.pathsep.join([str(self.programs), *os.get_exec_path()])
        return inherited | {"PATH": path, "PYTHONSAFEPATH": "1"}  # or a job's `vllm.py` would be imported


def find_installation(python: str | None) -> Installation:
    """vLLM in the environment of the interpreter `python`, or else the command on `PATH`. Raises CapacityError if it is
    not there, and ConfigError if it is too old."""
    program = python or "vllm"
    if (found := shutil.which(Path(program).expanduser())) is None:
        raise CapacityError("engine.python", f"`{program}` is not on this node", hint=_INSTALL_HINT)
    if python is None:
        interpreter = Path(found).resolve().with_name("python")
        installation = Installation((found,), interpreter.parent)
    else:
        interpreter = Path(found).absolute()
        installation = Installation((found, "-c", _MAIN), interpreter.parent)
    installation = _read_packages(interpreter, installation)
    if installation.version is not None:
        _check_version(installation, interpreter)
    elif python is not None:  # a command may be a wrapper, with no interpreter beside it
        raise CapacityError("engine.python", f"the environment of `{program}` has no vLLM", hint=_INSTALL_HINT)
    return installation


def _read_packages(python: Path, installation: Installation) -> Installation:
    """`installation` with its version, plug-in and architectures, if `python` has vLLM."""
    command = [python, "-c", _DESCRIBE]
    try:
        output = subprocess.check_output(command, env=installation.make_environment(), stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return installation
    last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
    version, _, rest = last_line.partition(" ")
    has_plugin, _, architectures = rest.partition(" ")
    return replace(
        installation,
        version=version or None,
        has_bnb_plugin=has_plugin == "True",
        architectures=frozenset(architectures.split()),
    )


def _check_version(installation: Installation, python: Path) -> None:
    version = installation.version
    release = installation.release
    if release is None:
        return
    oldest = format_release(MIN_VERSION)
    tested = format_release(MIN_TESTED_VERSION)
    if release < MIN_VERSION:
        hint = f"run `{python} -m pip install --upgrade {REQUIREMENT}`"
        raise ConfigError("engine.python", f"`{python}` has vLLM {version}", allowed=f"{oldest} or later", hint=hint)
    if release < MIN_TESTED_VERSION:
        logger.warning(f"vLLM {version} is older than {tested}, which lmray is tested with and which images need")
