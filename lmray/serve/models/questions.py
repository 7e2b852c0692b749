"""The questions that an endpoint's adapters and models were trained on, by version."""

from __future__ import annotations

import re
from functools import lru_cache
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.data.question import PosedQuestion
from lmray.errors import ArtifactError, RemoteError
from lmray.models.chat import DECISION_FILE
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import Store

MAX_CACHED = 1024
_VERSION = re.compile(r"[^/@]+@[0-9a-f]{12,64}")
logger = get_logger(__name__)


def is_artifact_version(version: str | None) -> bool:
    """Whether `version` is `NAME@VERSION`. A replica of a model from outside the registry reports its source."""
    return version is not None and _VERSION.fullmatch(version) is not None


class TrainedQuestions:
    """Reads each version once, as none ever changes. Its methods block, and raise RemoteError."""

    def __init__(self, store: Store | None = None):
        self._store = store
        self.find_in_artifact = lru_cache(MAX_CACHED)(self._read_artifact)
        """The question of `NAME@VERSION`, if it has one."""
        self.find_in_folder = lru_cache(MAX_CACHED)(self._read_folder)
        """The question of the model in a local folder, if it has one."""

    def _read_artifact(self, ref: str) -> PosedQuestion | None:
        if self._store is None:
            return None
        artifacts = Artifacts(self._store)
        try:
            content = artifacts.read_file(artifacts.find(ref), DECISION_FILE)
            return None if content is None else PosedQuestion.from_json(content, f"{ref}: {DECISION_FILE}")
        except (ArtifactError, OSError) as error:
            raise _make_unreadable_error(error) from error

    def _read_folder(self, folder: str) -> PosedQuestion | None:
        try:
            return PosedQuestion.from_folder(Path(folder)) if folder else None
        except (ArtifactError, OSError) as error:
            raise _make_unreadable_error(error) from error


def _make_unreadable_error(error: Exception) -> RemoteError:
    """Logs the reason, which names paths that clients must not see."""
    logger.error("a trained question cannot be read: %s", error)
    return RemoteError("endpoint", "the model's trained question cannot be read; see the gateway's log")
