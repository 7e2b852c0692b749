"""The groups of slow tests. `make test-GROUP` runs one; `make test-full` runs `make test` and all of them."""

from __future__ import annotations

GROUPS = {
    "cluster": ("cluster/", "distributed/test_bucket_resume.py", "unit/train/test_large_configs.py"),
    "federated": ("federated/", "on_ray/test_federate.py", "unit/federate/"),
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
