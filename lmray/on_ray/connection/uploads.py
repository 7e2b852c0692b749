"""The code that a job takes to a cluster: this package and the job's plug-ins."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path, PurePath
from typing import Any

from lmray.common.folders import make_folder
from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.config.plugins import Plugin
from lmray.job import Job
from lmray.launcher.input_files import list_plugin_files, make_plugin_metadata
from lmray.on_ray.connection.environment import make_package_environment
from lmray.store.storage.files import build_once, sha256_file, sha256_json

logger = get_logger(__name__)


def make_job_environment(job: Job | None, *, working_dir: Path | None = None) -> dict[str, Any]:
    """The runtime environment that uploads this package and the plug-ins of `job`. Those from the user's working
    directory are copied into `working_dir`, if there is one. Raises ConfigError for one that has been edited."""
    environment = make_package_environment()
    plugins = job.list_plugins() if isinstance(job, Job) else []
    files = {plugin: found for plugin in plugins if (found := _list_uploaded_files(plugin))}
    if not files:
        return environment
    sources = {place: file for found in files.values() for place, file in found.items()}
    metadata = make_plugin_metadata([*files])
    key = sha256_json([{str(place): sha256_file(file) for place, file in sources.items()}, metadata])
    staged = build_once(cache_root() / "plugins" / key, partial(_stage, sources, metadata))
    local = {place.parts[0] for plugin, found in files.items() if plugin.is_local for place in found}
    for path in sorted(staged.iterdir()):
        if working_dir is not None and path.is_file():  # the Jobs API takes only folders as `py_modules`
            shutil.copyfile(path, working_dir / path.name)
        elif working_dir is not None and path.name in local:
            shutil.copytree(path, working_dir / path.name)
        else:
            environment["py_modules"].append(str(path))
    return environment


def _list_uploaded_files(plugin: Plugin) -> dict[PurePath, Path]:
    files = list_plugin_files(plugin)
    if not files:
        logger.info(f"note: the plug-in `{plugin.name}` has compiled code and is not uploaded; every node needs it")
    return {PurePath(place): file for place, file in files.items()}


def _stage(sources: dict[PurePath, Path], metadata: dict[str, str], folder: Path) -> None:
    for place in (*sources, *metadata):
        make_folder((folder / place).parent)
    for place, file in sources.items():
        shutil.copyfile(file, folder / place)
    for place, text in metadata.items():
        (folder / place).write_text(text, encoding="utf-8")
