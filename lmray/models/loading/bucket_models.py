"""Models whose files are in a bucket: a folder named by its URL, or a model in the registry of such a store.

As with a Hub model, planning gets the small files and the shards' headers, and the process that loads the weights
downloads them. A cache entry holds the model's folder, and beside it the record of where its weights are.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from filelock import FileLock

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.config.places import cache_root
from lmray.errors import ArtifactError, RemoteError
from lmray.models.chat import CALL_FILES
from lmray.scheduling.resources.disk import DiskNeed, check_disk
from lmray.store.artifacts.artifact import OBJECTS, Artifact
from lmray.store.storage.bucket_store import BucketStore, split_bucket_url
from lmray.store.storage.cache_links import FILES, link_cached_file
from lmray.store.storage.files import build_once, fsync, read_json, sha256_file, sha256_json, write_json
from lmray.store.storage.retry import StoreUnavailableError

VERSION = "bucket-1"
"""Cache subfolder; bump the number when the content of its entries changes."""
RECORD = "bucket-weights.json"
CHECKSUMS = "SHA256SUMS"
"""The output of `sha256sum`, beside the weights. A bucket itself knows only ETags."""
METADATA_SUFFIXES = (".json", ".jinja", ".model", ".txt", ".tiktoken")
MAX_HEADER_BYTES = 10**8
"""The limit of the safetensors format."""
_SUBFOLDER = re.compile(r"\d+_\w+|additional_chat_templates")
"""The subfolders that belong to a model, such as an embedder's `1_Pooling`. Others may hold checkpoints."""
_CHECKSUM = re.compile(r"^([0-9a-f]{64}) [ *](?:\./)?(.+?)\r?$", re.MULTILINE)
logger = get_logger(__name__)


@dataclass(frozen=True)
class RemoteFile:
    """One version of a file in a bucket."""

    location: str
    key: str
    num_bytes: int
    etag: str | None = None
    sha256: str | None = None

    @property
    def url(self) -> str:
        return f"{self.location}/{self.key}"

    @property
    def digest(self) -> str:
        """What stands for the file in the digest of its model, which run keys and artifacts hold."""
        return self.sha256 or sha256_json([self.etag, self.num_bytes])


def open_bucket_model(url: str, *, code: bool) -> tuple[Path, dict[str, str]]:
    """The local folder of the model at `url`, and the digests of the weight files that it may still lack. A `.gguf`
    file is downloaded and returned itself. `code`: with the model's Python files. Raises ArtifactError if there is no
    model, CapacityError without access, and RemoteError."""
    location, key = split_bucket_url(url, where="model")
    store = BucketStore(location, retry=None)  # a wrong address fails at once
    is_gguf = key.endswith(".gguf")
    try:
        files = _list_gguf(store, key) if is_gguf else _list_folder(store, key, code=code)
    except StoreUnavailableError as error:
        raise RemoteError(f"model `{url}`", str(error), hint="check the address and the network") from None

    weights = {name: file for name, file in files.items() if name.endswith(".safetensors") and "/" not in name}
    large = [files[Path(key).name]] if is_gguf else weights.values()
    weights_key = sha256_json({file.url: [file.etag, file.num_bytes] for file in large})
    variant = sha256_json({name: asdict(file) for name, file in files.items()})
    entry = cache_root() / "models" / VERSION / f"{weights_key[:32]}-{variant[:32]}"
    folder = _build_entry(entry, files, weights)
    if is_gguf:
        return folder / Path(key).name, {}
    return folder, {name: file.digest for name, file in weights.items()}


def open_registered_model(location: str, artifact: Artifact) -> Path:
    """Like `Artifacts.checkout` in the bucket at `location`, but the folder may still lack its shards."""
    files = {
        name: RemoteFile(location, f"{OBJECTS}/{entry['sha256']}", entry["bytes"], sha256=entry["sha256"])
        for name, entry in artifact.files.items()
    }
    weights = {name: file for name, file in files.items() if fnmatchcase(name, "model[-.]*safetensors")}
    return _build_entry(cache_root() / "artifacts" / f"{artifact.id}-{sha256_json(location)[:8]}", files, weights)


def find_remote_file(path: Path) -> RemoteFile | None:
    """The origin of the weight file that `path` is or links to, downloaded or not; None unless that is a bucket."""
    path = path.resolve()
    record = path.parent.parent / RECORD
    if path.parent.name != FILES or not record.is_file():
        return None
    fields = read_json(record, hint=f"remove {record.parent}").get(path.name)
    return None if fields is None else RemoteFile(**fields)


def download_weights(paths: Iterable[Path]) -> None:
    """Downloads those of the weight files `paths` that are in a bucket, once for all processes of a node. Raises
    ArtifactError if one has changed, and CapacityError if the cache's disk is too small."""
    files = {path.resolve(): file for path in paths if (file := find_remote_file(path))}
    if not files:
        return
    entry = next(iter(files)).parent.parent

    def list_needs() -> list[DiskNeed]:
        num_bytes = sum(file.num_bytes for path, file in files.items() if not path.is_file())
        return [DiskNeed("the model's download", entry, num_bytes, "set LMRAY_CACHE to a larger volume")]

    lock = FileLock(entry / ".lock")
    with HEARTBEAT.suspend("waiting for another process to download the model"):
        lock.acquire()
    partial = entry / "download.tmp"
    try:
        partial.unlink(missing_ok=True)  # a killed process may have left it
        for path, file in files.items():
            if not path.is_file() and link_cached_file(entry, path.name, partial, file.sha256):
                fsync(partial)
                os.replace(partial, path)

        check_disk(list_needs)
        for path, file in files.items():
            if not path.is_file():
                logger.info(f"downloading {file.url}")
                _download(file, partial)
                fsync(partial)
                os.replace(partial, path)
    finally:
        partial.unlink(missing_ok=True)
        lock.release()


def fetch_header(path: Path) -> dict[str, tuple[str, list[int]]] | None:
    """Name -> dtype and shape of the tensors of the weight file `path`, by range requests; None unless it is in a
    bucket. Raises ArtifactError if the header does not match the file."""
    file = find_remote_file(path)
    if file is None:
        return None
    memo = path.resolve().parent.parent / f"{path.name}.json"
    if not memo.is_file():
        write_json(memo, _request_header(file))
    return read_json(memo, hint="remove it")


def _request_header(file: RemoteFile) -> dict[str, tuple[str, list[int]]]:
    store = BucketStore(file.location)
    _check_unchanged(store, file)
    incomplete = ArtifactError(file.url, "is not a complete safetensors file", hint="upload it again")
    if file.num_bytes < 8:
        raise incomplete
    length = int.from_bytes(store.get_range(file.key, 0, 8), "little")
    if not 0 < length <= min(file.num_bytes - 8, MAX_HEADER_BYTES):
        raise incomplete

    content = store.get_range(file.key, 8, 8 + length)
    try:
        tensors = {name: tensor for name, tensor in json.loads(content).items() if name != "__metadata__"}
        end = max((tensor["data_offsets"][1] for tensor in tensors.values()), default=0)
        if 8 + length + end != file.num_bytes:
            raise incomplete
        return {name: (tensor["dtype"], tensor["shape"]) for name, tensor in tensors.items()}
    except (ValueError, LookupError, TypeError, AttributeError):
        raise incomplete from None


def _list_gguf(store: BucketStore, key: str) -> dict[str, RemoteFile]:
    """The file, and the files beside it that say how the model is called."""
    files = {}
    for path in (Path(key), *map(Path(key).with_name, CALL_FILES)):
        if (stamp := store.stamp(path.as_posix())) is not None:
            files[path.name] = RemoteFile(store.location, path.as_posix(), int(stamp[-1]), _get_etag(stamp))
    if Path(key).name not in files:
        raise ArtifactError(f"model `{store.location}/{key}`", "no such file")
    return files


def _list_folder(store: BucketStore, folder: str, *, code: bool) -> dict[str, RemoteFile]:
    """The files of the model in `folder`, by their paths in it."""
    prefix = f"{folder}/" if folder else ""
    entries = store.scan(folder)
    stamps = dict(entries.stamps)
    weights = [name for name in stamps if name.endswith(".safetensors")]
    if "config.json" not in stamps or not weights:
        found = ", ".join(sorted([*stamps, *entries.folders])[:6]) or "nothing"
        allowed = "a folder with config.json, *.safetensors and a tokenizer, or a .gguf file"
        raise ArtifactError(f"model `{store.location}/{folder}`", f"contains no model, found {found}", allowed=allowed)

    checksums = _read_checksums(store, prefix + CHECKSUMS, weights) if CHECKSUMS in stamps else {}
    for subfolder in filter(_SUBFOLDER.fullmatch, entries.folders):
        stamps |= {f"{subfolder}/{name}": stamp for name, stamp in store.scan(prefix + subfolder).stamps.items()}

    return {
        name: RemoteFile(store.location, prefix + name, int(stamp[-1]), _get_etag(stamp), checksums.get(name))
        for name, stamp in stamps.items()
        if name.endswith((".safetensors", *METADATA_SUFFIXES)) or (code and name.endswith(".py"))
    }


def _read_checksums(store: BucketStore, key: str, weights: list[str]) -> dict[str, str]:
    text = (store.get(key) or b"").decode(errors="replace")
    listed = {name: digest for digest, name in _CHECKSUM.findall(text)}
    if missing := sorted(set(weights) - listed.keys()):
        hint = f"write it in the model's folder with `sha256sum *.safetensors > {CHECKSUMS}`"
        raise ArtifactError(f"{store.location}/{key}", f"has no line for {missing[0]}", hint=hint)
    return {name: listed[name] for name in weights}


def _build_entry(entry: Path, files: Mapping[str, RemoteFile], weights: Mapping[str, RemoteFile]) -> Path:
    """Downloads all `files` but the `weights` into the cache's `entry`, and returns their folder."""

    def build(scratch: Path) -> None:
        for name in files.keys() - weights.keys():
            path = scratch / FILES / name
            if not name.endswith(".gguf") or not link_cached_file(entry, name, path, files[name].sha256):
                _download(files[name], path)
        write_json(scratch / RECORD, {name: asdict(file) for name, file in weights.items()})

    return build_once(entry, build) / FILES


def _download(file: RemoteFile, path: Path) -> None:
    store = BucketStore(file.location)
    if not store.fetch(file.key, path):
        raise ArtifactError(file.url, "is missing", hint="upload or register the model again")
    _check_unchanged(store, file)
    if file.sha256 is not None and (digest := sha256_file(path)) != file.sha256:
        hint = f"upload it again, or correct {CHECKSUMS}" if file.etag else "register the model again"
        raise ArtifactError(file.url, f"is corrupt: its SHA-256 is {digest[:12]}", allowed=file.sha256[:12], hint=hint)


def _check_unchanged(store: BucketStore, file: RemoteFile) -> None:
    if file.etag is None:  # the registry's objects never change
        return
    stamp = store.stamp(file.key)
    if stamp is None or _get_etag(stamp) != file.etag:
        hint = "put each version of a model into a folder of its own, and run the job again"
        raise ArtifactError(file.url, "was replaced or removed while the model was in use", hint=hint)


def _get_etag(stamp: tuple[int | str, ...]) -> str:
    """Without quotes, which Azure leaves out in listings. For a server without ETags, the time of the last write."""
    modified_ns, etag, _ = stamp
    return str(etag or modified_ns).strip('"')
