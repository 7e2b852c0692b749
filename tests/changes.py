"""Which files have changed, and which test files belong to them.

A file of `lmray/PACKAGE` has the tests in `tests/unit/PACKAGE`, the test files that are named after it or one of its
folders, and those of the table `RELATED`. A module of the tests has the test files that import it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[1]
DAY_S = 24 * 60 * 60

PACKAGE_GROUPS = ("components", "inference", "store")
"""These hold only packages, each of which has its own folder of tests."""

TRAINING = ("numerics/*", "distributed/*", "drawn/*", "dry_run/*", "gpu/*")
SERVING = ("on_ray/serve/*", "vllm/*", "e2e/test_client_libraries.py", "e2e/test_month.py")
CHAOS = ("on_ray/train/*", "e2e/*chaos.py")

RELATED = {
    ("",): ("architecture/*",),
    ("pyproject.toml", "constraints.txt"): ("*",),
    (
        "lmray/train/",
        "lmray/components/methods/",
        "lmray/components/adapters/",
        "lmray/components/sharding/",
        "lmray/models/",
        "lmray/models/ops/",
    ): TRAINING,
    ("lmray/train/", "lmray/on_ray/train/", "lmray/scheduling/"): CHAOS,
    ("lmray/train/", "lmray/components/methods/"): ("contracts/test_method*.py", "unit/components/methods/*"),
    ("lmray/models/",): ("unit/components/adapters/*",),
    ("lmray/config/", "lmray/job/"): ("unit/config/*", "unit/job/*", "plugins/*"),
    ("lmray/components/tasks/", "lmray/evaluate/"): ("unit/components/tasks/*", "unit/evaluate/*", "drawn/*"),
    ("lmray/components/optim/",): ("*/test_optimizers.py",),
    ("lmray/components/pruning/",): ("distributed/test_prune.py", "distributed/test_atp.py"),
    ("lmray/data/",): ("contracts/test_templates.py", "numerics/test_packing.py"),
    ("lmray/serve/", "lmray/on_ray/serve", "lmray/inference/engines/"): SERVING,
    ("lmray/models/loading/", "lmray/models/exporting/"): ("contracts/test_saved.py",),
    ("lmray/inference/engines/",): ("contracts/test_speculation.py", "unit/test_paced_vllm.py"),
    ("lmray/inference/output/",): ("contracts/test_templates.py", "unit/serve/*"),
    ("lmray/inference/protocol/",): ("unit/serve/*", "e2e/test_client_libraries.py"),
    (
        "lmray/serve/",
        "lmray/inference/",
        "lmray/evaluate/",
        "lmray/data/chat/",
        "lmray/data/tokenization/",
        "lmray/models/call.py",
        "lmray/train/ending/call.py",
        "lmray/train/ending/stages.py",
        "lmray/train/ending/final_evaluation.py",
    ): ("drawn_endpoints/*",),
    ("lmray/teams/", "lmray/cli/team_jobs/"): ("e2e/test_fine_tuning_api.py",),
    ("lmray/sweep/", "lmray/on_ray/tune/"): ("on_ray/tune/*", "*sweep*.py"),
    ("lmray/federate/", "lmray/components/aggregators/"): ("federated/*", "unit/federate/*"),
    ("lmray/store/storage/",): ("contracts/test_stores.py", "*bucket*.py", "cluster/test_seaweedfs.py"),
    ("lmray/store/artifacts/", "lmray/launcher/removal/"): ("contracts/test_removal*.py", "contracts/test_stages.py"),
    ("lmray/launcher/", "lmray/api/runner/", "lmray/on_ray/jobs/", "jobs/"): ("unit/launcher/*", "on_ray/jobs/*"),
    ("lmray/api/runner/",): ("unit/cli/*", "unit/api/*"),
    ("lmray/store/storage/snapshots.py", "lmray/launcher/removal/", "lmray/on_ray/jobs/data_upload.py"): (
        "unit/api/test_data.py",
    ),
    ("lmray/api/", "lmray/store/metrics/display.py", "docs/tutorials/router.ipynb"): ("e2e/test_notebook.py",),
    ("lmray/on_ray/",): ("on_ray/test_*.py", "e2e/test_other_rays.py"),
    ("lmray/cli/", "lmray/__", "lmray/preflight.py"): ("unit/cli/*", "e2e/*"),
    ("lmray/job_kinds.py",): ("unit/launcher/*", "unit/test_programs.py", "on_ray/test_run.py"),
    ("lmray/plugins.py", "lmray/component_types.py", "lmray/common/libraries.py", "lmray/testing/"): (
        "plugins/*",
        "contracts/*",
    ),
    ("lmray/testing/",): ("unit/test_*.py",),
    ("cluster/", "lmray/scheduling/", "lmray/on_ray/dashboard/autoscaler.py"): ("unit/cluster/*", "cluster/*"),
    ("client/",): ("e2e/test_month.py",),
    ("configs/",): ("dry_run/*", "unit/cluster/*", "unit/train/test_large_configs.py"),
    ("dashboards/",): ("unit/test_dashboards.py", "cluster/test_alerts.py"),
    ("benchmarks/",): ("unit/bench/*",),
    ("README.md", "docs/tutorials/"): ("e2e/test_tutorials.py", "e2e/test_gpu_day.py"),
    ("tests/support/fork",): ("on_ray/test_forks.py", "e2e/test_short_run.py"),
    (".ci/uv.py",): ("unit/test_uv.py",),
}
"""Prefixes of changed paths -> patterns of test files below `tests/`. Every row that matches counts."""


def run_git(*words: str, root: Path = ROOT) -> str:
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"`git {' '.join(words)}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


def list_changed_paths(base: str, root: Path = ROOT) -> list[str]:
    """What differs from the commit at which this branch left `base`, with uncommitted, new and deleted files."""
    tracked = run_git("diff", "--merge-base", base, "--name-only", "--no-renames", "-z", "--", root=root)
    untracked = run_git("ls-files", "--others", "--exclude-standard", "-z", root=root)
    return _split_paths(tracked + untracked)


def list_last_days_paths(root: Path = ROOT) -> list[str]:
    """The day ends with the newest commit, so that a commit gets the same tests whenever it is tested."""
    newest = int(run_git("log", "-1", "--format=%ct", root=root))
    # A merge counts with all that it brings, however old the commits of its branch are.
    options = ["--first-parent", f"--since=@{newest - DAY_S}", "--format=", "--name-only", "--no-renames", "-z"]
    return _split_paths(run_git("log", *options, root=root))


def _split_paths(listing: str) -> list[str]:
    return sorted({path for path in listing.split("\0") if path})


def find_test_files(paths: Iterable[str], root: Path = ROOT, *, specific_only: bool = False) -> list[str]:
    """`specific_only` disregards that some paths, such as `pyproject.toml`, belong to every test."""
    patterns = {pattern for path in add_importers(paths, root) for pattern in list_patterns(path)}
    if specific_only:
        patterns.discard("*")
    files = list_test_files(root)
    return [file for file in files if any(fnmatchcase(file, f"tests/{pattern}") for pattern in patterns)]


def list_test_files(root: Path = ROOT) -> list[str]:
    return sorted(file.relative_to(root).as_posix() for file in (root / "tests").rglob("test_*.py"))


def list_patterns(changed: str) -> list[str]:
    patterns = [pattern for prefixes, row in RELATED.items() if changed.startswith(prefixes) for pattern in row]
    path = PurePosixPath(changed)
    folders = path.parts[1:-1]

    if changed.startswith("lmray/"):
        names = (*folders, path.stem)
        depth = 2 if names[0] in PACKAGE_GROUPS and len(folders) > 1 else 1
        patterns.append("/".join(["unit", *names[:depth], "*"]))
        patterns += [f"*/test_{name}.py" for name in names]
    elif changed.startswith("tests/"):
        if path.name.startswith("test_"):
            patterns.append(changed.removeprefix("tests/"))
        elif path.name == "conftest.py":
            patterns.append("/".join([*folders, "*"]))
        elif folders:
            # Tests also start programs and read files that lie beside them.
            depth = 2 if folders[0] in ("unit", "on_ray") else 1
            if folders[:depth][-1] in PACKAGE_GROUPS:
                depth += 1
            patterns.append("/".join([*folders[:depth], "test_*"]))
    return patterns


def add_importers(paths: Iterable[str], root: Path) -> set[str]:
    """`paths`, and the modules of the tests that import one of the tests' modules among them, directly or not."""
    found = set(paths)
    pending = [path for path in found if path.startswith("tests/") and path.endswith(".py")]
    if not pending:
        return found

    imports = {file.relative_to(root).as_posix(): _list_imports(file) for file in (root / "tests").rglob("*.py")}
    while pending:
        module = pending.pop().removesuffix(".py").replace("/", ".")
        importers = [path for path, imported in imports.items() if module in imported and path not in found]
        found.update(importers)
        pending += importers
    return found


def _list_imports(file: Path) -> set[str]:
    """The modules of the tests that a file names. It is not parsed, since programs in its strings count too."""
    source = file.read_text(encoding="utf-8")
    modules = set(re.findall(r"tests(?:\.\w+)+", source))
    for package, names in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", source):
        modules.update(f"{package}.{name}" for name in re.findall(r"\w+", names))
    return modules
