"""Which command runs a test: `make test` the quick ones, `make test-integration` the others that are not slow, and
`make test-GROUP` a group of slow ones."""

from __future__ import annotations

from collections.abc import Collection

QUICK_PATHS = ("architecture/", "contracts/", "numerics/", "plugins/", "unit/", "e2e/test_workflow.py")
"""Tests anywhere else start Ray or ranks."""
EXPENSIVE_FIXTURES = {"shell", "bucket_server", "bucket", "path of a bucket", "browser", "wheel", "everything"}
"""They start other programs."""
MODEL_FIXTURES = {"tiny_model", "wide_model", "base_model", "model_folder"}
"""A unit test that takes a model on disk plans, trains or serves it. Contracts and numerics are quick with one too."""

GROUPS = {
    "cluster": ("cluster/", "distributed/test_bucket_resume.py", "unit/train/test_large_configs.py"),
    "dry-run": ("dry_run/",),
    "vllm": ("vllm/", "contracts/test_engines.py"),
    "federated": ("federated/", "on_ray/test_federate.py", "unit/federate/"),
    "tutorials": ("e2e/test_tutorials.py",),
    "chaos": ("e2e/test_chaos.py",),
    "nodes": ("e2e/test_cluster_chaos.py",),
    "updates": ("e2e/test_load.py::test_failed_update",),
    "load": ("e2e/test_load.py", "e2e/test_client_libraries.py"),
    "endpoints": ("on_ray/serve/test_remote.py", "on_ray/serve/test_scale_out.py"),
    "api": ("e2e/test_fine_tuning_api.py",),
    "serve": ("on_ray/serve/",),
    "tune": ("on_ray/tune/", "e2e/test_sweep.py"),
    "pipelines": tuple(f"on_ray/jobs/test_submission.py::test_{name}" for name in ("pipeline", "failed_gate")),
    "jobs": ("on_ray/jobs/",),
    "train": ("on_ray/train/test_driver.py::test_two_workers_match_one",),
    "resume": ("on_ray/train/",),
    "e2e": ("e2e/", "on_ray/"),
    "distributed": ("distributed/",),
    "unit": ("",),
}
"""Group -> prefixes of test ids below `tests/`. The first match counts, so every slow test is in exactly one group."""


def find_group(node_id: str) -> str:
    return next(group for group, prefixes in GROUPS.items() if node_id.removeprefix("tests/").startswith(prefixes))


def is_integration(node_id: str, fixtures: Collection[str]) -> bool:
    path = node_id.removeprefix("tests/")
    expensive = EXPENSIVE_FIXTURES | (MODEL_FIXTURES if path.startswith("unit/") else set())
    return not path.startswith(QUICK_PATHS) or not expensive.isdisjoint(fixtures)
