"""Makes an exported adapter name a base model that PEFT can load it onto.

PEFT saves the folder that the trainer loaded, which is often in a worker's cache. The job's Hub id or folder replaces
it. But transformers cannot load lmray's other sources, and a model lacks the embeddings of tokens that the job added.
Such a base model is put beside the adapter, and not into its folder, which stays small enough to upload.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.chat import CALL_FILE
from lmray.models.loading.chat_folder import METADATA_SUFFIXES
from lmray.models.loading.hub_models import list_shards
from lmray.models.loading.source import ARTIFACT_PREFIX, ResolvedModel, find_model
from lmray.models.saved import ADAPTER_CONFIG, BASE_NAME_KEY, BASE_SOURCE_FILE, CHAT_SETTINGS_FILE, CONFIG, SavedBase
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import move_folder, read_json, sha256_json, write_atomic, write_json

MAX_COPIED_BYTES = 4 * 2**30
"""Larger weights are linked, so that exporting an adapter does not fill a disk. Smaller ones are not, because writing
to a link changes the model that other jobs load."""
NAMED_TEMPLATES = "additional_chat_templates/*"
logger = get_logger(__name__)


def name_base(
    adapter: Path,
    base: SavedBase,
    model: ResolvedModel | None,
    *,
    copy_into: Path | None,
    restore: Callable[[Path], None] | None = None,
) -> None:
    """Rewrites the config in the folder `adapter`, and adds the chat settings of its training.

    Args:
        model: `base` on this machine; None if it was not found.
        copy_into: the folder that gets a copy of `model`, if the adapter needs one. No weights are downloaded for it.
        restore: rewrites the config and the tokenizer in the folder of that copy.
    """
    config = read_json(adapter / ADAPTER_CONFIG, hint="register the adapter again")
    if BASE_NAME_KEY not in config or base.source is None:
        return
    if base.chat:
        write_json(adapter / CHAT_SETTINGS_FILE, base.chat.to_record())

    names = {BASE_NAME_KEY: base.source, "revision": base.revision}
    if obstacle := _find_obstacle(base.source, model):
        trained_on = str(config[BASE_NAME_KEY])
        if trained_on == base.source or not Path(trained_on).is_absolute():
            return  # an imported adapter keeps the name that its author gave
        if copy_into is not None and model is not None and _has_weights(model.folder):
            copy = _copy_model(model, copy_into, adapter.parent, restore)
            write_json(adapter / BASE_SOURCE_FILE, names)
            names = {BASE_NAME_KEY: str(copy), "revision": None}
            logger.warning("%s, so the adapter's base model is in %s; share both folders", obstacle, copy)
        else:
            hint = "`--format hf` writes a model that needs no other"
            logger.warning("%s, and the adapter names it as its base model; hint: %s", obstacle, hint)
    write_json(adapter / ADAPTER_CONFIG, config | names)


def find_base_config(
    artifacts: Artifacts, base: SavedBase, scratch: Path, *, for_merge: bool, trust_remote_code: bool
) -> Path | None:
    """A folder from which the architecture of `base` can be built, without its added tokens; None if it is unknown.
    The folder may be `scratch`. Unlike `find_base`, this neither copies nor merges an artifact's weights, and does
    not verify the model. Raises what `find_model` raises."""
    if for_merge and base.merge_source is not None:
        base = SavedBase(base.merge_source)
    if base.source is None:
        return None
    if Path(base.source, CONFIG).is_file():
        return Path(base.source)
    if not base.source.startswith(ARTIFACT_PREFIX):
        return find_model(base.source, base.revision, trust_remote_code=trust_remote_code, weights=False).folder

    parent = artifacts.find(base.source.removeprefix(ARTIFACT_PREFIX))
    if (parents_base := SavedBase.needed_by(parent)) is not None:
        return find_base_config(artifacts, parents_base, scratch, for_merge=True, trust_remote_code=trust_remote_code)
    for name in parent.files:
        if name.endswith(METADATA_SUFFIXES):
            write_atomic(scratch / name, artifacts.read_file(parent, name) or b"")
    return scratch


def _find_obstacle(source: str, model: ResolvedModel | None) -> str | None:
    """Why PEFT cannot load the adapter onto `from_pretrained(source)`; None if it can."""
    if source in BUILTIN_MODELS or source.endswith(".gguf") or re.match(r"\w+:", source):
        return f"transformers cannot load `{source}`"
    if model is None or model.origin is None:
        return None

    # Chat settings change nothing in the config but the size of the vocabulary.
    hint = "download the model again"
    config = read_json(model.folder / CONFIG, hint=hint)
    if config != read_json(model.origin / CONFIG, hint=hint):
        return f"`{source}` needs `resize_token_embeddings` for the added tokens"

    # An adapter has the rows of its added tokens, except for those in Gemma 4's second table.
    has_second_table = (config.get("text_config") or config).get("hidden_size_per_layer_input")
    if has_second_table and _has_other_weights(model.folder, model.origin):
        return f"`{source}` lacks the per-layer embeddings of the added tokens"
    return None


def _has_other_weights(folder: Path, origin: Path) -> bool:
    _, changed, _ = filecmp.cmpfiles(folder, origin, list_shards(folder))
    return bool(changed)


def _has_weights(folder: Path) -> bool:
    return all((folder / name).is_file() for name in list_shards(folder))


def _copy_model(model: ResolvedModel, parent: Path, scratch: Path, restore: Callable[[Path], None] | None) -> Path:
    """A copy of `model` in `parent`, which all adapters that are exported there share until someone changes it. It
    is prepared in `scratch`."""
    folder = model.folder
    shards = list_shards(folder)
    metadata = [path for path in (*folder.iterdir(), *folder.glob(NAMED_TEMPLATES)) if path.suffix in METADATA_SUFFIXES]
    is_large = sum((folder / name).stat().st_size for name in shards) > MAX_COPIED_BYTES
    with tempfile.TemporaryDirectory(dir=scratch) as temporary:
        written = Path(temporary, "base")
        for path in metadata:
            if path.is_file() and path.name != CALL_FILE:  # the base model's own system message may be confidential
                write_atomic(written / path.relative_to(folder), path.read_bytes())
        if restore is not None:
            restore(written)

        target = _choose_folder(model, written, parent)
        if target.exists():
            return target
        for name in shards:
            (written / name).parent.mkdir(parents=True, exist_ok=True)
            if is_large:
                _link((folder / name).resolve(), written / name)
            else:
                shutil.copyfile(folder / name, written / name)
        move_folder(written, target)
    if is_large and (target / shards[0]).stat().st_nlink > 1:
        logger.warning("the weights in %s are hard links: copy it with `cp -r` before you change them", target)
    return target


def _choose_folder(model: ResolvedModel, metadata: Path, parent: Path) -> Path:
    """A folder in `parent` with the weights of `model` and the files in `metadata`, or else one that does not exist."""
    shards = list_shards(model.folder)
    names = [str(path.relative_to(metadata)) for path in metadata.rglob("*") if path.is_file()]
    key = sha256_json([model.digest, str(model.folder)])
    while (target := parent / f"base-{key[:12]}").exists():
        same_shards, _, _ = filecmp.cmpfiles(model.folder, target, shards)  # it does not read links to one file
        same_names, _, _ = filecmp.cmpfiles(metadata, target, names, shallow=False)
        if len(same_shards) == len(shards) and len(same_names) == len(names):
            break
        key = sha256_json(key)
    return target


def _link(source: Path, target: Path) -> None:
    """A hard link outlasts the cache. A symbolic link would not, so another file system gets a copy."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
