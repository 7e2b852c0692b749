"""Which version of an adapter stays in service while its stage holds one that the base model cannot serve.

The answer comes from the store, so a process that starts after the promotion agrees with those that ran before it.
"""

from __future__ import annotations

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.serve.last_served import list_predecessors, read_last_adapters
from lmray.store.artifacts.artifact import Artifact, ArtifactRef, Artifacts
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.storage.store import Store

logger = get_logger(__name__)


class KeptAdapters:
    """The adapters that one base model of an endpoint has served."""

    def __init__(self, store: Store, endpoint: str = "", model: str = "", *, is_resumed: bool = False):
        """Without an `endpoint`, there is only the history of the stages."""
        self._store = store
        self._endpoint = endpoint
        self._model = model
        self._is_resumed = is_resumed
        self._recorded: dict[str, str] | None = None
        self._is_expired = True

    def expire(self) -> None:
        """Has the record read again when it is next needed. One read serves all artifacts that a pattern selects."""
        self._is_expired = True

    def list_candidates(self, name: str, served: ServedAdapter, own: Artifact | None) -> list[Artifact]:
        """The versions of `name` to keep, best first; they may be incompatible. `own` is the version that this process
        serves. Raises ArtifactError and OSError."""
        if self._is_expired:
            self._recorded = self._read_record()
            self._is_expired = False

        followed = ArtifactRef(name, served.stage)
        recorded = (self._recorded or {}).get(str(followed))
        if own is not None and recorded in (None, own.ref):
            return [own]
        if served.is_pattern and recorded is None and self._recorded is not None:
            return []  # a pattern also matches artifacts that this endpoint has never served

        # Gateways poll at different times. If they stopped at different versions, all take the later one.
        known = {recorded, None if own is None else own.ref}
        registry = Artifacts(self._store)
        try:
            earlier = list_predecessors(registry, followed)
        except ArtifactError:  # a corrupt record, perhaps that of the promoted version
            if recorded is None or own is not None:
                raise
            return [registry.find(recorded)]
        return sorted(earlier, key=lambda version: version.ref not in known)

    def _read_record(self) -> dict[str, str] | None:
        """What each adapter follows -> its version. None if the endpoint has served, and it is not known what."""
        if not self._endpoint:
            return {}
        try:
            adapters = read_last_adapters(self._store, self._endpoint)
        except ArtifactError as error:
            logger.warning("%s: keeps adapters by the history of their stages: %s", self._endpoint, error)
            return None

        if adapters is None:
            return None if self._is_resumed else {}
        return {one.follows: one.version for one in adapters if one.model.rpartition(":")[0] == self._model}
