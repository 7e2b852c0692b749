"""The example jobs `configs/KIND/NAME.yaml` and the benchmarks: beside the package in a clone, inside it in a wheel."""

from __future__ import annotations

from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ConfigError, did_you_mean

FOLDER = "configs"
logger = get_logger(__name__)


def find_shipped_folder(name: str) -> Path:
    package = Path(__file__).resolve().parents[1]
    return package / name if (package / name).is_dir() else package.parent / name


def shipped_jobs() -> Path:
    """The folder of the example jobs."""
    return find_shipped_folder(FOLDER)


def find_job(path: Path, name: str | Path) -> Path:
    """`path`, which the user wrote as `name`; if it does not exist and `name` is an example job, that job's file.
    Raises ConfigError for other names in `configs/`."""
    relative = Path(name)
    if path.exists() or relative.parts[:1] != (FOLDER,) or ".." in relative.parts:
        return path
    example = shipped_jobs().parent / relative
    if not example.is_file():
        known = sorted(one.relative_to(shipped_jobs().parent).as_posix() for one in shipped_jobs().glob("*/*.yaml"))
        hint = did_you_mean(relative.as_posix(), known) or f"lmray includes {', '.join(known)}"
        raise ConfigError(str(path), "does not exist, and no job of this name comes with lmray", hint=hint)
    folder = path.absolute().parents[len(relative.parts) - 1]
    logger.info(f"{relative}: not in {folder}; using lmray's own: {example}")
    return example
