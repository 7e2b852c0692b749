"""Makes an exported adapter name a base model that PEFT can load it onto.

PEFT saves the folder that the trainer loaded, which is often in a worker's cache. The job's Hub id or folder replaces
it. But transformers cannot load lmray's other sources, and a model lacks the embeddings of tokens that the job added.
Such a base model is put beside the adapter, and not into its folder, which stays small enough to upload.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from pathlib import Path

from lmray.logs import get_logger
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.loading.chat_folder import METADATA_SUFFIXES
from lmray.models.loading.hub_models import list_shards
from lmray.models.loading.source import ResolvedModel
from lmray.models.saved import ADAPTER_CONFIG, BASE_NAME_KEY, BASE_SOURCE_FILE, CHAT_SETTINGS_FILE, CONFIG, SavedBase
from lmray.storage.files import move_folder, read_json, sha256_json, write_json

MAX_COPIED_BYTES = 4 * 2**30
"""Larger weights get symbolic links where hard links fail, so that exporting an adapter does not fill a disk."""
logger = get_logger(__name__)


def name_base(adapter: Path, base: SavedBase, model: ResolvedModel | None, *, copy_into: Path | None) -> None:
    """Rewrites the config in the folder `adapter`, and adds the chat settings of its training.

    Args:
        model: `base` on this machine; None if it was not found.
        copy_into: the folder that gets a copy of `model`, if the adapter needs one. No weights are downloaded for it.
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
            copy = _copy_model(model, copy_into)
            write_json(adapter / BASE_SOURCE_FILE, names)
            names = {BASE_NAME_KEY: str(copy), "revision": None}
            logger.warning("%s, so the adapter's base model is in %s; share both folders", obstacle, copy)
        else:
            hint = "`--format hf` writes a model that needs no other"
            logger.warning("%s, and the adapter names it as its base model; hint: %s", obstacle, hint)
    write_json(adapter / ADAPTER_CONFIG, config | names)


def _find_obstacle(source: str, model: ResolvedModel | None) -> str | None:
    """Why PEFT cannot load the adapter onto `from_pretrained(source)`; None if it can."""
    if source in BUILTIN_MODELS or source.endswith(".gguf") or re.match(r"\w+:", source):
        return f"transformers cannot load `{source}`"
    if model is None or model.origin is None:
        return None

    # Chat settings change nothing in the config but the size of the vocabulary.
    hint = "download the model again"
    if read_json(model.folder / CONFIG, hint=hint) != read_json(model.origin / CONFIG, hint=hint):
        return f"`{source}` needs `resize_token_embeddings` for the added tokens"
    return None


def _has_weights(folder: Path) -> bool:
    return all((folder / name).is_file() for name in list_shards(folder))


def _copy_model(model: ResolvedModel, parent: Path) -> Path:
    """A copy of `model` in `parent`, which all adapters that are exported there share."""
    target = parent / f"base-{sha256_json([model.digest, str(model.folder)])[:12]}"
    if _has_weights(target):
        return target

    shards = {name: (model.folder / name).resolve() for name in list_shards(model.folder)}
    is_large = sum(path.stat().st_size for path in shards.values()) > MAX_COPIED_BYTES
    with tempfile.TemporaryDirectory(dir=parent, prefix=".export-") as scratch:
        written = Path(scratch, "base")
        written.mkdir()
        for path in model.folder.iterdir():
            if path.suffix in METADATA_SUFFIXES:
                shutil.copyfile(path, written / path.name)
        for name, path in shards.items():
            try:
                os.link(path, written / name)
            except OSError:
                if is_large:
                    (written / name).symlink_to(path)
                else:
                    shutil.copyfile(path, written / name)
        move_folder(written, target)
    return target
