"""Errors for what `lmray-client` cannot do. That distribution has all of lmray's files, but few of its libraries."""

from __future__ import annotations

import json
import shlex
import sys
from importlib.metadata import PackageNotFoundError, distribution
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import unquote, urlsplit

from lmray.errors import ConfigError

CLIENT_DISTRIBUTION = "lmray-client"
FULL_LIBRARIES = ("torch", "transformers", "peft", "datasets", "optuna", "gguf")
"""Some of what only the full install brings. PyTorch alone says little, because many environments have their own."""
USE_A_CLUSTER = "use a cluster: after `lmray connect http://HOST:8265`, `lmray submit JOB --upload` runs a job there"


def is_client_only() -> bool:
    """Whether this environment has the client, and lacks the libraries of the full install."""
    if all(sys.modules.get(name) or find_spec(name) for name in FULL_LIBRARIES):
        return False
    try:
        distribution(CLIENT_DISTRIBUTION)
    except PackageNotFoundError:
        return False
    return True


def require_full_install(where: str, *, instead: str = USE_A_CLUSTER) -> None:
    """Raises ConfigError if only the client is installed. `instead`: what the user can do with the client."""
    if is_client_only():
        raise make_full_install_error(where, instead=instead)


def make_full_install_error(where: str, *, instead: str = "", missing: str | None = None) -> ConfigError:
    """The error of `require_full_install`. `missing`: the module that could not be imported."""
    found = f"needs the full install, and this environment has only {CLIENT_DISTRIBUTION}"
    if missing:
        found += f", without `{missing}`"
    hint = describe_full_install()
    if instead:
        hint = f"{instead}; or {hint}"
    return ConfigError(where, found, hint=hint)


def describe_full_install() -> str:
    """A hint with the command that adds the full install to this environment, from where the client came."""
    if sys.platform != "linux":
        return "use the full install, which needs Linux: there, run `pip install .` in a clone of lmray"

    installer = [sys.executable, "-m", "pip", "install"]
    if find_spec("pip") is None:  # uv makes environments without it
        installer = ["uv", "pip", "install", "--python", sys.executable]
    if source := _find_full_source():
        return f"install the rest with `{shlex.join([*installer, *source])}`"
    return f"install the rest with `{shlex.join([*installer, '.'])}` in a clone of lmray"


def _find_full_source() -> list[str] | None:
    """pip's arguments for the full distribution beside the client's origin, which installers record (PEP 610). Never
    the bare name, which on a public index may be someone else's package."""
    origin = json.loads(distribution(CLIENT_DISTRIBUTION).read_text("direct_url.json") or "{}")
    url = origin.get("url", "")
    if vcs := origin.get("vcs_info"):
        return [f"{vcs['vcs']}+{url}@{vcs['commit_id']}"]
    if not url.startswith("file:"):
        return None

    path = Path(unquote(urlsplit(url).path), origin.get("subdirectory", ""))
    if "archive_info" in origin:
        archive = path.with_name(path.name.replace("lmray_client-", "lmray-"))
        return [str(archive)] if archive.is_file() else None
    if not (path.parent / "pyproject.toml").is_file():
        return None
    if origin["dir_info"].get("editable"):
        return ["--editable", str(path.parent)]
    return [str(path.parent)]
