"""Gives an export the config and tokenizer files of its base model, so that what loads the one also loads the other.

Runs and the registry keep what transformers saved. Only the exported copy is rewritten, so a version's digest does not
depend on this module.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, LmrayError
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.exporting.base_config import read_object, restore_config
from lmray.models.exporting.base_tokenizer import SETTINGS_FILE, restore_tokenizer
from lmray.models.loading.chat_folder import METADATA_SUFFIXES
from lmray.models.loading.source import ARTIFACT_PREFIX, CONVERTED, find_model
from lmray.models.loading.tokenizer import CALL_MARK, remove_call_line
from lmray.models.saved import CONFIG, SavedBase
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.storage.files import write_atomic

CHECK_HINT = "check the export before you use it with anything but transformers 5"
STRICT_ROPE_MODELS = ("phi3", "olmo", "olmo2")
"""The model types whose config in transformers 4 allows only the keys of their own kinds of `rope_scaling`."""
logger = get_logger(__name__)


def restore_base_files(
    artifacts: Artifacts, artifact: Artifact, folder: Path, *, for_merge: bool, trust_remote_code: bool = False
) -> None:
    """Rewrites the config and the tokenizer in `folder`, as far as it has them, from those of the base model.

    If the base model's files are gone or do not fit, a warning says so, and the saved files are translated for
    transformers 4 as far as its keys are known.

    Args:
        folder: The export of `artifact`, or the copy of its base model.
        for_merge: Whether an adapter was merged, perhaps into its job's `output.merge_base`.
    """
    steps = [(CONFIG, restore_config), (SETTINGS_FILE, restore_tokenizer)]
    steps = [(name, restore) for name, restore in steps if (folder / name).is_file()]
    if not steps:
        return

    with tempfile.TemporaryDirectory() as scratch:
        try:
            base = _find_base_files(artifacts, artifact, Path(scratch), for_merge=for_merge)
        except (LmrayError, OSError) as error:
            base = None
            hint = f"export it where the base model can be read, or {CHECK_HINT}"
            _warn(artifact, "config and tokenizer files", error, hint=hint)

        for name, restore in steps:
            try:
                restore(folder, base, trust_remote_code=trust_remote_code)
            except (ArtifactError, PermissionError) as error:
                _warn(artifact, name, error, hint=CHECK_HINT)
                with suppress(ArtifactError):  # the saved file stays, and the warning covers that too
                    restore(folder, None, trust_remote_code=trust_remote_code)
    _warn_of_refused_scaling(artifact, folder)

    # The base model may be an export itself, whose system message is not this model's.
    for path in folder.rglob("*.jinja"):
        if (content := path.read_bytes()).startswith(CALL_MARK.encode()):
            write_atomic(path, remove_call_line(content.decode()).encode())


def _find_base_files(artifacts: Artifacts, artifact: Artifact, scratch: Path, *, for_merge: bool) -> Path | None:
    """Returns a folder, perhaps `scratch`, with the files of the nearest ancestor of `artifact` that no job has made.

    A GGUF file has no such files, and gives None. The ancestor's weights need not be the same as in training, because
    whatever is taken from its files is verified.
    """
    base = SavedBase.from_artifact(artifact)
    is_adapter = SavedBase.needed_by(artifact) is not None
    is_imported = base.source is None or "source" in artifact.origin
    if is_imported and not is_adapter:
        for name in artifact.files:
            if name.endswith(METADATA_SUFFIXES):
                write_atomic(scratch / name, artifacts.read_file(artifact, name) or b"")
        return scratch

    if for_merge and base.merge_source is not None:
        base = SavedBase(base.merge_source)
    if base.source is None:
        raise ArtifactError(f"artifact `{artifact.ref}`", "does not name its base model")
    if base.source.startswith(ARTIFACT_PREFIX):
        parent = artifacts.find(base.source.removeprefix(ARTIFACT_PREFIX))
        return _find_base_files(artifacts, parent, scratch, for_merge=True)

    if Path(base.source, CONFIG).is_file():  # `find_model` would hash its weights
        folder = Path(base.source)
    elif base.source in BUILTIN_MODELS or base.source.endswith(".gguf"):
        return None
    else:
        folder = find_model(base.source, base.revision, weights=False).folder
    return None if folder.parent.name == CONVERTED else folder


def _warn(artifact: Artifact, files: str, error: Exception, *, hint: str) -> None:
    reason = f"{error.where} {error.found}" if isinstance(error, LmrayError) else str(error)
    if "remote code" in reason:
        hint = f"add `--trust-remote-code` if you trust its authors, or {hint}"
    logger.warning("%s is exported without its base model's own %s: %s; hint: %s", artifact.ref, files, reason, hint)


def _warn_of_refused_scaling(artifact: Artifact, folder: Path) -> None:
    config = read_object(folder / CONFIG)
    model_type = config.get("model_type")
    if model_type in STRICT_ROPE_MODELS and "rope_type" in (config.get("rope_scaling") or {}):
        logger.warning(
            "%s needs transformers 5: release 4 refuses this RoPE scaling for `%s`", artifact.ref, model_type
        )
