"""A place on the Hugging Face Hub, or whatever `HF_ENDPOINT` names instead: `hf:OWNER/NAME[/FOLDER][@REVISION]`.

`huggingface_hub` speaks to it, with the token that it finds itself; a refusal becomes one message, which never holds
more of a request than its kind.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path, PurePath, PurePosixPath

from huggingface_hub import HfApi, constants, snapshot_download
from huggingface_hub.errors import (
    GatedRepoError,
    HfHubHTTPError,
    HFValidationError,
    LocalEntryNotFoundError,
    RepositoryNotFoundError,
    RevisionNotFoundError,
)

from lmray.errors import ArtifactError, LmrayError, RemoteError

HUB = "hf:"
"""What a place on the Hub begins with, where a folder could stand too."""
NETWORK = "see to the network, HF_ENDPOINT and HF_HUB_OFFLINE"
XET = f"{NETWORK}; HF_HUB_DISABLE_XET=1 uploads to a Hub without Xet storage"
LOG_IN = "`hf auth login`, or HF_TOKEN, gives a token"
SILENCE = (ConnectionError, TimeoutError, LocalEntryNotFoundError)
CLIENTS = ("httpx", "httpcore", "requests")
"""Whose errors say the same: which of them `huggingface_hub` asks through differs by its version."""
_PLACE = re.compile(r"(?P<repo>[\w.\-]+/[\w.\-]+)(?P<folder>(/[\w.\-]+)*)(@(?P<revision>[^@\s]+))?", re.ASCII)
_SNAPSHOT = re.compile(r"models--(?P<owner>.+?)--(?P<name>.+)")


@dataclass(frozen=True)
class HubPlace:
    """A repository of models, or a folder in it."""

    repo: str
    folder: str = ""
    revision: str | None = None

    @classmethod
    def parse(cls, text: str) -> HubPlace:
        """Raises ArtifactError for text that names no place."""
        found = _PLACE.fullmatch(text.removeprefix(HUB))
        if found is None or ".." in found["folder"].split("/"):
            raise ArtifactError(f"`{text}`", "is no place on the Hub", allowed=f"{HUB}OWNER/NAME[/FOLDER][@REVISION]")
        return cls(found["repo"], found["folder"].strip("/"), found["revision"])

    def __str__(self) -> str:
        return HUB + "/".join(filter(None, (self.repo, self.folder))) + (f"@{self.revision}" if self.revision else "")

    def below(self, folder: str) -> HubPlace:
        """Folder `folder` in it."""
        return replace(self, folder="/".join(filter(None, (self.folder, folder))))

    def resolved(self) -> tuple[HubPlace, tuple[str, ...]]:
        """The same place at the commit that it is at now, and the names of its files, from its folder on."""
        with told(self):
            info = HfApi().model_info(self.repo, revision=self.revision)
        start = f"{self.folder}/" if self.folder else ""
        names = [file.rfilename for file in info.siblings or ()]
        inside = tuple(name.removeprefix(start) for name in names if name.startswith(start))
        return replace(self, revision=info.sha), inside

    def download(self, names: Sequence[str]) -> Path:
        """The folder on this machine that holds the files `names` of this place."""
        wanted = [str(PurePosixPath(self.folder, name)) for name in names]
        with told(self):
            return Path(snapshot_download(self.repo, revision=self.revision, allow_patterns=wanted), self.folder)


@contextmanager
def told(place: HubPlace, *, hint: str = NETWORK) -> Iterator[None]:
    """Raises what the Hub refuses in the block as ArtifactError, and as RemoteError with `hint` where it does not
    answer."""
    try:
        yield
    except LmrayError:
        raise
    except Exception as error:
        cause = error.__cause__ if type(error) is RuntimeError else error  # an upload's, of one file among several
        if isinstance(cause, (HfHubHTTPError, HFValidationError)):
            raise _refused(place, cause) from None
        if isinstance(cause, SILENCE) or type(cause).__module__.startswith(CLIENTS):
            found = f"{constants.ENDPOINT} does not answer ({type(cause).__name__})"
            raise RemoteError(str(place), found, hint=hint) from None
        raise


def _refused(place: HubPlace, error: Exception) -> LmrayError:
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, HFValidationError):
        return ArtifactError(str(place), "is no name the Hub knows", allowed=f"{HUB}OWNER/NAME")
    if isinstance(error, GatedRepoError):
        hint = f"ask for access on {constants.ENDPOINT}/{place.repo}; {LOG_IN}"
        return ArtifactError(str(place), "is open only to those whom its owner let in", hint=hint)
    if isinstance(error, RevisionNotFoundError):
        return ArtifactError(str(place), f"has no revision `{place.revision}`", allowed="a commit, tag or branch")
    if status == 401:
        return ArtifactError(
            str(place), f"{constants.ENDPOINT} knows no such repository, or not you (401)", hint=LOG_IN
        )
    if status == 403:
        hint = f"the token needs the right to write to `{place.repo.partition('/')[0]}`; {LOG_IN}"
        return ArtifactError(str(place), f"{constants.ENDPOINT} does not allow it with this token (403)", hint=hint)
    if isinstance(error, RepositoryNotFoundError) or status == 404:
        return ArtifactError(str(place), f"{constants.ENDPOINT} has no such repository (404)", hint="check its name")
    return RemoteError(str(place), f"{constants.ENDPOINT} failed: {status}", hint="try again later")


def cached_id(path: PurePath) -> str | None:
    """The Hub id of the model whose files are in folder `path` of the Hub's cache on some machine."""
    found = _SNAPSHOT.fullmatch(path.parent.parent.name) if path.parent.name == "snapshots" else None
    return f"{found['owner']}/{found['name']}" if found else None
