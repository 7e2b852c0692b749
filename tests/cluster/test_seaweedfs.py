"""The bucket store against a real S3 server: the contract tests, a killed run, and a slow link."""

from __future__ import annotations

import filecmp
import hashlib
import os
import time
from collections.abc import Iterator
from types import ModuleType

import psutil
import pytest

from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.bucket_store import BucketStore
from lmray.store.storage.store import Store, open_store
from lmray.teams.files import Files
from tests.buckets import NO_CLOUD
from tests.cluster.seaweedfs import SeaweedFS, run_seaweedfs
from tests.contracts import test_artifacts, test_removal, test_runs, test_stores
from tests.contracts.test_removal import keep  # noqa: F401  fixture
from tests.distributed.test_bucket_resume import NEWEST, SHARDS, Run
from tests.e2e.test_fine_tuning_api import measure_growth
from tests.slow_link import slow_link
from tests.support.ranks import RankDiedError, collect_outcomes
from tests.unit.store.artifacts import test_home
from tests.unit.store.artifacts.test_home import machine, objects  # noqa: F401  fixtures

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory) -> Iterator[SeaweedFS]:
    with run_seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server


@pytest.fixture
def bucket(seaweedfs, monkeypatch) -> str:
    for name, value in {**NO_CLOUD, "AWS_ENDPOINT_URL": seaweedfs.url}.items():
        monkeypatch.setenv(name, value)
    return seaweedfs.new_bucket()


@pytest.fixture
def storage(bucket) -> str:
    return f"{bucket}/team/関数"


@pytest.fixture
def store(storage) -> Store:
    return open_store(storage, retry=None)


@pytest.fixture
def artifacts(store) -> Artifacts:
    return Artifacts(store)


@pytest.fixture
def kept(artifacts) -> Artifacts:
    return artifacts


def collect(module: ModuleType) -> type:
    """The tests of `module` as a test class, which runs them with the fixtures above."""
    return type("Tests", (), {name: staticmethod(one) for name, one in vars(module).items() if name[:5] == "test_"})


TestStores, TestArtifacts, TestRuns, TestRemoval, TestHome = map(
    collect, (test_stores, test_artifacts, test_runs, test_removal, test_home)
)


def test_a_killed_run_resumes_on_new_nodes_with_the_same_loss_curve(bucket, tiny_model, tiny_data, tmp_path):
    run = Run(tiny_model, tiny_data, bucket, tmp_path)
    survivor, killed = collect_outcomes(*run.arguments("fsdp2", "a b"), 5)
    assert isinstance(killed, RankDiedError) and isinstance(survivor, Exception)
    for rank, seen in enumerate(run.train("fsdp2", "new-0 new-1")):
        assert seen.files(NEWEST) & {*SHARDS} == {SHARDS[rank]}
    run.check_curve()


def test_an_upload_of_500_mb_takes_little_memory(store, tmp_path):
    files, path, records = Files(store, "studio"), tmp_path / "large.jsonl", []
    with open(path, "wb") as file:
        for _ in range(500):
            file.write(os.urandom(10**6))

    def upload_and_download() -> None:
        records.append(files.add("team", path, filename=path.name, purpose="fine-tune"))
        files.localize(records[0])

    growth = measure_growth({"test": psutil.Process()}, upload_and_download)["test"]
    print("MB of growth:", growth)
    assert growth <= 100 and filecmp.cmp(path, files.localize(records[0]), shallow=False)


def test_160_mb_arrive_over_a_link_of_25_mbit_per_s(bucket, seaweedfs, tmp_path, monkeypatch):
    content, path = os.urandom(160 * 2**20), tmp_path / "weights"
    path.write_bytes(content)
    with slow_link(seaweedfs.url, bits_per_s=25e6) as url, monkeypatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", url)
        began = time.monotonic()
        BucketStore(bucket, retry=None, retries=0).put("weights", path)
        assert time.monotonic() - began > 8 * len(content) / 25e6 * 0.99, "the link is throttled"
    assert BucketStore(bucket).digest("weights") == hashlib.sha256(content).hexdigest()
