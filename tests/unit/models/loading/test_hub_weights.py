"""Planning a Hub model downloads and hashes no weights; loading it fetches them. The digest is that of its folder."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import constants

from lmray.config import Document
from lmray.errors import ArtifactError, CapacityError
from lmray.job import decode_job
from lmray.launcher.preamble import TrainPreamble
from lmray.models.chat import ChatSettings
from lmray.models.loading import source
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.sharded_load import DeferredModel
from lmray.models.loading.source import find_model
from lmray.models.shape import read_shape
from lmray.scheduling.resources import disk
from lmray.serve.plan import check_out
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import sha256_file, sha256_json
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.plan import make_plan
from tests.support.serving import prepare_endpoint
from tests.unit.models.hub import standing_in

REPO = "acme/sharded"


@pytest.fixture(scope="module")
def sharded(tiny_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("sharded")
    load_model(tiny_model, "float32").save_pretrained(folder, max_shard_size="40KB")
    tiny_tokenizer().save_pretrained(folder)
    assert len(list(folder.glob("*.safetensors"))) > 2
    return folder


@pytest.fixture(scope="module")
def digest(sharded):
    """The digest as stored runs and artifacts have it."""
    return sha256_json([sha256_file(one) for one in sorted(sharded.glob("*.safetensors"))])


@pytest.fixture
def hub(monkeypatch, tmp_path, sharded):
    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "cache"))
    with standing_in(monkeypatch, tmp_path / "hub") as found:
        found.put(REPO, {one.name: one.read_bytes() for one in sharded.iterdir()})
        yield found


@pytest.fixture
def hashed(monkeypatch):
    names = []
    monkeypatch.setattr(source, "sha256_file", lambda path: names.append(path.name) or sha256_file(path))
    return names


def list_shards(folder):
    return sorted(one.name for one in folder.glob("*.safetensors"))


def test_plan_downloads_no_weights_and_run_hashes_none(hub, sharded, hashed, digest, tmp_path):
    job = tiny_job(Path(REPO), write_jsonl(tmp_path / "rows.jsonl", tiny_rows()), tmp_path, train__max_steps=1)
    plan = make_plan(job)
    assert hub.downloads == [] and plan.model.digest == digest
    assert run_here(job, tmp_path / "scratch").status == "succeeded"
    assert sorted(hub.downloads) == list_shards(sharded) and hashed == []
    assert make_plan(job).run_key == plan.run_key and hashed == []


@pytest.mark.parametrize(
    ("is_local", "file_system", "is_downloaded"), [(True, "ext4", True), (False, "nfs4", True), (False, "ext4", False)]
)
def test_driver_downloads_weights_only_into_a_cache_that_the_workers_share(
    hub, sharded, tmp_path, monkeypatch, is_local, file_system, is_downloaded
):
    mounts = [("/", "nfs"), (str(tmp_path.resolve()), file_system), (f"{tmp_path.resolve()}-other", "nfs")]
    partitions = [SimpleNamespace(mountpoint=point, fstype=kind) for point, kind in mounts]
    monkeypatch.setattr("psutil.disk_partitions", lambda all: partitions)
    job = tiny_job(Path(REPO), write_jsonl(tmp_path / "rows.jsonl", tiny_rows()), tmp_path)
    TrainPreamble(job).download_weights(is_local=is_local)
    assert sorted(hub.downloads) == (list_shards(sharded) if is_downloaded else [])


def test_remote_headers_match_the_files(hub, sharded):
    folder = find_model(REPO, weights=False).folder
    assert read_shape(folder) == read_shape(sharded) and read_shape(folder).full_load_reason is None
    config = json.loads((sharded / "config.json").read_text()) | {"intermediate_size": 48}
    hub.put(REPO, hub.repos[REPO].files | {"config.json": json.dumps(config).encode()})
    with pytest.raises(ArtifactError, match=r"config\.json needs"):
        read_shape(find_model(REPO, weights=False).folder)
    assert hub.downloads == []
    hub.put(REPO, {one.name: one.read_bytes() for one in sharded.iterdir()})
    DeferredModel(folder, "float32")
    assert sorted(hub.downloads) == list_shards(sharded)


def test_only_replicas_of_an_endpoint_download_weights(hub, sharded, hashed, tmp_path):
    model = {"source": REPO, "chat_template": "chatml"}
    tree = {"kind": "serve", "name": "e", "model": model, "storage": str(tmp_path), "engine": {"name": "native"}}
    tree["engine"]["max_length"] = 64
    folder = check_out(prepare_endpoint(decode_job(Document("test", tree)), is_running=True))
    assert load_tokenizer(folder).chat_template and hub.downloads == []
    loaded, expected = load_model(folder, "float32").state_dict(), load_model(sharded, "float32").state_dict()
    assert all(torch.equal(loaded[name], tensor) for name, tensor in expected.items()) and hashed == []


def test_new_tokens_need_only_the_shard_with_the_embedding(hub, sharded):
    chat = ChatSettings(tokens=("<|call|>",))
    found = find_model(REPO, weights=False).with_chat(chat)
    index = json.loads((sharded / "model.safetensors.index.json").read_text())["weight_map"]
    assert read_shape(found.folder).full_load_reason is None and hub.downloads == [index["model.embed_tokens.weight"]]
    expected = load_model(find_model(str(sharded)).with_chat(chat).folder, "float32").state_dict()
    loaded = load_model(found.folder, "float32").state_dict()
    assert all(torch.equal(loaded[name], tensor) for name, tensor in expected.items())


def test_mirror_without_metadata_hashes_each_file_once(hub, sharded, hashed, digest):
    hub.has_metadata = False
    assert [find_model(REPO, weights=False).digest for _ in range(2)] == [digest, digest]
    assert sorted(hashed) == sorted(hub.downloads) == list_shards(sharded)


def test_mirror_without_range_requests_reads_shapes_from_files(hub, sharded):
    hub.has_ranges = False
    assert read_shape(find_model(REPO, weights=False).folder) == read_shape(sharded)


def test_offline_digest_comes_from_blob_names(hub, hashed, digest, tmp_path, monkeypatch):
    find_model(REPO)
    shutil.rmtree(tmp_path / "cache")  # a new pod, which shares only HF_HOME
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert find_model(REPO, weights=False).digest == digest and hashed == []


def test_offline_missing_weights_are_reported_by_planning_and_by_loading(hub, monkeypatch):
    found = find_model(REPO, weights=False)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ArtifactError, match="cannot be downloaded from the Hub"):
        find_model(REPO, weights=False)
    with pytest.raises(ArtifactError, match=f"cannot be downloaded(.|\n)*hf download {REPO} --revision"):
        load_model(found.folder, "float32")


def test_file_that_replaced_a_blob_is_hashed(hub, sharded, hashed, digest):
    path = find_model(REPO).folder / list_shards(sharded)[0]
    content = path.read_bytes()
    path.unlink()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    assert find_model(REPO).digest != digest and hashed == [path.name]


def test_download_that_exceeds_the_disk_is_rejected_early(hub, monkeypatch):
    find_model(REPO, weights=False)
    monkeypatch.setattr(disk.shutil, "disk_usage", lambda path: SimpleNamespace(total=10**9, free=1000))
    with pytest.raises(CapacityError, match=r"for the model's download(.|\n)*HF_HOME"):
        find_model(REPO)
    assert hub.downloads == []


def test_registered_model_is_not_rehashed_after_checkout(sharded, hashed, digest, tmp_path):
    Artifacts(open_store(str(tmp_path))).register("own", sharded, kind="model", base={}, run_key="")
    assert find_model("artifact:own", storage=str(tmp_path)).digest == digest and hashed == []
