"""Adapter compatibility, checked from the record before any file is read."""

from __future__ import annotations

import dataclasses

import pytest

from lmray.errors import ArtifactError
from lmray.serve.models.compatibility import StoredAdapters
from lmray.store.artifacts.served import AdapterCache
from tests.unit.serve.stores import BASE, FIT, SmallStore, plan_of

DIGEST = "0" * 64


@pytest.fixture
def small(tmp_path) -> SmallStore:
    return SmallStore(tmp_path)


def test_compatible_adapter_is_checked_out(small):
    artifact = small.keep("helper")
    FIT.check(artifact)
    found = StoredAdapters(small.store, FIT).find(artifact.ref)
    assert [path.name for path in found.folder.iterdir()] == ["adapter_config.json"]
    assert found.num_bytes == artifact.num_bytes


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"kind": "model"}, "is a model\n  allowed: adapter"),
        ({"base": {**BASE, "digest": DIGEST, "source": "other"}}, r"was trained on `other` \(000000000000\)"),
        ({"base": {**BASE, "rope_scaling": {"rope_type": "linear", "factor": 2.0}}}, "RoPE scaling"),
        ({"files": {"a.safetensors": {"sha256": DIGEST, "bytes": 10_001}}}, "has 9.8 KiB\n  allowed: up to 9.8 KiB"),
        ({"files": {"../a.json": {"sha256": DIGEST, "bytes": 1}}}, r"names a file `\.\./a\.json`"),
        ({"files": {"/etc/a.json": {"sha256": DIGEST, "bytes": 1}}}, "names a file `/etc/a.json`"),
        ({"files": {"..\\a.json": {"sha256": DIGEST, "bytes": 1}}}, "names a file"),
        ({"files": {"a.bin": {"sha256": DIGEST, "bytes": 1}}}, "names a file `a.bin`\n  allowed: relative names"),
        ({"files": {"a.json": {"sha256": "../../etc/passwd", "bytes": 1}}}, "SHA-256 digests"),
    ],
)
def test_incompatibility_is_reported(small, changes, found):
    artifact = dataclasses.replace(small.keep("helper"), **changes)
    with pytest.raises(ArtifactError, match=found):
        FIT.check(artifact)


def test_a_file_larger_than_its_record_says_is_not_copied(small):
    artifact = small.keep("helper")
    stored = small.store.root / "objects" / artifact.files["adapter_config.json"]["sha256"]
    stored.write_bytes(b"x" * 20_000)
    with pytest.raises(ArtifactError, match=r"has 19\.5 KiB"):
        StoredAdapters(small.store, FIT).find(artifact.ref)


def test_corrupt_file_is_rejected(small):
    artifact = small.keep("helper")
    (small.store.root / "objects" / artifact.files["adapter_config.json"]["sha256"]).write_bytes(b"{}")
    with pytest.raises(ArtifactError, match="missing or corrupt"):
        StoredAdapters(small.store, FIT).find(artifact.ref)


def test_adapter_larger_than_the_cache_is_incompatible(small):
    cache = AdapterCache(max_bytes=100, max_adapter_bytes=10_000)
    plan = dataclasses.replace(plan_of(small), cache=cache)
    assert plan.adapter_requirements.max_adapter_bytes == 100 and plan.merged_requirements.max_adapter_bytes == 10_000
