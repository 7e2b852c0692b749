"""A model in a bucket: planning needs none of its weights, and any node loads what was trained on it."""

from __future__ import annotations

import shutil

import pytest
import torch
from safetensors.torch import load_file

from lmray.errors import ArtifactError
from lmray.launcher.preamble import TrainPreamble
from lmray.models.loading.hub_models import SINGLE, fetch_weights, read_headers
from lmray.models.loading.source import find_model
from lmray.store.artifacts.artifact import Artifacts, BucketFolder
from lmray.store.storage.files import folder_digests, sha256_file
from lmray.store.storage.store import open_store
from lmray.testing.jobs import curve, run_here, tiny_job


@pytest.fixture
def url(bucket, tiny_model) -> str:
    store = open_store(f"{bucket}/models/tiny")
    for path in tiny_model.iterdir():
        store.put(path.name, path)
    return store.location


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Switches to a node with an empty cache, and returns that."""

    def become(name: str):
        monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / name))
        return tmp_path / name

    return become


@pytest.mark.parametrize("is_registered", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_plan_train_and_load_on_three_nodes(url, bucket, tiny_model, tiny_data, node, tmp_path, is_registered):
    changes = {"output": {"artifact": "tuned"}, "train__max_steps": 1, "model__chat_template": "plain"}
    local = tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)
    run_here(local, tmp_path / "scratch")
    expected = load_file(find_model("artifact:tuned", storage=local.storage).folder / SINGLE)
    local_plan = TrainPreamble(local).make_plan(local)

    if is_registered:
        url = "artifact:" + Artifacts(open_store(bucket)).register("base", tiny_model, kind="model", base={}).ref
    open_store(bucket).put("rows.jsonl", tiny_data)
    job = tiny_job(url, f"{bucket}/rows.jsonl", bucket, **changes)
    head = node("head")
    plan = TrainPreamble(job).make_plan(job)
    assert plan.data.digest == local_plan.data.digest
    assert ("has no SHA256SUMS" in str(plan.warnings)) != is_registered
    assert "SHA256SUMS" not in str(local_plan.warnings)

    run_here(job, node("worker") / "scratch")
    node("head")
    assert TrainPreamble(job).result is not None and curve(job) == curve(local)
    assert not [path for path in head.rglob("*model.safetensors") if path.is_file()]

    node("replica")
    merged = load_file(find_model("artifact:tuned", storage=bucket).folder / SINGLE)
    torch.testing.assert_close(merged, expected, rtol=0, atol=0)


def test_a_registered_model_is_described_without_its_weights(bucket, bucket_server, tiny_model, node):
    Artifacts(open_store(bucket)).register("base", tiny_model, kind="model", base={})
    node("head")
    model = find_model("artifact:base", storage=bucket, weights=False)
    bucket_server.downloaded_bytes = 0
    assert read_headers(model.folder, [SINGLE]) == read_headers(tiny_model, [SINGLE])
    assert 0 < bucket_server.downloaded_bytes < (tiny_model / SINGLE).stat().st_size / 10
    assert model.digest == find_model(str(tiny_model)).digest
    assert (find_model("artifact:base", storage=bucket).folder / SINGLE).is_file()


def test_checksums_give_the_digest_of_the_folder_and_are_verified(url, tiny_model):
    store = open_store(url)
    store.put("SHA256SUMS", f"{sha256_file(tiny_model / SINGLE)}  {SINGLE}\n".encode())
    assert find_model(url, weights=False).digest == find_model(url).digest == find_model(str(tiny_model)).digest

    store.put("SHA256SUMS", f"{'0' * 64}  {SINGLE}\n".encode())
    with pytest.raises(ArtifactError, match="corrupt"):
        find_model(url)
    store.put("SHA256SUMS", b"")
    with pytest.raises(ArtifactError, match=f"no line for {SINGLE}"):
        find_model(url)


def test_replaced_weights_are_another_model(url, tiny_model):
    planned = find_model(url, weights=False)
    open_store(url).put(SINGLE, (tiny_model / SINGLE).read_bytes()[:-4] + b"else")
    with pytest.raises(ArtifactError, match="replaced"):
        fetch_weights(planned.folder)
    assert not (planned.folder / SINGLE).exists()
    assert find_model(url, weights=False).digest != planned.digest


def test_wrong_addresses_and_incomplete_uploads_are_refused(url, bucket, tiny_model):
    with pytest.raises(ArtifactError, match="contains no model, found tiny"):
        find_model(f"{bucket}/models")
    with pytest.raises(ArtifactError, match="no such file"):
        find_model(f"{bucket}/none.gguf")
    with pytest.raises(ArtifactError, match="no revision"):
        find_model(url, "main")

    open_store(url).put(SINGLE, (tiny_model / SINGLE).read_bytes()[:-4])
    with pytest.raises(ArtifactError, match="not a complete"):
        read_headers(find_model(url, weights=False).folder, [SINGLE])


def test_a_gguf_file_is_converted_like_a_local_one(bucket, tiny_model, tmp_path, monkeypatch):
    monkeypatch.setattr("lmray.models.loading.gguf.convert_gguf", lambda _, folder: shutil.copytree(tiny_model, folder))
    file = tmp_path / "tiny.gguf"
    file.write_bytes(b"GGUF in a bucket")
    open_store(bucket).put("models/tiny.gguf", file)
    assert find_model(f"{bucket}/models/tiny.gguf").folder == find_model(str(file)).folder


def test_a_changed_small_file_keeps_the_downloaded_weights(url, tiny_model, node, monkeypatch):
    monkeypatch.setattr("lmray.store.storage.files.LARGE_BYTES", 0)
    node("worker")
    before = find_model(url).folder
    open_store(url).put("generation_config.json", b"{}")
    open_store(url).put("SHA256SUMS", f"{sha256_file(tiny_model / SINGLE)}  {SINGLE}\n".encode())
    after = find_model(url).folder
    assert (after / "generation_config.json").read_bytes() == b"{}"
    assert (after / SINGLE).samefile(before / SINGLE)

    open_store(url).remove("SHA256SUMS")
    open_store(url).put(SINGLE, (tiny_model / SINGLE).read_bytes()[:-4] + b"else")
    assert (find_model(url).folder / SINGLE).read_bytes().endswith(b"else")


@pytest.mark.parametrize("is_loaded_first", [False, True])
def test_loading_and_a_checkout_share_the_weights(bucket, tiny_model, node, monkeypatch, is_loaded_first):
    monkeypatch.setattr("lmray.store.storage.files.LARGE_BYTES", 0)
    artifacts = Artifacts(open_store(bucket))
    artifact = artifacts.register("base", tiny_model, kind="model", base={})
    node("worker")
    model = find_model("artifact:base", storage=bucket, weights=is_loaded_first)
    checkout = artifacts.checkout(artifact)
    assert (fetch_weights(model.folder) / SINGLE).samefile(checkout / SINGLE)


@pytest.mark.parametrize("corrupt", ["objects/{sha256}", f"models/tiny/{SINGLE}"])
def test_registering_again_repairs_an_object_and_never_spoils_one(url, bucket, tiny_model, corrupt):
    artifacts = Artifacts(open_store(bucket))
    folder = BucketFolder("models/tiny", folder_digests(tiny_model))
    artifacts.register("base", folder, kind="model", base={})
    weights = folder.files[SINGLE]
    artifacts.store.put(corrupt.format(**weights), bytes(weights["bytes"]))
    artifacts.verify(artifacts.register("base", folder, kind="model", base={}))
