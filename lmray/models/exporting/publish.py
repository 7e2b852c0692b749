"""Publishes an artifact to the Hugging Face Hub, with a model card."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

from huggingface_hub import HfApi, constants, get_token
from huggingface_hub.errors import RepositoryNotFoundError

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.chat import DECISION_FILE
from lmray.models.exporting.card import ModelCard
from lmray.models.exporting.export import FIDELITY_FILE, check_export_options, export
from lmray.models.exporting.fidelity import Sequences
from lmray.models.exporting.modelfile import MODELFILE
from lmray.models.importing.folder import FOLDER_LAYOUTS, TOKENIZER_FILES
from lmray.models.loading.hub import HUB_PREFIX, LOGIN_HINT, XET_HINT, HubLocation, translate_hub_errors
from lmray.models.pooling.layout import LAYOUT_FILES
from lmray.models.saved import CHAT_SETTINGS_FILE, SavedModel
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.store.storage.files import write_json
from lmray.store.storage.scratch import LINKS, open_scratch

MANAGED_FILES = (
    *(name for kind in FOLDER_LAYOUTS for name in (kind.config, *kind.file_patterns)),
    *TOKENIZER_FILES,
    *LAYOUT_FILES,  # they would make an embedder of the next language model
    "*.gguf",
    MODELFILE,
    FIDELITY_FILE,
    CHAT_SETTINGS_FILE,
)
"""Files that a push may write; stale ones from an earlier push are deleted."""
DEFAULT_FORMATS = {"adapter": "peft", "full": "hf", "compressed": "hf", "gguf": "gguf"}
"""The format that leaves each form of weights as it is."""
logger = get_logger(__name__)


def publish(
    artifacts: Artifacts,
    artifact: Artifact,
    target: str,
    format: str | None = None,
    *,
    public: bool = False,
    dtype: str = "auto",
    gguf_type: str = "auto",
    compare: bool = True,
    sequences: Sequences = (),
    progress: ProgressCallback = ignore_progress,
    trust_remote_code: bool = False,
    with_system_message: bool = False,
) -> str:
    """Uploads `artifact` to the repository `target` (`hf:OWNER/NAME`), and returns its URL. A missing repository is
    created, and is private unless `public` is set.

    The other arguments are those of `export`; by default an adapter is not merged, and the system message is left out.
    Raises what `export` raises, ArtifactError if the Hub rejects a request or a push without `public` meets a public
    repository, and RemoteError if the Hub is unreachable.
    """
    location = HubLocation.parse(target)
    if not target.startswith(HUB_PREFIX) or location.folder or location.revision:
        raise ArtifactError(f"--push {target}", "is not a repository", allowed=f"{HUB_PREFIX}OWNER/NAME")
    format = format or DEFAULT_FORMATS[SavedModel.from_artifact(artifacts, artifact).weights]
    check_export_options(artifact, format, dtype, gguf_type)
    with translate_hub_errors(location):
        if get_token() is None:
            raise ArtifactError(str(location), "cannot be written without a token", hint=LOGIN_HINT)
        if not public:  # before the export, which takes long for a large model
            with suppress(RepositoryNotFoundError):
                _check_private(location)
    with open_scratch(cache_root() / LINKS / location.repo.replace("/", "--")) as scratch:
        folder = scratch.folder / "files"
        fidelity = export(
            artifacts,
            artifact,
            folder,
            format,
            dtype=dtype,
            gguf_type=gguf_type,
            compare=compare,
            sequences=sequences,
            progress=progress,
            trust_remote_code=trust_remote_code,
            copy_base=False,
            with_system_message=with_system_message,
        )
        if fidelity is not None:
            logger.info(f"{gguf_type} against the original: {fidelity}")
        if (folder / DECISION_FILE).is_file():
            logger.info(
                f"note: the push includes {DECISION_FILE}, with the instructions and choices that the model needs"
            )
        card = ModelCard(artifacts, artifact, location.repo, format, folder, trust_remote_code)
        _remove_local_paths(folder, card.base.id)
        (folder / "README.md").write_text(card.render(), encoding="utf-8")
        with translate_hub_errors(location):
            HfApi().create_repo(location.repo, private=not public, exist_ok=True)
            if not public:  # `create_repo` leaves a repository as it is, also one that was made during the export
                _check_private(location)
        with translate_hub_errors(location, hint=XET_HINT):
            HfApi().upload_folder(
                repo_id=location.repo,
                folder_path=folder,
                commit_message=f"{artifact.ref} as {format}",
                delete_patterns=list(MANAGED_FILES),
            )
    return f"{constants.ENDPOINT}/{location.repo}"


def _check_private(location: HubLocation) -> None:
    """Raises ArtifactError unless the Hub says that the repository is private."""
    if not HfApi().model_info(location.repo).private:
        settings = f"{constants.ENDPOINT}/{location.repo}/settings"
        raise ArtifactError(
            str(location),
            "is not private, so nothing was uploaded",
            allowed="a new repository or a private one",
            hint=f"add `--public` to publish the model; or push to another name, or make it private at {settings}",
        )


def _remove_local_paths(folder: Path, base: str | None) -> None:
    """Removes local paths from the configs. An adapter's base model path becomes the public name `base`."""
    for path in folder.glob("*config.json"):
        config: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
        path_keys = {key for key, value in config.items() if key.endswith("name_or_path") and isinstance(value, str)}
        if path.name == "adapter_config.json":
            write_json(path, config | {"base_model_name_or_path": base})
        elif local := {key for key in path_keys if PurePath(config[key]).is_absolute()}:
            write_json(path, {key: value for key, value in config.items() if key not in local})
