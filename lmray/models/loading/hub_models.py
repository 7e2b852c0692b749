"""Downloads Hub models: one pinned commit, and only the weight files that are loaded.

Planning needs only the config, the tokenizer and the Hub's metadata. The process that loads the weights downloads them.
The functions that take a folder do the same for a model in a bucket; see `bucket_models`.
"""

from __future__ import annotations

import json
import platform
import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from huggingface_hub import HfApi, RepoFile, constants, get_session, hf_hub_download, hf_hub_url, snapshot_download
from huggingface_hub.errors import EntryNotFoundError, GatedRepoError
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status
from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars
from safetensors import safe_open

from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, LmrayError, RemoteError
from lmray.models.loading import bucket_models
from lmray.models.loading.hub import LOGIN_HINT
from lmray.scheduling.resources.disk import DiskNeed, check_disk, count_bytes
from lmray.store.storage.files import read_json, write_json

logger = get_logger(__name__)
T = TypeVar("T")
METADATA_PATTERNS = ("*.json", "*.jinja", "*.model", "*.txt")
INDEX = "model.safetensors.index.json"
SINGLE = "model.safetensors"
NUM_TRIES = 5
MAX_WAIT_S = 300.0
_SNAPSHOT = re.compile(r"/models--(?P<repo>[^/]+)/snapshots/(?P<commit>[0-9a-f]{40})/[^/]+$")


class TensorHeader(NamedTuple):
    dtype: str
    """The dtype's name as safetensors writes it: `BF16`."""
    shape: tuple[int, ...]


class DownloadSize(NamedTuple):
    total_bytes: int
    missing_bytes: int


@dataclass(frozen=True)
class HubModel:
    folder: Path
    commit: str | None
    skipped: dict[str, str]
    """SHA-256 by name of alternative weight files in the repository's top folder. They are not downloaded, but count
    towards the model's digest, by which stored artifacts identify their base model."""
    digests: dict[str, str] = field(default_factory=dict)
    """SHA-256 by name of the weight files, as listed by the Hub, downloaded or not. These need no hashing."""


def download_model(repo: str, revision: str | None, *, code: bool, weights: bool = True) -> HubModel:
    """Downloads config and tokenizer. Without `weights`, the shards are left to `fetch_weights` if the Hub lists their
    digests. Raises ArtifactError for a gated repository, RemoteError if the Hub keeps rate limiting, and otherwise the
    library's own errors."""
    patterns = [*METADATA_PATTERNS, *(["*.py"] if code else [])]
    with _hide_progress(True):
        revision = _resolve_commit(repo, revision)
        folder = Path(_retry(repo, lambda: snapshot_download(repo, revision=revision, allow_patterns=patterns)))
    commit = folder.name if re.fullmatch("[0-9a-f]{40}", folder.name) else None
    shards = list_shards(folder)
    listed = _list_lfs_files(repo, commit) if commit else {}
    missing = [name for name in shards if not (folder / name).is_file()]
    if missing and (weights or constants.HF_HUB_OFFLINE or not listed.keys() >= set(missing)):
        _download_shards(repo, commit or revision, missing)
    digests = {name: listed[name]["sha256"] for name in missing if name in listed and not (folder / name).is_file()}
    for path in folder.glob("*.safetensors"):
        # Behind a mirror, a blob's name may not be the file's hash.
        blob = _read_blob_name(path)
        if blob and (blob == listed[path.name]["sha256"] if path.name in listed else constants.HF_HUB_OFFLINE):
            digests[path.name] = blob
    return HubModel(folder, commit, _find_skipped(repo, commit, shards) if commit else {}, digests)


def fetch_weights(folder: Path, names: Collection[str] | None = None) -> Path:
    """Downloads the missing shards, or those in `names`, if `folder` is or links to a remote model. Returns `folder`.
    Raises ArtifactError, RemoteError, and CapacityError if the cache disk is too small."""
    missing = [name for name in list_shards(folder) if not (folder / name).is_file()]
    missing = [name for name in missing if names is None or name in names]
    bucket_models.download_weights(folder / name for name in missing)
    if not missing or (snapshot := _find_snapshot(folder / missing[0])) is None:
        return folder
    try:
        _download_shards(*snapshot, missing)
    except LmrayError:
        raise
    except Exception as error:  # whichever HTTP client the library uses
        reason = (str(error).strip().splitlines() or [type(error).__name__])[0][:160]
        found = f"its weights cannot be downloaded on {platform.node()}: {reason}"
        hint = f"workers need access to the Hub, or an HF_HOME filled by `hf download {' --revision '.join(snapshot)}`"
        raise ArtifactError(f"model `{snapshot[0]}`", found, hint=hint) from None
    return folder


def read_headers(folder: Path, names: Iterable[str]) -> dict[str, dict[str, TensorHeader]]:
    """Dtype and shape of the tensors in the files `names`, by file and tensor name. For a shard that is not downloaded,
    only the header is fetched. Raises what `safe_open` and `fetch_weights` raise."""
    headers = {}
    for name in names:
        if (remote := None if (folder / name).is_file() else _fetch_header(folder / name)) is not None:
            headers[name] = {key: TensorHeader(dtype, tuple(shape)) for key, (dtype, shape) in remote.items()}
            continue
        with safe_open(fetch_weights(folder, [name]) / name, framework="pt") as file:
            slices = {key: file.get_slice(key) for key in file.keys()}  # noqa: SIM118
            headers[name] = {key: TensorHeader(t.get_dtype(), tuple(t.get_shape())) for key, t in slices.items()}
    return headers


def fetch_range(path: Path, start: int, end: int) -> bytes:
    """The bytes from `start` to before `end` of a shard that is not downloaded. Raises ArtifactError or RemoteError."""
    if (snapshot := _find_snapshot(path)) is None:
        raise ArtifactError(str(path), "is missing")
    repo, commit = snapshot
    url = hf_hub_url(repo, path.name, revision=commit)
    headers = build_hf_headers() | {"range": f"bytes={start}-{end - 1}"}

    def request() -> bytes:
        # Streamed, because a mirror that ignores the range sends the whole shard.
        with get_session().stream("GET", url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT) as response:
            hf_raise_for_status(response)
            if response.status_code != 206:
                raise RemoteError(f"model `{repo}`", "is on a server without range requests")
            return response.read()

    try:
        return _retry(repo, request)
    except LmrayError:
        raise
    except Exception as error:  # whichever HTTP client the library uses; its message may hold a signed URL
        raise RemoteError(f"model `{repo}`", f"failed a range request: {type(error).__name__}") from None


def list_weight_files(folder: Path) -> list[str]:
    """The safetensors files of `folder`, including the shards of a remote model that are not downloaded yet."""
    shards = (folder / name for name in list_shards(folder))
    pending = (path.name for path in shards if _find_snapshot(path) or bucket_models.find_remote_file(path))
    return sorted({*pending, *(path.name for path in folder.glob("*.safetensors"))})


def list_shards(folder: Path) -> list[str]:
    """The weight files that the model in `folder` is loaded from."""
    return sorted(set(read_weight_map(folder).values())) or [SINGLE]


def read_weight_map(folder: Path) -> dict[str, str]:
    """Tensor name -> shard, by the index in `folder`; empty without one."""
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # a corrupt index is reported later
        return {key: str(name) for key, name in json.loads((folder / INDEX).read_bytes())["weight_map"].items()}
    return {}


def count_download(folder: Path) -> DownloadSize:
    """Total and missing bytes of the Hub model in `folder`; zero for other models, and if the Hub lists no sizes."""
    shards = list_shards(folder)
    snapshot = next(filter(None, (_find_snapshot(folder / name) for name in shards)), None)
    return DownloadSize(0, 0) if snapshot is None else count_shards(*snapshot)


def count_shards(repo: str, commit: str, names: Iterable[str] | None = None) -> DownloadSize:
    """`count_download` by Hub id and commit, for all shards or those in `names`. Makes no request."""
    root = Path(constants.HF_HUB_CACHE) / f"models--{repo.replace('/', '--')}"
    folder = root / "snapshots" / commit
    memo = _get_lfs_cache_path(commit)
    listed = read_json(memo, hint="remove it") if memo.is_file() else {}
    sizes = {name: listed[name]["size"] for name in names or list_shards(folder) if name in listed}
    # Partial files first: one that another process completes meanwhile must not count as missing.
    partial = count_bytes(root.glob("blobs/*.incomplete"))
    missing = sum(size for name, size in sizes.items() if not (folder / name).is_file())
    return DownloadSize(sum(sizes.values()), max(0, missing - partial))


def make_download_need(num_bytes: int) -> DiskNeed:
    return DiskNeed("the model's download", Path(constants.HF_HUB_CACHE), num_bytes, "set HF_HOME to a larger volume")


def _resolve_commit(repo: str, revision: str | None) -> str | None:
    """The commit that `config.json` is served from, as in transformers: a mirror's API may name a newer one, whose
    files it cannot list yet. `revision` itself if there is no such file."""
    try:
        return Path(_retry(repo, lambda: hf_hub_download(repo, "config.json", revision=revision))).parent.name
    except EntryNotFoundError:
        return revision


def _download_shards(repo: str, revision: str | None, names: Sequence[str]) -> None:
    check_disk(lambda: [make_download_need(count_shards(repo, revision, names).missing_bytes)] if revision else [])
    logger.info(f"downloading {repo}")
    with _hide_progress(not sys.stderr.isatty()):
        _retry(repo, lambda: snapshot_download(repo, revision=revision, allow_patterns=list(names)))


def _find_snapshot(path: Path) -> tuple[str, str] | None:
    """Hub id and commit of a file in the Hub's cache, or of the file that `path` links to. It need not exist."""
    for candidate in (path, *([path.parent / path.readlink()] if path.is_symlink() else [])):
        if match := _SNAPSHOT.search(candidate.as_posix()):
            return match["repo"].replace("--", "/"), match["commit"]
    return None


def _read_blob_name(path: Path) -> str | None:
    """The name of the LFS blob that `path` links to, which the Hub's cache takes from its SHA-256."""
    match = re.search(r"/blobs/([0-9a-f]{64})$", path.readlink().as_posix()) if path.is_symlink() else None
    return match[1] if match else None


def _get_lfs_cache_path(commit: str) -> Path:
    return cache_root() / "hub" / f"{commit}.lfs.json"


def _list_lfs_files(repo: str, commit: str) -> dict[str, dict[str, Any]]:
    """`sha256` and `size` of the top-level safetensors files, as listed by the Hub. Requested once per commit."""

    def request() -> dict[str, Any]:
        files = (file for file in HfApi().list_repo_tree(repo, revision=commit) if isinstance(file, RepoFile))
        weights = (file for file in files if re.fullmatch(r"[^/]+\.safetensors", file.path))
        return {file.path: {"sha256": file.lfs.sha256, "size": file.lfs.size} for file in weights if file.lfs}

    return _request_cached(_get_lfs_cache_path(commit), repo, request) or {}


def _fetch_header(path: Path) -> dict[str, Any] | None:
    """Name -> dtype and shape of the tensors in a remote shard, by a range request; None if that fails."""
    if (snapshot := _find_snapshot(path)) is None:
        return bucket_models.fetch_header(path)
    repo, commit = snapshot

    def request() -> dict[str, Any]:
        tensors = HfApi().parse_safetensors_file_metadata(repo, path.name, revision=commit).tensors
        return {name: [tensor.dtype, tensor.shape] for name, tensor in tensors.items()}

    return _request_cached(cache_root() / "hub" / f"{commit}.{path.name}.json", repo, request)


def _request_cached(memo: Path, repo: str, request: Callable[[], dict[str, Any]]) -> dict[str, Any] | None:
    """The Hub's response, cached in the file `memo`; None offline, or if the request fails."""
    if memo.is_file():
        return read_json(memo, hint="remove it")
    if constants.HF_HUB_OFFLINE:
        return None
    try:
        response = _retry(repo, request)
    except RemoteError:
        raise
    except Exception:  # whichever HTTP client the library uses
        return None
    write_json(memo, response)
    return response


def _find_skipped(repo: str, commit: str, shards: Sequence[str]) -> dict[str, str]:
    """Digests of alternative weight files, requested once per commit. Offline, the copies in the Hub cache count."""

    def request() -> dict[str, str]:
        files = HfApi().model_info(repo, revision=commit, files_metadata=True).siblings or ()
        weights = (file for file in files if re.fullmatch(r"[^/]+\.safetensors", file.rfilename))
        return {file.rfilename: file.lfs.sha256 for file in weights if file.lfs and file.rfilename not in shards}

    return _request_cached(cache_root() / "hub" / f"{commit}.json", repo, request) or {}


def _retry(repo: str, request: Callable[[], T]) -> T:
    """Retries after a 429, honoring `Retry-After`."""
    for attempt in range(1, NUM_TRIES + 1):
        try:
            return request()
        except Exception as error:
            causes = (error, error.__cause__)
            if any(isinstance(cause, GatedRepoError) for cause in causes):
                hint = f"accept its terms on {constants.ENDPOINT}/{repo}, and log in: {LOGIN_HINT}"
                raise ArtifactError(f"model `{repo}`", "is gated, and you have no access yet", hint=hint) from None
            responses = (getattr(cause, "response", None) for cause in causes)
            response = next((cause for cause in responses if getattr(cause, "status_code", None) == 429), None)
            if response is None:
                raise
        if attempt < NUM_TRIES:
            retry_after = str(response.headers.get("Retry-After", ""))
            wait_s = min(float(retry_after) if retry_after.isdigit() else 2.0**attempt, MAX_WAIT_S)
            logger.info(f"rate limited by the Hub; retrying in {wait_s:g} s")
            time.sleep(wait_s)
    hint = f"try again later, or log in for a higher limit: {LOGIN_HINT}"
    raise RemoteError(f"model `{repo}`", f"{constants.ENDPOINT} is rate limiting requests (429)", hint=hint)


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
