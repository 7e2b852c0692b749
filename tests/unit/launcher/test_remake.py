"""What a recipe keeps of a job, what keeps a recipe's inputs, and the job that a recipe becomes. Nothing is trained."""

from __future__ import annotations

import subprocess
import time
from dataclasses import replace
from pathlib import Path

import pytest

from lmray.api.runner.gc import GarbageCollection
from lmray.config import Document
from lmray.errors import ArtifactError, ConfigError
from lmray.job import decode_job, load, version_recipe
from lmray.job.version_recipe import match_recipe, write_recipe
from lmray.launcher import remake
from lmray.launcher.job_files import get_input_key
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.store.artifacts.artifact import Artifacts, get_recipe_key
from lmray.store.artifacts.version_recipe import RECIPE_FILE, RecordedInput, read_recipe
from lmray.store.runs.git_commit import COMMIT_VARIABLE, find_git_commit
from lmray.store.storage.files import sha256_file
from lmray.store.storage.snapshots import store_snapshot
from lmray.store.storage.store import open_store

SECRET = "s3cr3t-0123456789"


@pytest.fixture
def registry(tmp_path, monkeypatch) -> Artifacts:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(COMMIT_VARIABLE, "abc")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(version_recipe, "_identify", lambda one, storage: RecordedInput("name", "digest"))
    monkeypatch.setattr(version_recipe, "list_library_versions", dict)
    return Artifacts(open_store())


def make_job(**fields):
    tree = {"kind": "train", "name": "week", "model": "/models/base", "data": "/rows.jsonl", "output": "router"}
    return decode_job(Document("job", tree | fields))


def register(registry: Artifacts, job, name: str = "router"):
    run = registry.store.root / "runs-of-the-test" / name
    (run / "adapter").mkdir(parents=True, exist_ok=True)
    (run / "adapter" / "adapter_config.json").write_text("{}")
    write_recipe(job, run)
    return registry.register(name, run / "adapter", base={}, run_key="key", recipe=(run / RECIPE_FILE).read_bytes())


def load_again(folder: Path, *overrides: str):
    return load(remake.write_job_file(remake.fetch_recipe("artifact:router", None), overrides, folder), *overrides)


def collect_garbage(registry: Artifacts) -> None:
    GarbageCollection(registry.store, None, before=time.time() + 60).remove()


def test_a_recipe_has_no_secret_and_its_url_stays_as_long_as_its_version(registry, tmp_path):
    url = f"https://data.example/{SECRET}/rows.jsonl"
    mapping = {"name": "decision", "input": "text", "label": "team", "choices": ["a", "b"], "rename": {"password": "a"}}
    engine = {"name": "vllm", "arguments": ["--api-token", SECRET]}
    data = {"train": [{"source": url, "mapping": mapping}], "eval": {"split": 0.1}}
    version = register(registry, make_job(data=data, evaluate={"engine": engine, "tasks": ["exact_match"]}))
    assert SECRET.encode() not in registry.store.get(get_recipe_key(version))

    collect_garbage(registry)
    with pytest.raises(ConfigError, match=r"evaluate\.engine\.arguments\.1=VALUE"):
        load_again(tmp_path)
    (source,) = load_again(tmp_path, "evaluate.engine.arguments.1=other").data.train
    assert (source.source, source.mapping.rename) == (url, {"password": "a"})

    remove(registry, plan_removal(registry, [version.ref]))
    collect_garbage(registry)
    assert registry.store.list("artifacts") == registry.store.list("urls") == []


def test_a_version_in_a_stage_keeps_its_uploads_and_snapshots(registry, tmp_path, monkeypatch):
    upload = tmp_path / "working_dir_files" / "package" / "uploads" / "0123456789abcdef" / "rows.jsonl"
    upload.parent.mkdir(parents=True)
    upload.write_text("uploaded")
    registry.store.put(get_input_key(sha256_file(upload)), upload)
    snapshot = store_snapshot(registry.store, upload)
    monkeypatch.chdir(upload.parents[2])
    register(registry, make_job(data={"train": ["uploads/0123456789abcdef/rows.jsonl", snapshot]}))
    monkeypatch.chdir(tmp_path)
    upload.unlink()

    registry.promote("router", "staging")
    collect_garbage(registry)
    assert [Path(one.source).read_text() for one in load_again(tmp_path).data.train] == ["uploaded"] * 2

    registry.withdraw("router", "staging")
    collect_garbage(registry)
    assert registry.store.list("job-inputs") == registry.store.list("snapshots") == []


def test_the_job_has_the_version_that_a_stage_meant_and_trusts_no_code(registry, tmp_path, monkeypatch):
    def identify(one, storage):
        return RecordedInput(one.source, "0123456789ab" if one.category == "artifact" else "digest")

    monkeypatch.setattr(version_recipe, "_identify", identify)
    register(registry, make_job(model={"source": "artifact:base@production", "trust_remote_code": True}))

    job = load_again(tmp_path)

    assert (job.model.source, job.model.trust_remote_code) == ("artifact:base@0123456789ab", False)
    assert {"learning_rate", "num_train_epochs"} <= job.train.model_fields_set, "no plan chooses them again"


def test_what_has_moved_on_the_hub_is_taken_at_its_old_commit(registry):
    job = make_job(model="owner/model", data="hf:owner/rows@main:train")
    inputs = {"model.source": RecordedInput("", "old", "a" * 40), "data.train.0.source": RecordedInput("", "b", "b")}
    recipe = replace(read_recipe(registry.store, register(registry, job)), inputs=inputs)

    matched = match_recipe(job, recipe, ())

    assert (matched.model.revision, matched.data.train[0].source) == ("a" * 40, "hf:owner/rows@b:train")
    assert match_recipe(job, recipe, ["model.revision", "data"]) == job


def test_a_later_attempt_keeps_the_commit_with_which_the_run_began(registry, monkeypatch):
    version = register(registry, make_job())
    registry.store.remove(get_recipe_key(version))
    with pytest.raises(ArtifactError, match="has no recipe"):
        remake.fetch_recipe("artifact:router", None)

    monkeypatch.setenv(COMMIT_VARIABLE, "later")
    assert register(registry, make_job()).id == version.id
    assert read_recipe(registry.store, version).commit == "abc"


def test_the_commit_is_that_of_the_working_directory_but_not_on_a_cluster(tmp_path, monkeypatch):
    def git(*words: str) -> str:
        settings = ["-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *settings, *words], text=True).strip()

    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(COMMIT_VARIABLE, raising=False)
    git("init", "--quiet")
    assert find_git_commit() is None

    Path("reward.py").write_text("")
    git("add", "reward.py")
    git("commit", "--quiet", "--message=first")
    assert find_git_commit() == git("rev-parse", "HEAD")
    Path("reward.py").write_text("edited")
    assert find_git_commit() == git("rev-parse", "HEAD") + "-dirty"

    monkeypatch.setenv("RAY_RAYLET_PID", "1")
    assert find_git_commit() is None


def test_a_recipe_keeps_the_users_text(registry, tmp_path):
    text = "Explain Bearer authentication with https://example.com/help/faq.md, and say password=unset."
    schema = {"properties": {"password": {"type": "string"}, "url": {"const": "https://example.com/Home"}}}
    rewards = [{"name": "json_schema", "json_schema": schema}, {"name": "regex", "pattern": text}]
    job = make_job(
        model={"source": "/models/base", "chat_template": f"{text} {{{{ messages[0].content }}}}"},
        method={"name": "grpo", "rewards": rewards},
    )
    register(registry, job)

    again = load_again(tmp_path)

    assert (again.model, again.method) == (job.model, job.method)


def test_a_version_that_was_trained_from_a_recipe_keeps_that_recipes_uploads(registry, tmp_path, monkeypatch):
    upload = tmp_path / "working_dir_files" / "package" / "uploads" / "0123456789abcdef" / "rows.jsonl"
    upload.parent.mkdir(parents=True)
    upload.write_text("uploaded")
    registry.store.put(get_input_key(sha256_file(upload)), upload)
    monkeypatch.chdir(upload.parents[2])
    register(registry, make_job(data="uploads/0123456789abcdef/rows.jsonl"))
    monkeypatch.chdir(tmp_path)
    upload.unlink()

    faster = load_again(tmp_path, "train.learning_rate=0.01")
    registry.promote(register(registry, faster, "faster").ref, "staging")
    Path(faster.data.train[0].source).unlink()  # it is in the cache
    collect_garbage(registry)

    job = load(remake.write_job_file(remake.fetch_recipe("artifact:faster", None), (), tmp_path))
    assert Path(job.data.train[0].source).read_text() == "uploaded"
