"""Some names are lmray's only beside the step or the site that they belong to."""

from __future__ import annotations

from lmray.runs.layout import list_foreign_files


def test_exports_and_partitions_need_their_step_or_site():
    paths = ["data/north.jsonl", "ship/config.json"]
    assert list_foreign_files(paths) == paths
    assert list_foreign_files([*paths, "steps/ship.json", "sites/north/held-out/job.yaml"]) == []
