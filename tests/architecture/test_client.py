"""The distribution `lmray-client`: the same source with few libraries, and nothing on its way that only Linux has."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import tomllib
from contextlib import chdir
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from lmray.job import KINDS
from lmray.launcher.resources import count_local_cores
from lmray.scheduling.resources.hardware import count_usable_cores
from tests.architecture.client_steps import format_demo_jobs
from tests.architecture.source import ROOT, assert_none, name_of, nodes_of, project, python_files, tree_of
from tests.client import CLIENT, install_client

LINUX_ONLY = re.compile(
    r"/proc/|/sys/|/dev/shm|sched_[gs]et|cpu_affinity|prctl|pidfd_|memfd_|eventfd|epoll|pipe2|sigtimedwait|sigwaitinfo"
    r"|waitid|fdatasync|posix_fa|copy_file_range|O_TMPFILE|O_PATH|[gs]etxattr"
)
ON_NODES_ONLY = {
    "lmray/launcher/stop_deadline.py",
    "lmray/launcher/supervised.py",
    "lmray/on_ray/cluster.py",
    "lmray/on_ray/jobs/queue.py",
    "lmray/on_ray/private.py",
    "lmray/on_ray/serve/haproxy.py",
    "lmray/scheduling/resources/child.py",
}
"""Modules that need Linux only in functions that run beside a job."""
WITH_FALLBACK = {
    "lmray/cli/stdout_file.py",
    "lmray/launcher/job_log.py",
    "lmray/launcher/records.py",
    "lmray/launcher/resources.py",
    "lmray/launcher/signals.py",
    "lmray/scheduling/resources/hardware.py",
    "lmray/store/storage/files.py",
    "lmray/torch_internals.py",
    "lmray/train/guards/peak_memory.py",
}


def read_bounds(tree: dict) -> dict[str, str]:
    return {one.name: str(one.specifier) for one in map(Requirement, tree["project"]["dependencies"])}


def test_the_client_has_the_files_and_the_version_bounds_of_the_full_install():
    client = tomllib.loads((CLIENT / "pyproject.toml").read_text(encoding="utf-8"))
    full = project()
    assert read_bounds(client).items() < read_bounds(full).items()
    for key in ("requires-python", "license", "scripts"):
        assert client["project"][key] == full["project"][key]

    client_wheel = client["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert client_wheel | {"dev-mode-dirs": ["."]} == full["tool"]["hatch"]["build"]["targets"]["wheel"]
    for name in client_wheel["only-include"]:
        assert (CLIENT / name).samefile(ROOT / name)


def test_the_client_has_a_copy_of_the_license():
    """A source archive keeps a link to a file as a link, so a wheel made from it would lack the license."""
    assert not (CLIENT / "LICENSE").is_symlink()
    assert (CLIENT / "LICENSE").read_bytes() == (ROOT / "LICENSE").read_bytes()


def uses_linux(path: Path) -> bool:
    if not LINUX_ONLY.search(path.read_text(encoding="utf-8")):
        return False
    nodes = nodes_of(tree_of(path))
    words = [node.attr for node in nodes if isinstance(node, ast.Attribute)]
    words += [node.name for node in nodes if isinstance(node, ast.alias)]
    words += [str(node.value) for node in nodes if isinstance(node, ast.Constant)]
    return any(map(LINUX_ONLY.match, words))


def test_only_known_modules_use_what_macos_lacks():
    found = {name_of(path) for path in python_files("lmray") if uses_linux(path)}
    assert_none(found ^ (ON_NODES_ONLY | WITH_FALLBACK), "hint: what a laptop runs needs a fallback; update the lists")


def test_cores_are_counted_without_cpu_affinity(monkeypatch):
    monkeypatch.delattr(os, "sched_getaffinity")
    assert 1 <= count_local_cores() <= count_usable_cores() == os.cpu_count()


@pytest.mark.integration
def test_the_client_works_alone_and_submits_the_jobs_of_the_full_install(tmp_path):
    python = install_client(tmp_path, editable=True) / "python"
    installed = {path.name for path in tmp_path.glob("lib/*/site-packages/*")}
    assert "ray" in installed
    assert installed.isdisjoint({"torch", "transformers", "numpy", "pyarrow", "PIL", "grpc"})

    command = [python, "-E", "-m", "tests.architecture.client_steps"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stderr}\nhint: see Imports in CONTRIBUTING.md"

    jobs = json.loads(done.stdout.splitlines()[-1])
    assert jobs.keys() == KINDS.keys()
    with chdir(ROOT):
        assert jobs == format_demo_jobs()
