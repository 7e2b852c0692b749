"""A model of the Hugging Face Hub on this machine: one commit, and of its weights only the files that are loaded."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from huggingface_hub import HfApi, constants, snapshot_download
from huggingface_hub.errors import GatedRepoError
from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

from lmray.artifacts.files import read_json, write_json
from lmray.artifacts.patience import say_on_stderr
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, RemoteError
from lmray.models.hub import LOG_IN

T = TypeVar("T")
SMALL = ("*.json", "*.jinja", "*.model", "*.txt")
INDEX, SINGLE = "model.safetensors.index.json", "model.safetensors"
NUM_TRIES, MAX_WAIT_S = 5, 300.0


@dataclass(frozen=True)
class HubModel:
    folder: Path
    commit: str | None
    skipped: dict[str, str]
    """SHA-256 by name of other copies of the weights in the repository's top folder. They are not downloaded, and are
    part of the model's digest all the same, because stored artifacts name their base by it."""


def download_model(repo: str, revision: str | None, *, code: bool) -> HubModel:
    """Raises ArtifactError for a gated repository, RemoteError where the Hub stays overloaded, and the library's own
    errors otherwise."""

    def download(at: str | None, patterns: Sequence[str]) -> Path:
        return Path(_retry(repo, lambda: snapshot_download(repo, revision=at, allow_patterns=list(patterns))))

    with _hide_progress(True):
        folder = download(revision, [*SMALL, *(["*.py"] if code else [])])
    commit = folder.name if re.fullmatch("[0-9a-f]{40}", folder.name) else None
    shards = _list_shards(folder)
    if not all((folder / name).is_file() for name in shards):
        say_on_stderr(f"downloading {repo}")
        with _hide_progress(not sys.stderr.isatty()):
            download(commit or revision, shards)
    return HubModel(folder, commit, _find_skipped(repo, commit, shards) if commit else {})


def _list_shards(folder: Path) -> list[str]:
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # a damaged index is reported later
        return sorted(set(json.loads((folder / INDEX).read_text(encoding="utf-8"))["weight_map"].values()))
    return [SINGLE]


def _find_skipped(repo: str, commit: str, shards: Sequence[str]) -> dict[str, str]:
    """Asked once for each commit. Without a network, the copies that are in the Hub's cache count."""
    memo = cache_root() / "hub" / f"{commit}.json"
    if memo.is_file():
        return read_json(memo, hint="remove it")
    if constants.HF_HUB_OFFLINE:
        return {}
    try:
        files = _retry(repo, lambda: HfApi().model_info(repo, revision=commit, files_metadata=True)).siblings or ()
    except RemoteError:
        raise
    except Exception:  # whichever HTTP client the library uses
        return {}
    weights = (one for one in files if re.fullmatch(r"[^/]+\.safetensors", one.rfilename))
    skipped = {one.rfilename: one.lfs.sha256 for one in weights if one.lfs and one.rfilename not in shards}
    write_json(memo, skipped)
    return skipped


def _retry(repo: str, request: Callable[[], T]) -> T:
    """Waits as the Hub says after a 429."""
    for attempt in range(1, NUM_TRIES + 1):
        try:
            return request()
        except Exception as error:
            causes = (error, error.__cause__)
            if any(isinstance(one, GatedRepoError) for one in causes):
                hint = f"accept its terms on {constants.ENDPOINT}/{repo}, and log in: {LOG_IN}"
                raise ArtifactError(f"model `{repo}`", "is gated, and you have no access yet", hint=hint) from None
            responses = (getattr(one, "response", None) for one in causes)
            response = next((one for one in responses if getattr(one, "status_code", None) == 429), None)
            if response is None:
                raise
        if attempt < NUM_TRIES:
            asked = str(response.headers.get("Retry-After", ""))
            wait_s = min(float(asked) if asked.isdigit() else 2.0**attempt, MAX_WAIT_S)
            say_on_stderr(f"the Hub limits the rate of requests; trying again in {wait_s:g} s")
            time.sleep(wait_s)
    hint = f"try again later, or log in for a higher limit: {LOG_IN}"
    raise RemoteError(f"model `{repo}`", f"{constants.ENDPOINT} limits the rate of requests (429)", hint=hint)


@contextmanager
def _hide_progress(hides: bool) -> Iterator[None]:
    hides = hides and not are_progress_bars_disabled() and constants.HF_HUB_DISABLE_PROGRESS_BARS is None
    if hides:
        disable_progress_bars()
    try:
        yield
    finally:
        if hides:
            enable_progress_bars()
