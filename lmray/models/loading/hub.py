"""Locations on the Hugging Face Hub, or on the mirror in `HF_ENDPOINT`: `hf:OWNER/NAME[/FOLDER][@REVISION]`.

Requests go through `huggingface_hub`, which finds the token itself. Its errors become short messages that never include
request details.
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

HUB_PREFIX = "hf:"
"""Prefix that distinguishes a Hub location from a local folder."""
NETWORK_HINT = "check the network, HF_ENDPOINT and HF_HUB_OFFLINE"
XET_HINT = f"{NETWORK_HINT}; HF_HUB_DISABLE_XET=1 uploads to a Hub without Xet storage"
LOGIN_HINT = (
    "provide a token with `hf auth login` or HF_TOKEN. A cluster does not get your machine's: set HF_TOKEN on all its "
    "nodes, by the Kubernetes Secret `credentials` or the environment file `credentials.env` (docs/clusters.md)"
)
CONNECTION_ERRORS = (ConnectionError, TimeoutError, LocalEntryNotFoundError)
HTTP_CLIENTS = ("httpx", "httpcore", "requests")
"""Packages whose errors also mean a connection failure; which one `huggingface_hub` uses depends on its version."""
_LOCATION = re.compile(r"(?P<repo>[\w.\-]+/[\w.\-]+)(?P<folder>(/[\w.\-]+)*)(@(?P<revision>[^@\s]+))?", re.ASCII)
_SNAPSHOT = re.compile(r"models--(?P<owner>.+?)--(?P<name>.+)")


@dataclass(frozen=True)
class HubLocation:
    """A model repository, or a folder in it."""

    repo: str
    folder: str = ""
    revision: str | None = None

    @classmethod
    def parse(cls, text: str) -> HubLocation:
        """Raises ArtifactError if `text` is not a Hub location."""
        match = _LOCATION.fullmatch(text.removeprefix(HUB_PREFIX))
        if match is None or ".." in match["folder"].split("/"):
            allowed = f"{HUB_PREFIX}OWNER/NAME[/FOLDER][@REVISION]"
            raise ArtifactError(f"`{text}`", "is not a Hub location", allowed=allowed)
        return cls(match["repo"], match["folder"].strip("/"), match["revision"])

    def __str__(self) -> str:
        path = "/".join(filter(None, (self.repo, self.folder)))
        return HUB_PREFIX + path + (f"@{self.revision}" if self.revision else "")

    def subfolder(self, folder: str) -> HubLocation:
        return replace(self, folder="/".join(filter(None, (self.folder, folder))))

    def resolve(self) -> tuple[HubLocation, tuple[str, ...]]:
        """This location pinned to its current commit, and its file names relative to the folder."""
        with translate_hub_errors(self):
            info = HfApi().model_info(self.repo, revision=self.revision)
        start = f"{self.folder}/" if self.folder else ""
        names = [file.rfilename for file in info.siblings or ()]
        inside = tuple(name.removeprefix(start) for name in names if name.startswith(start))
        return replace(self, revision=info.sha), inside

    def download(self, names: Sequence[str]) -> Path:
        """Downloads the files `names` and returns their local folder."""
        wanted = [str(PurePosixPath(self.folder, name)) for name in names]
        with translate_hub_errors(self):
            return Path(snapshot_download(self.repo, revision=self.revision, allow_patterns=wanted), self.folder)


@contextmanager
def translate_hub_errors(location: HubLocation, *, hint: str = NETWORK_HINT) -> Iterator[None]:
    """Re-raises the Hub's rejections as ArtifactError, and connection failures as RemoteError with `hint`."""
    try:
        yield
    except LmrayError:
        raise
    except Exception as error:
        cause = error.__cause__ if type(error) is RuntimeError else error  # uploads wrap the error of a single file
        if isinstance(cause, (HfHubHTTPError, HFValidationError)):
            raise _translate_error(location, cause) from None
        if isinstance(cause, CONNECTION_ERRORS) or type(cause).__module__.startswith(HTTP_CLIENTS):
            found = f"{constants.ENDPOINT} is unreachable ({type(cause).__name__})"
            raise RemoteError(str(location), found, hint=hint) from None
        raise


def _translate_error(location: HubLocation, error: Exception) -> LmrayError:
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, HFValidationError):
        return ArtifactError(str(location), "is not a valid Hub name", allowed=f"{HUB_PREFIX}OWNER/NAME")
    if isinstance(error, GatedRepoError):
        hint = f"request access on {constants.ENDPOINT}/{location.repo}; {LOGIN_HINT}"
        return ArtifactError(str(location), "is gated, and you have no access yet", hint=hint)
    if isinstance(error, RevisionNotFoundError):
        return ArtifactError(str(location), f"has no revision `{location.revision}`", allowed="a commit, tag or branch")
    if status == 401:
        found = f"{constants.ENDPOINT} has no such repository, or you are not logged in (401)"
        return ArtifactError(str(location), found, hint=LOGIN_HINT)
    if status == 403:
        hint = f"the token needs write access to `{location.repo.partition('/')[0]}`; {LOGIN_HINT}"
        return ArtifactError(str(location), f"{constants.ENDPOINT} denies access with this token (403)", hint=hint)
    if isinstance(error, RepositoryNotFoundError) or status == 404:
        return ArtifactError(str(location), f"{constants.ENDPOINT} has no such repository (404)", hint="check its name")
    return RemoteError(str(location), f"{constants.ENDPOINT} failed: {status}", hint="try again later")


def parse_cached_repo_id(path: PurePath) -> str | None:
    """The Hub id of a snapshot folder in any machine's Hub cache."""
    match = _SNAPSHOT.fullmatch(path.parent.parent.name) if path.parent.name == "snapshots" else None
    return f"{match['owner']}/{match['name']}" if match else None
