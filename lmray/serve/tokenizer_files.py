"""A model's files without its weights, for a gateway. `check_out` would copy a registered model to the gateway's node,
or merge an adapter there: 140 GB for a 70B model."""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.loading.chat_folder import build_chat_folder
from lmray.models.loading.source import open_saved_model
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.saved import SavedModel, copy_call_files
from lmray.models.vision.processor import ImageProcessor, get_image_processor
from lmray.scheduling.resources.torch_process import open_torch_process
from lmray.serve.plan import ServePlan, check_out, get_artifact_ref
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import build_once, sha256_file
from lmray.store.storage.store import open_store

VERSION = "tokenizer-2"
"""Cache subfolder; bump the number when the content of these folders changes."""


def check_out_tokenizer(plan: ServePlan) -> Path:
    """A local folder with the tokenizer and the image processor of `check_out(plan)`. Raises ArtifactError."""
    if not _may_need_torch(plan):
        return _check_out_files(plan)
    with open_torch_process() as call:
        return call(_check_out_files, plan.for_engines)


def _may_need_torch(plan: ServePlan) -> bool:
    """Whether the files may have to be made on this node: from a GGUF file, an adapter or other chat settings."""
    if plan.chat:
        return True
    ref = get_artifact_ref(plan.source)
    if ref is None:
        return plan.source in BUILTIN_MODELS or plan.source.startswith("pypi:") or plan.source.endswith(".gguf")
    artifacts = Artifacts(open_store(plan.store))
    return SavedModel.from_artifact(artifacts, artifacts.find(ref)).weights in ("adapter", "gguf")


def _check_out_files(plan: ServePlan) -> Path:
    ref = get_artifact_ref(plan.source)
    changes_embeddings = bool(plan.chat.tokens) or plan.chat.vocabulary is not None
    if ref is None or changes_embeddings:
        return check_out(plan)

    artifacts = Artifacts(open_store(plan.store))
    artifact = artifacts.find(ref)
    saved = SavedModel.from_artifact(artifacts, artifact)
    if saved.weights == "gguf":  # its tokenizer may be in the file of its weights
        return check_out(plan)

    if saved.is_adapter:
        write = partial(_write_merged_tokenizer, saved)
    else:
        write = partial(_copy_small_files, artifacts, artifact)
    folder = build_once(cache_root() / "models" / VERSION / f"{artifact.id}-{plan.digest[:12]}", write)
    if not plan.chat:
        return folder
    return build_chat_folder(folder, plan.chat, digest=plan.digest).folder


def _copy_small_files(artifacts: Artifacts, artifact: Artifact, target: Path) -> None:
    for name, entry in artifact.files.items():
        if name.endswith(".safetensors"):
            continue
        digest = entry["sha256"]
        if not artifacts.store.fetch(f"objects/{digest}", target / name) or sha256_file(target / name) != digest:
            raise ArtifactError(f"artifact `{artifact.ref}`", f"its file `{name}` is missing or corrupt in the store")


def _write_merged_tokenizer(saved: SavedModel, target: Path) -> None:
    """Writes what `write_merged` puts beside the weights."""
    opened = open_saved_model(saved, for_merge=True)
    base = opened.folder
    adapter = opened.adapter
    assert adapter is not None
    tokenizer = load_tokenizer(adapter if (adapter / "tokenizer_config.json").is_file() else base, chat=False)
    tokenizer.save_pretrained(target)
    for processor in (get_image_processor(tokenizer), ImageProcessor.find(base)):
        if processor is not None:
            processor.save(target)
    for name in ("config.json", "generation_config.json"):
        if (base / name).is_file():
            shutil.copyfile(base / name, target / name)
    copy_call_files(adapter, target)
