"""Default locations of the store and the cache on this machine, and the folders that hold a job's own files."""

from __future__ import annotations

import os
from contextvars import ContextVar
from pathlib import Path

from lmray.common.folders import get_default_cache, get_default_store

DATA_CACHE_VARIABLE = "LMRAY_DATA_CACHE"
JOB_FILE_FOLDER = ContextVar("folder of the file that is decoded", default=Path())


def list_job_folders() -> tuple[Path, ...]:
    """The working directory, then the folder of the job file that is being decoded."""
    return tuple(dict.fromkeys(folder.resolve() for folder in (Path(), JOB_FILE_FOLDER.get())))


def store_place() -> str:
    """`$LMRAY_STORE`, a folder or a bucket's URL, else `~/.lmray/store`: runs and artifacts."""
    place = os.environ.get("LMRAY_STORE") or ""
    return place if "://" in place else str(store_root())


def store_root() -> Path:
    """The default store, as a folder."""
    store = os.environ.get("LMRAY_STORE")
    if store:
        return Path(store).expanduser().absolute()
    return get_default_store()


def cache_root() -> Path:
    """`$LMRAY_CACHE`, else `$XDG_CACHE_HOME/lmray`, else `~/.cache/lmray`: everything in it can be rebuilt."""
    cache = os.environ.get("LMRAY_CACHE")
    if cache:
        return Path(cache).expanduser().absolute()
    return get_default_cache()


def data_cache_root() -> Path:
    """The part of the cache that holds rows, their tokens and images. A team's job has its own, which goes with it."""
    return Path(os.environ.get(DATA_CACHE_VARIABLE) or cache_root())
