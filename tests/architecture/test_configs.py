"""Every file in configs/ is a job that decodes, and needs nothing that the repository does not name."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest

import lmray
from lmray.cli.new import DEFAULT_MODEL
from lmray.config import Document, decode, dump, read_document
from lmray.config.short_forms import expand_short_forms
from lmray.job import JOB_READING, KINDS
from tests.architecture.source import ROOT, files, name_of
from tests.pooling_models import HUB_MODELS

CONFIGS = [path for path in files() if path.parent.parent == ROOT / "configs"]
"""Deeper folders hold sample data."""
KEPT = {f"artifact:{lmray.load(path).output.artifact}" for path in CONFIGS if path.parent.name == "train"}
"""Artifacts that other configs register."""
BANKING77 = "https://raw.githubusercontent.com/PolyAI-LDN/task-specific-datasets/master/banking_data/"
"""Where its authors publish it; no package has it."""
LOCAL_CHAT_SERVER = "http://127.0.0.1:8080/v1"
HUB = {
    "8b": {"Qwen/Qwen3-8B", "Qwen/Qwen3-VL-8B-Instruct"},
    "9b": {"Qwen/Qwen3.5-9B"},
    "gpus": {"Qwen/Qwen3-8B"},
    "20b": {"openai/gpt-oss-20b"},
    "a3b": {"Qwen/Qwen3-30B-A3B"},
    "24gb": {"meta-llama/Llama-3.3-70B-Instruct"},
    "70b": {"meta-llama/Llama-3.3-70B-Instruct"},
    "vision": {"HuggingFaceTB/SmolVLM-256M-Instruct"},
}
"""Other models than the default, by how the names of their files end."""
TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
"""The teacher of the default model, which any config may name."""


def test_every_kind_has_a_demo_in_its_folder():
    missing = [kind for kind in KINDS if not (ROOT / "configs" / kind / "demo.yaml").is_file()]
    assert not missing


@pytest.mark.parametrize("path", CONFIGS, ids=name_of)
def test_a_config_is_a_job_of_its_folders_kind(path):
    assert path.suffix == ".yaml"
    job = lmray.load(path)
    assert job.kind == path.parent.name


@pytest.mark.parametrize("path", CONFIGS, ids=name_of)
def test_a_dumped_config_decodes_to_the_same_job(path):
    job = lmray.load(path)
    assert decode(type(job), Document("dumped", dump(job))) == job


@pytest.mark.parametrize("path", CONFIGS, ids=name_of)
def test_a_config_refers_to_known_models_packages_and_files_of_the_repository_only(path):
    texts = dict(strings(expand_short_forms(KINDS[path.parent.name], read_document(path, JOB_READING)).tree))
    for where, value in texts.items():
        server = texts.get(where.replace("model.source", "server.url"), "")
        if value.startswith(BANKING77) or server == LOCAL_CHAT_SERVER:  # that address, or a model's name there
            continue
        assert "://" not in value, f"{where}: a URL"
        assert not value.startswith(("/", "~")), f"{where}: a path of one machine"
        if value.startswith("${steps."):
            continue
        if where.endswith(("model.source", "teacher.source")):
            allowed = HUB.get(path.stem.rpartition("-")[2], {DEFAULT_MODEL, TEACHER, *HUB_MODELS.values(), *KEPT})
            assert value in allowed, f"{where}: `{value}`, allowed: {', '.join(allowed)}"
        elif where.endswith("source"):
            is_here = any((folder / value).exists() for folder in (ROOT, path.parent))
            assert is_here or value.startswith(("pypi:", "python:", "sklearn:")), f"{where}: `{value}` is not here"


def strings(tree: Any, where: str = "") -> Iterator[tuple[str, str]]:
    """Every string of a plain tree with its dotted path."""
    if isinstance(tree, str):
        yield where, tree
    elif isinstance(tree, dict | list):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from strings(value, f"{where}.{key}".lstrip("."))


@pytest.mark.parametrize("kind", KINDS)
def test_the_schema_of_a_kind_accepts_its_configs_and_refuses_an_unknown_key(kind):
    schema = KINDS[kind].model_json_schema()
    jsonschema.Draft202012Validator.check_schema(schema)
    check = jsonschema.Draft202012Validator(schema)
    for path in CONFIGS:
        if path.parent.name == kind:
            tree = read_document(path, JOB_READING).tree
            assert [error.message for error in check.iter_errors(tree)] == [], name_of(path)
            assert not check.is_valid({**tree, "nmae": "x"})


@pytest.mark.parametrize("kind", KINDS)
def test_the_schema_of_a_kind_resolves_all_its_references(kind):
    schema = KINDS[kind].model_json_schema()
    for where, value in strings(schema):
        if where.endswith("$ref"):
            target: Any = schema
            for part in value.removeprefix("#/").split("/"):
                assert part in target, f"{where}: {value} leads nowhere"
                target = target[part]
