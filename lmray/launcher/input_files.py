"""The local files that a job reads: its plug-ins and its inputs. They travel with a submission, and are kept in the
store so that the job can be resumed."""

from __future__ import annotations

import os
from collections.abc import Sequence
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from lmray.config import dump_written
from lmray.config.paths import is_relative, list_paths
from lmray.config.plugin_source import find_source, list_files
from lmray.config.plugins import Plugin, check_source
from lmray.config.uploaded import find_uploaded_root
from lmray.config.writer import to_yaml
from lmray.job import Job
from lmray.job.local_files import list_uploaded_inputs
from lmray.job.stored import StoredJob
from lmray.launcher.state import JobFiles


def format_job(job: Job) -> str:
    """Returns `job` as the text of a self-contained job file."""
    return to_yaml(dump_written(job))


def _format_record(job: Job) -> str:
    return StoredJob.from_job(job).to_yaml()


def collect_job_files(job: Job) -> JobFiles:
    """Collects the job file, plug-ins and uploaded inputs of `job`, as this process sees them.

    Raises ConfigError for a plug-in that has been edited.
    """
    files: dict[str, Path | bytes] = {}
    plugins = []
    for plugin in job.list_plugins():
        if sources := list_plugin_files(plugin):
            files |= sources
            plugins.append(plugin)
    files |= {place: text.encode() for place, text in make_plugin_metadata(plugins).items()}

    here = Path.cwd().resolve()
    root = find_uploaded_root(here)
    if root is not None:
        files |= list_uploaded_inputs(job, root)
        return JobFiles(_format_record(_make_uploads_relative(job, root)), files, here.relative_to(root).as_posix())

    for _, text, annotation in list_paths(job):
        is_name = annotation.or_name and not Path(text).exists()
        if is_relative(text) and not is_name:
            return JobFiles(_format_record(job), files, str(here))
    return JobFiles(_format_record(job), files)


def _make_uploads_relative(job: Job, root: Path) -> Job:
    """Returns `job` with relative paths in place of absolute paths into the uploaded working directory `root`.

    The next cluster unpacks that directory elsewhere.
    """
    changes = {}
    for key, text, _ in list_paths(job):
        if Path(text).is_absolute() and Path(text).resolve().is_relative_to(root):
            changes[key] = os.path.relpath(Path(text).resolve())
    return job.changed(changes) if changes else job


def list_plugin_files(plugin: Plugin) -> dict[str, Path]:
    """Lists the Python files of `plugin`, and also its data files if it is an installed package.

    Returns:
        Each file by its path below an import root. The result is empty if the plug-in has compiled code.

    Raises:
        ConfigError: The plug-in has been edited since it was loaded.
    """
    check_source(plugin)
    specs = [spec for module in plugin.modules if (spec := find_source(module))]
    packages = [spec for spec in specs if spec.submodule_search_locations]
    if any(list_files(spec, f"*{EXTENSION_SUFFIXES[-1]}") for spec in packages):
        return {}

    pattern = "*.py" if plugin.is_local else "*"
    return {place.as_posix(): file for spec in specs for place, file in list_files(spec, pattern).items()}


def make_plugin_metadata(plugins: Sequence[Plugin]) -> dict[str, str]:
    """Returns the text, by path, of the `.dist-info` files in which Python finds the entry points of `plugins`."""
    texts: dict[str, str] = {}
    for plugin in sorted(plugins, key=lambda plugin: (plugin.group, plugin.name)):
        if plugin.distribution is not None:
            name, version = plugin.distribution
            folder = f"{name.replace('-', '_')}-{version}.dist-info"
            texts[f"{folder}/METADATA"] = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
            entries = texts.get(f"{folder}/entry_points.txt", "")
            texts[f"{folder}/entry_points.txt"] = f"{entries}[{plugin.group}]\n{plugin.name} = {plugin.reference}\n"
    return texts
