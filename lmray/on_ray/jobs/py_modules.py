"""The `py_modules` that Ray has uploaded for a submission. They vanish with the cluster, so they are stored among the
job's files, below MODULES_FOLDER, and uploaded again when the job is resumed."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from lmray.config.uploaded import find_uploaded_root
from lmray.job.local_files import list_source_files
from lmray.launcher.state import MODULES_FOLDER, JobFiles
from lmray.on_ray.runtime_env import UPLOADED_SCHEME

MAX_MODULES_BYTES = 256 * 2**20
"""Ray installs a wheel with all its dependencies, which may be more than it would upload."""
WITHHELD_KEY = "uploaded py_modules"
"""Stands in the stored runtime environment, without a value, if the modules are not stored."""


def add_uploaded_modules(job_files: JobFiles, runtime_env: Mapping[str, Any]) -> JobFiles:
    """Returns `job_files` with the modules that Ray has unpacked for this process's submission, whose environment is
    `runtime_env`. lmray and the job's plug-ins are left out, since they are restored by other means."""
    withheld = replace(job_files, runtime_env={**job_files.runtime_env, WITHHELD_KEY: None})
    uris = [uri for uri in runtime_env.get("py_modules") or () if uri.startswith(UPLOADED_SCHEME)]
    on_path = {Path(entry).name: Path(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep)}

    roots = []
    if (working_dir := find_uploaded_root(Path.cwd())) is not None:  # see `restore_modules`
        roots.append(working_dir / MODULES_FOLDER)
    for uri in uris:
        name = PurePosixPath(uri).stem
        if name not in on_path:
            return withheld
        roots.append(on_path[name])

    modules: dict[str, Path] = {}
    for root in reversed(roots):  # the first on the path wins
        for module in root.glob("[!.]*"):
            if module.name in ("lmray", "__pycache__"):
                continue
            files = {file.relative_to(root).as_posix(): file for file in list_source_files(str(module), root)}
            if not files.keys() <= job_files.files.keys():
                modules |= {f"{MODULES_FOLDER}/{place}": file for place, file in files.items()}

    if sum(file.stat().st_size for file in modules.values()) > MAX_MODULES_BYTES:
        return withheld
    return replace(job_files, files={**job_files.files, **modules})


def restore_modules(working_dir: Path, environment: dict[str, Any]) -> None:
    """Adds the modules among the restored files in `working_dir` to the runtime `environment` of a submission."""
    for module in sorted((working_dir / MODULES_FOLDER).glob("*")):
        if module.is_dir():
            environment["py_modules"].append(str(module))
        elif not (working_dir / module.name).exists():
            # The Jobs API takes only folders. The original is uploaded too, so that the next resume still has it.
            shutil.copyfile(module, working_dir / module.name)
    environment["excludes"].append(f"/{MODULES_FOLDER}/*/")
