"""Names and ownership of the models that teams fine-tune through the API.

The jobs of one endpoint, base model, team and suffix register versions of one artifact. Its name is their digest, so a
request's model name leads to it without a lookup, and logs and metrics show no suffix. An ownership record under
`fine-tuned/` leads back, for listings.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, DataError
from lmray.serve.models.team_models import PREFIX, is_team_artifact
from lmray.store.artifacts.stages import STAGES, encode_document, make_corrupt_error, read_store_json
from lmray.store.storage.files import sha256_json
from lmray.store.storage.listings import PacedListing
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format

FOLDER = "fine-tuned"
VERSION_DIGITS = 12
_SUFFIX = r"[\w.-]{0,64}"
_NAME = re.compile(rf"{PREFIX}(.+):([\w.-]+):({_SUFFIX}):([0-9a-f]{{{VERSION_DIGITS}}}|{'|'.join(STAGES)})")
logger = get_logger(__name__)


@dataclass(frozen=True)
class FineTunedModel:
    """A team's fine-tuned model, in all its versions. Raises DataError for an invalid suffix."""

    base: str
    """The base model's name in requests."""
    team: str
    suffix: str = ""
    endpoint: str = ""
    """The endpoint that the model belongs to. It is empty in a name that was parsed, and for a model whose endpoint
    was not recorded, which all endpoints of a store share."""

    def __post_init__(self) -> None:
        if not re.fullmatch(_SUFFIX, self.suffix):
            raise DataError("suffix", f"is {self.suffix[:80]!r}", allowed="up to 64 letters, digits, `.`, `_` and `-`")

    @classmethod
    def parse(cls, name: str) -> tuple[FineTunedModel, str] | None:
        """The model and the version or stage that `name` holds; None if it is not a fine-tuned model's name."""
        match = _NAME.fullmatch(name)
        return None if match is None else (cls(match[1], match[2], match[3]), match[4])

    @cached_property
    def artifact(self) -> str:
        """The model's name in the model registry. `is_team_artifact` recognizes it by its form."""
        parts = [self.base, self.team, self.suffix, *([self.endpoint] if self.endpoint else [])]
        return f"ft-{sha256_json(parts)[:24]}"

    def locate(self, store: Store, endpoint: str) -> FineTunedModel:
        """The model that has this name at `endpoint`: the endpoint's own, else the shared one."""
        own = replace(self, endpoint=endpoint)
        return own if store.stamp(_get_record_key(own)) is not None else replace(self, endpoint="")

    def format_name(self, at: str) -> str:
        """The model's name in requests, `ft:BASE:TEAM:SUFFIX:AT`; `at` is a version's id or a stage."""
        return f"{PREFIX}{self.base}:{self.team}:{self.suffix}:{at if at in STAGES else at[:VERSION_DIGITS]}"

    def save(self, store: Store) -> None:
        """Writes the ownership record, unless it exists."""
        store.compare_and_swap(_get_record_key(self), None, encode_document(asdict(self)))


def list_fine_tuned(store: Store, team: str, endpoint: str = "") -> list[FineTunedModel]:
    """The models of `team` at `endpoint`, by base and suffix, with or without versions. Corrupt records are logged and
    skipped."""
    models = []
    for key in store.list(_get_team_folder(team)):
        try:
            models.append(_read_record(store, key))
        except ArtifactError as error:
            logger.warning("%s", error)
    visible = (one for one in models if one.endpoint == endpoint or replace(one, endpoint=endpoint) not in models)
    return sorted(
        (one for one in visible if one.endpoint in (endpoint, "")), key=lambda model: (model.base, model.suffix)
    )


class ModelOwners:
    """Leads from artifacts' names to the models of all teams. An ownership record never changes, so each is read once.
    Thread-safe."""

    def __init__(self, store: Store):
        self._store = store
        self._lock = threading.Lock()
        self._keys = PacedListing(lambda: store.list(FOLDER))
        self._models: dict[str, FineTunedModel] = {}

    def find(self, artifacts: Iterable[str]) -> Mapping[str, FineTunedModel]:
        """The model of each of `artifacts` that is a team's. Corrupt records are logged and skipped."""
        wanted = set(filter(is_team_artifact, artifacts))
        with self._lock:
            if missing := wanted - self._models.keys():
                self._read(missing)
            return {artifact: self._models[artifact] for artifact in wanted & self._models.keys()}

    def _read(self, artifacts: set[str]) -> None:
        for key in self._keys.get():
            artifact = key.rpartition("/")[2].removesuffix(".json")
            if artifact in artifacts:
                try:
                    self._models[artifact] = _read_record(self._store, key)
                except ArtifactError as error:
                    logger.warning("%s", error)


def _read_record(store: Store, key: str) -> FineTunedModel:
    try:
        _, fields = split_format(read_store_json(store, key), f"{store.location}/{key}")
        model = FineTunedModel(**fields)
    except (TypeError, ValueError, DataError):
        model = None
    if model is None or _get_record_key(model) != key:
        raise make_corrupt_error(store, key, "not the ownership record that it is named after")
    return model


def _get_team_folder(team: str) -> str:
    return f"{FOLDER}/{sha256_json(team)[:24]}"  # a team's name may be `..`


def _get_record_key(model: FineTunedModel) -> str:
    return f"{_get_team_folder(model.team)}/{model.artifact}.json"
