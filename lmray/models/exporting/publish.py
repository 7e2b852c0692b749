"""An artifact as a repository on the Hub, with a model card."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path, PurePath
from typing import Any

from huggingface_hub import HfApi, constants, get_token

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.errors import ArtifactError
from lmray.metrics.progress_state import Progress, untold
from lmray.models.exporting.card import Card
from lmray.models.exporting.export import check_words, export
from lmray.models.importing.folder import KINDS, TOKENIZER
from lmray.models.loading.hub import HUB, LOG_IN, XET, HubPlace, told
from lmray.storage.files import write_json

WRITTEN = (*(name for kind in KINDS for name in (kind.config, *kind.kept)), *TOKENIZER, "*.gguf")
"""What a push may write, and removes where an earlier one left it."""


def publish(
    kept: Artifacts,
    artifact: Artifact,
    target: str,
    format: str | None = None,
    *,
    private: bool = False,
    dtype: str = "auto",
    gguf_type: str = "auto",
    progress: Progress = untold,
) -> str:
    """Writes `artifact` to the repository `target` (`hf:OWNER/NAME`), which is made where it is missing, and gives its
    address. `format`, `dtype`, `gguf_type` and `progress` as `export` takes them; an adapter goes as it is unless told
    otherwise. Raises what `export` raises, ArtifactError for what the Hub refuses, RemoteError where it does not
    answer."""
    place = HubPlace.parse(target)
    if not target.startswith(HUB) or place.folder or place.revision:
        raise ArtifactError(f"--push {target}", "is no repository", allowed=f"{HUB}OWNER/NAME")
    format = format or ("peft" if artifact.kind == "adapter" else "hf")
    check_words(artifact, format, dtype, gguf_type)
    with told(place):
        if get_token() is None:
            raise ArtifactError(str(place), "cannot be written without a token", hint=LOG_IN)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "files")
        export(kept, artifact, folder, format, dtype=dtype, gguf_type=gguf_type, progress=progress)
        card = Card(kept, artifact, place.repo, format, folder)
        _leave_out_paths(folder, card.base.id)
        (folder / "README.md").write_text(card.text(), encoding="utf-8")
        with told(place):
            HfApi().create_repo(place.repo, private=private or None, exist_ok=True)
        with told(place, hint=XET):
            HfApi().upload_folder(
                repo_id=place.repo,
                folder_path=folder,
                commit_message=f"{artifact.ref} as {format}",
                delete_patterns=list(WRITTEN),
            )
    return f"{constants.ENDPOINT}/{place.repo}"


def _leave_out_paths(folder: Path, base: str | None) -> None:
    """Configs name the folder that their model was loaded from: an adapter's is made its base's public name, the others
    are removed."""
    for path in folder.glob("*config.json"):
        config: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        named = {key for key, value in config.items() if key.endswith("name_or_path") and isinstance(value, str)}
        if path.name == "adapter_config.json":
            write_json(path, config | {"base_model_name_or_path": base})
        elif local := {key for key in named if PurePath(config[key]).is_absolute()}:
            write_json(path, {key: value for key, value in config.items() if key not in local})
