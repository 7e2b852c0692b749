"""Which command runs a test: `make test` the quick ones, `make test-integration` the others that are not slow, and
`make test-GROUP` a group of slow ones. A test that is quick by these rules can still cost too much (`costs.py`)."""

from __future__ import annotations

from collections.abc import Collection

QUICK_PATHS = ("architecture/", "contracts/", "numerics/", "plugins/", "unit/", "e2e/test_short_run.py")
"""Tests anywhere else start Ray or ranks."""
EXPENSIVE_FIXTURES = {"shell", "bucket_server", "bucket", "path of a bucket", "browser", "wheel", "everything"}
"""They start other programs."""
MODEL_FIXTURES = {"tiny_model", "wide_model", "base_model", "model_folder"}
"""A unit test that takes a model on disk plans, trains or serves it. Contracts and numerics are quick with one too."""

GROUPS = {
    "cluster": (
        "cluster/",
        "distributed/test_bucket_resume.py",
        "on_ray/test_metrics.py",
        "unit/train/test_large_configs.py",
    ),
    "dry-run": ("dry_run/",),
    "vllm": ("vllm/", "contracts/test_engines.py"),
    "flower": ("federated/",),
    "tutorials": ("e2e/test_tutorials.py", "e2e/test_gpu_day.py"),
    "api": ("e2e/test_fine_tuning_api.py", "e2e/test_tracing.py"),
    "serve": ("on_ray/serve/", "drawn_endpoints/", "e2e/test_client_libraries.py"),
    "tune": ("on_ray/tune/", "e2e/test_sweep.py"),
    "jobs": ("on_ray/jobs/",),
    "train": ("on_ray/train/", "on_ray/test_federate.py", "e2e/test_chaos.py", "e2e/test_cluster_chaos.py"),
    "e2e": ("e2e/", "on_ray/"),
    "distributed": ("distributed/", "drawn/"),
    "unit": ("",),
}
"""Group -> prefixes of paths below `tests/`. The first match counts, so every slow test is in exactly one group."""
NIGHTLY_ONLY = ("vllm", "flower")
"""These groups build another environment first, which takes too long for CI's shards."""


def find_group(node_id: str) -> str:
    return next(group for group, prefixes in GROUPS.items() if node_id.removeprefix("tests/").startswith(prefixes))


def is_integration(node_id: str, fixtures: Collection[str]) -> bool:
    path = node_id.removeprefix("tests/")
    expensive = EXPENSIVE_FIXTURES | (MODEL_FIXTURES if path.startswith("unit/") else set())
    return not path.startswith(QUICK_PATHS) or not expensive.isdisjoint(fixtures)
