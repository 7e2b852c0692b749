"""Object store backend, one object per key: S3 and compatible servers, Google Cloud Storage, Azure.

Options and credentials are read from the environment variables that the clouds' own tools use.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import re
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import copy
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import from_url

from lmray.common.folders import make_folder
from lmray.common.heartbeat import HEARTBEAT
from lmray.common.units import human_seconds
from lmray.config.places import cache_root
from lmray.errors import CapacityError, ConfigError, did_you_mean
from lmray.store.storage.bucket_errors import has_no_response, is_missing_bucket, translate_error
from lmray.store.storage.listings import FolderEntries
from lmray.store.storage.retry import Retry, StoreUnavailableError

if TYPE_CHECKING:
    from obstore import GetResult, ObjectMeta, PutMode
    from obstore.store import ClientConfig, ObjectStore, RetryConfig

T = TypeVar("T")

SCHEMES = ("s3", "gs", "az")
PART_BYTES = 16 * 2**20
"""Larger files are transferred in parts of this size, CONNECTIONS parts at a time."""
CONNECTIONS = 8
LOW_MEMORY_PART_BYTES = 5 * 2**20
"""The part size after `limit_memory`. S3 accepts no smaller parts."""
LOW_MEMORY_CONNECTIONS = 2
SMALL_UPLOAD_BYTES = 256 * 2**10
"""Up to this size an upload is an ordinary request, which READ_TIMEOUT limits. This file ends with larger ones."""
READ_TIMEOUT = "30s"
MAX_COPY_BYTES = 5 * 10**9
"""The largest object that S3 copies in one request."""
MAX_PARTS = 9000
"""Clouds accept at most 10,000 parts."""
ENDPOINTS = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT")
DEFAULT_RETRY = Retry()
PROBE_KEY = ".lmray"
"""The object on which conditional writes are tested."""
_REACHED: set[str] = set()
"""Locations to which a request from this process has succeeded."""

PROBE_INTERVAL_S = 10.0
MAX_SILENCE_S = 60.0
"""An upload is canceled when no probe succeeded for this long. One lost probe on a saturated link is not enough."""
MIN_BYTES_PER_S = 64 * 2**10
"""Minimum bandwidth per process at which an upload finishes: 0.5 Mbit/s."""


class BucketStore:
    """A store whose keys are objects below a URL like `s3://bucket/path`."""

    def __init__(self, url: str, *, retry: Retry | None = DEFAULT_RETRY, retries: int = 2):
        """Each request is repeated up to `retries` times in quick succession. After that `retry` backs off through an
        outage; with None, StoreUnavailableError is raised at once. Raises ConfigError for an invalid URL."""
        self.location = validate_bucket_url(url)
        self.root = cache_root() / "buckets" / hashlib.sha256(self.location.encode()).hexdigest()[:16]
        self._retry = retry
        self._retries = retries
        self._upload_clients: dict[int, ObjectStore] = {}
        self._is_checked = False
        self._part_bytes = PART_BYTES
        self._connections = CONNECTIONS

    def limit_memory(self) -> BucketStore:
        limited = copy(self)
        limited._part_bytes = LOW_MEMORY_PART_BYTES
        limited._connections = LOW_MEMORY_CONNECTIONS
        return limited

    def get(self, key: str) -> bytes | None:
        stored = self._request(f"reading {self.location}/{key}", lambda: self._read(key))
        return None if stored is None else stored[0]

    def get_range(self, key: str, start: int, end: int) -> bytes:
        """The bytes from `start` to before `end` of `key`, which must exist."""
        action = f"reading {self.location}/{key}"
        return self._request(action, lambda: bytes(obstore.get_range(self._client, key, start=start, end=end)))

    def put(self, key: str, content: bytes | Path) -> None:
        size = len(content) if isinstance(content, bytes) else content.stat().st_size
        part = max(self._part_bytes, math.ceil(size / MAX_PARTS))
        connections = self._connections
        action = f"writing {self.location}/{key}"
        HEARTBEAT.beat(action)
        if size <= SMALL_UPLOAD_BYTES:
            self._request(action, lambda: obstore.put(self._client, key, content))
            return
        client = self._upload_client(min(size, part * connections))
        self._upload(
            action, lambda: obstore.put_async(client, key, content, chunk_size=part, max_concurrency=connections)
        )

    def _upload(self, action: str, request: Callable[[], Awaitable[object]]) -> None:
        """Runs a slow request for as long as the server responds to health probes."""

        async def is_alive() -> bool:
            HEARTBEAT.beat(action)
            try:
                await obstore.head_async(self._client_without_retries, PROBE_KEY)
            except (BaseError, OSError) as error:
                return not has_no_response(error)
            return True

        self._request(action, lambda: run_while_alive(request, is_alive, location=self.location))

    def fetch(self, key: str, path: Path) -> bool:
        make_folder(path.parent)
        HEARTBEAT.beat(f"reading {self.location}/{key}")
        try:
            with open(path, "wb") as file:
                done: set[tuple[str | None, int]] = set()
                if self._request(f"reading {self.location}/{key}", lambda: self._download(key, file.fileno(), done)):
                    return True
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        path.unlink()
        return False

    def digest(self, key: str) -> str | None:
        def read() -> str | None:
            HEARTBEAT.beat(f"reading {self.location}/{key}")
            response = self._open(key)
            if not response:
                return None
            digest = hashlib.sha256()
            for part in response.stream(PART_BYTES):
                digest.update(part)
                HEARTBEAT.beat(f"reading {self.location}/{key}")
            return digest.hexdigest()

        return self._request(f"reading {self.location}/{key}", read)

    def list(self, prefix: str) -> list[str]:
        return sorted(self.sizes(prefix))

    def list_after(self, prefix: str, key: str) -> Sequence[str]:
        return sorted(meta["path"] for meta in self._list_objects(prefix, after=key) if not _is_hidden(meta["path"]))

    def scan(self, prefix: str) -> FolderEntries:
        action = f"listing {self.location}/{prefix}"
        listed = self._request(action, lambda: obstore.list_with_delimiter(self._client, prefix.strip("/") or None))
        # Some tools write an object for a folder, which is listed under the folder's own name.
        files = [meta for meta in listed["objects"] if meta["path"] != prefix.strip("/")]
        stamps = {meta["path"].rpartition("/")[2]: _stamp(meta) for meta in files}
        return FolderEntries(stamps, sorted(path.rpartition("/")[2] for path in listed["common_prefixes"]))

    def sizes(self, prefix: str) -> dict[str, int]:
        return {meta["path"]: meta["size"] for meta in self._list_objects(prefix) if not _is_hidden(meta["path"])}

    def etags(self, prefix: str) -> dict[str, str]:
        """The ETag of each key of `list`."""
        objects = self._list_objects(prefix)
        return {meta["path"]: meta["e_tag"] or "" for meta in objects if not _is_hidden(meta["path"])}

    def list_all(self, prefix: str) -> Sequence[str]:
        """Like `list`, including hidden keys."""
        return sorted(meta["path"] for meta in self._list_objects(prefix))

    def list_stamps(self, prefix: str) -> dict[str, tuple[int | str, ...]]:
        return {meta["path"]: _stamp(meta) for meta in self._list_objects(prefix)}

    def snapshot(self, prefix: str) -> BucketListing:
        return BucketListing(self.list_stamps(prefix))

    def _list_objects(self, prefix: str, *, after: str = "") -> Sequence[ObjectMeta]:
        """Metadata of all objects below folder `prefix`, including hidden ones."""

        def request() -> Sequence[ObjectMeta]:
            pages = obstore.list(self._client, prefix.strip("/") or None, offset=after or None, chunk_size=1000)
            return [meta for page in pages for meta in page]

        return self._request(f"listing {self.location}/{prefix}", request)

    def folders(self, prefix: str) -> list[str]:
        """Derived from the keys: with real folders (SeaweedFS), a listing by delimiter includes empty ones. For a
        folder with many keys below it, `scan` is cheaper."""
        return [*self.snapshot(prefix).folders(prefix)]

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        def request() -> tuple[int | str, ...] | None:
            try:
                meta = obstore.head(self._client, key)
            except FileNotFoundError:
                return None
            return _stamp(meta)

        return self._request(f"checking {self.location}/{key}", request)

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        """If a response is lost the write is retried, and stored content equal to `content` counts as success. Content
        that two processes may write concurrently must therefore identify its writer. Raises CapacityError if the server
        ignores conditional writes."""
        if not self._is_checked:
            self.check_writable()
        tries = 0

        def swap() -> bool:
            nonlocal tries
            tries += 1
            stored = self._read(key) if expected is not None or tries > 1 else None
            if tries > 1 and stored is not None and stored[0] == content:
                return True
            if (None if stored is None else stored[0]) != expected:
                return False
            return self._put_if(key, content, "create" if stored is None else _precondition(stored[1]))

        return self._request(f"writing {self.location}/{key}", swap)

    def copy(self, key: str, target: str) -> None:
        """Copies `key` to `target`: on the server, or through this machine if it exceeds MAX_COPY_BYTES."""
        if (size := int((self.stamp(key) or [0])[-1])) <= MAX_COPY_BYTES:
            client = self._upload_client(min(size, PART_BYTES * CONNECTIONS))  # a server may respond only at the end
            self._upload(f"copying {self.location}/{key}", lambda: obstore.copy_async(client, key, target))
            return
        with tempfile.TemporaryDirectory(prefix="lmray-") as scratch:
            if self.fetch(key, Path(scratch) / "object"):
                self.put(target, Path(scratch) / "object")

    def remove(self, *keys: str) -> None:
        targets = []
        for key in keys:
            targets += [meta["path"] for meta in self._list_objects(key)] if key.endswith("/") else [key]

        def request() -> None:
            try:
                obstore.delete(self._client, targets)
            except FileNotFoundError as error:  # some clouds report a missing key and may skip the keys after it
                if is_missing_bucket(error):
                    raise
                for key in targets:
                    with suppress(FileNotFoundError):
                        obstore.delete(self._client, key)

        if targets:
            self._request(f"removing {self.location}/{targets[0]}", request)

    def check_writable(self) -> None:
        self._request(f"writing to {self.location}", self._check_conditional_writes)
        self._is_checked = True

    def _check_conditional_writes(self) -> None:
        """Checks the server, the bucket and write permission, and that both kinds of precondition are enforced."""
        if self._write_probe("create") and self._write_probe("create"):
            ignored = "If-None-Match"
        elif self._write_probe({"e_tag": f'"{"0" * 32}"', "version": "1"}):
            ignored = "If-Match"
        else:
            return
        raise CapacityError(
            self.location,
            f"the server ignores `{ignored}` on writes, so two writers of one run or stage would overwrite each other",
            allowed="a server with conditional writes (If-None-Match and If-Match)",
            hint="upgrade the server, or set `storage` in the job, or LMRAY_STORE, to a folder that all nodes share",
        )

    def _write_probe(self, condition: PutMode) -> bool:
        return self._put_if(PROBE_KEY, b"a store of lmray\n", condition)

    def _put_if(self, key: str, content: bytes, condition: PutMode) -> bool:
        """A conditional write; returns whether the server accepted it."""
        try:
            obstore.put(self._client_without_retries, key, content, mode=condition)
        except (AlreadyExistsError, PreconditionError):
            return False
        return True

    def _read(self, key: str) -> tuple[bytes, ObjectMeta] | None:
        response = self._open(key)
        return None if response is None else (bytes(response.bytes()), response.meta)

    def _open(self, key: str) -> GetResult | None:
        try:
            return obstore.get(self._client, key)
        except FileNotFoundError as error:
            if is_missing_bucket(error):
                raise
            return None

    def _download(self, key: str, file: int, done: set[tuple[str | None, int]]) -> bool:
        """Downloads `key` to the descriptor `file`, skipping the parts in `done`, which an earlier attempt wrote."""
        response = self._open(key)
        if response is None:
            return False
        size = response.meta["size"]
        version = response.meta["e_tag"]
        os.ftruncate(file, size)
        if size <= self._part_bytes:
            os.pwrite(file, response.bytes(), 0)
            return True

        def part(start: int) -> None:
            if (version, start) not in done:
                options: Any = {"range": (start, min(start + self._part_bytes, size)), "if_match": version}
                os.pwrite(file, obstore.get(self._client, key, options=options).bytes(), start)
                done.add((version, start))
                HEARTBEAT.beat(f"reading {self.location}/{key}")

        with ThreadPoolExecutor(self._connections) as pool:
            try:
                list(pool.map(part, range(0, size, self._part_bytes)))
            except PreconditionError:  # overwritten during the download
                return self._download(key, file, done)
        return True

    def _request(self, action: str, request: Callable[[], T]) -> T:
        """Runs `request` with retries and translates its errors, which also strips the request URL."""

        def attempt() -> T:
            try:
                result = request()
            except (BaseError, FileNotFoundError) as error:
                raise translate_error(error, self.location, had_credentials=self.location in _REACHED) from None
            _REACHED.add(self.location)
            return result

        if self._retry is None:
            return attempt()
        return self._retry(action, attempt, hint=f"rerun the command once {self.location} is reachable")

    @cached_property
    def _client(self) -> ObjectStore:
        return self._connect(self._retries)

    @cached_property
    def _client_without_retries(self) -> ObjectStore:
        """Client without retries, for conditional writes: a hidden retry would conflict with its own first write."""
        return self._connect(0)

    def _upload_client(self, bytes_in_flight: int) -> ObjectStore:
        timeout_s = request_timeout_s(bytes_in_flight)
        if timeout_s not in self._upload_clients:
            self._upload_clients[timeout_s] = self._connect(self._retries, upload_timeout_s=timeout_s)
        return self._upload_clients[timeout_s]

    def _connect(self, retries: int, *, upload_timeout_s: int | None = None) -> ObjectStore:
        options = client_options(os.environ)
        backoff: Any = {"init_backoff": timedelta(milliseconds=100), "max_backoff": timedelta(seconds=1), "base": 2}
        config: RetryConfig = {"max_retries": retries, "retry_timeout": timedelta(seconds=30), "backoff": backoff}
        if upload_timeout_s is not None:
            options.pop("read_timeout")
            options["timeout"] = timedelta(seconds=upload_timeout_s)
            # Retry a slow part that fails, not the whole file. With a longer timeout its signature could expire.
            config["retry_timeout"] = timedelta(minutes=4)
        try:
            return from_url(self.location, client_options=options, retry_config=config)
        except BaseError as error:
            raise translate_error(error, self.location) from None


class BucketListing:
    """Snapshot of a folder listing; implements `KeyListing`."""

    def __init__(self, stamps: Mapping[str, tuple[int | str, ...]]):
        self._stamps = stamps

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        return self._stamps.get(key)

    def list(self, prefix: str) -> Sequence[str]:
        below = prefix.rstrip("/") + "/"
        return sorted(key for key in self._stamps if key.startswith(below) and not _is_hidden(key))

    def folders(self, prefix: str) -> Sequence[str]:
        below = f"{prefix.strip('/')}/".lstrip("/")
        relative = (key.removeprefix(below) for key in self._stamps if key.startswith(below))
        return sorted({rest.partition("/")[0] for rest in relative if "/" in rest})


def client_options(environment: Mapping[str, str]) -> ClientConfig:
    """Options whose timeouts detect a silent server but allow long downloads. Raises ConfigError for a bad URL."""
    options: ClientConfig = {"connect_timeout": "5s", "read_timeout": READ_TIMEOUT, "allow_http": False}
    options["timeout"] = "30days"  # obstore cannot turn it off, and `digest` reads an object of any size in one request
    for name in ENDPOINTS:
        endpoint = environment.get(name) or "https://"
        if not re.match(r"https?://", endpoint):
            raise ConfigError(name, "is not a URL", allowed="like http://minio.example:9000")
        options["allow_http"] = options["allow_http"] or endpoint.startswith("http://")
    if bundle := environment.get("AWS_CA_BUNDLE"):
        options["root_certificate"] = Path(bundle).read_bytes()
    return options


def is_bucket_url(text: str) -> bool:
    return text.startswith(tuple(f"{scheme}://" for scheme in SCHEMES))


def split_bucket_url(url: str, *, where: str) -> tuple[str, str]:
    """`SCHEME://BUCKET` and the key of an object or folder. Raises ConfigError, for `where`, if it names no bucket."""
    scheme, _, path = url.partition("://")
    bucket, _, key = path.partition("/")
    return validate_bucket_url(f"{scheme}://{bucket}", where=where), key.strip("/")


def validate_bucket_url(url: str, *, where: str = "storage") -> str:
    """Returns `url` without a trailing slash. Raises ConfigError if it names no bucket or may contain a secret."""
    scheme, _, rest = url.partition("://")
    if scheme not in SCHEMES:
        allowed = "a folder shared by all nodes, " + ", ".join(f"{known}://BUCKET/PATH" for known in SCHEMES)
        problem = f"unsupported scheme `{scheme}://`"
        raise ConfigError(where, problem, allowed=allowed, hint=did_you_mean(scheme, SCHEMES))
    if re.search(r"[@?#:]", rest):
        hint = "credentials belong in the environment, where the cloud's own tools look for them"
        problem = f"`{scheme}://...` contains more than a bucket and a path"
        raise ConfigError(where, problem, allowed="s3://BUCKET/PATH", hint=hint)
    rest = rest.rstrip("/")
    if not rest or any(part in ("", ".", "..") for part in rest.split("/")):
        raise ConfigError(where, f"`{url}` names no bucket", allowed=f"{scheme}://BUCKET/PATH")
    return f"{scheme}://{rest}"


def _stamp(meta: ObjectMeta) -> tuple[int | str, ...]:
    """Truncates the time to seconds, so that HEAD and LIST responses give the same stamp."""
    return int(meta["last_modified"].timestamp()) * 10**9, meta["e_tag"] or "", meta["size"]


def _precondition(meta: ObjectMeta) -> Any:
    """Precondition that identifies the object: Google uses its version, the other clouds its ETag."""
    return {name: value for name in ("e_tag", "version") if (value := meta.get(name)) is not None}


def _is_hidden(key: str) -> bool:
    return key.rpartition("/")[2].startswith(".")


# Large uploads, with timeouts that distinguish a slow link from a dead server.
#
# obstore's `read_timeout` runs from the start of a request to its response, so it also ends an upload that is merely
# slow, and obstore reports no progress within a part. These uploads therefore have no read timeout. A concurrent HEAD
# request checks that the server is alive, and a size-based timeout ends a single connection that stalls.


def request_timeout_s(bytes_in_flight: int) -> int:
    """Per-request timeout of an upload with `bytes_in_flight` in its concurrent requests. Sizes are rounded up to a
    power of two, so that a few clients serve all uploads."""
    return 30 + (1 << (bytes_in_flight - 1).bit_length()) // MIN_BYTES_PER_S


def run_while_alive(
    request: Callable[[], Awaitable[object]], is_alive: Callable[[], Awaitable[bool]], *, location: str
) -> None:
    """Runs `request` to completion. Cancels it and raises StoreUnavailableError if `is_alive` stays false or hangs."""

    async def run() -> None:
        running = asyncio.ensure_future(request())
        silence = asyncio.ensure_future(_wait_for_silence(is_alive))
        await asyncio.wait([running, silence], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
            return
        running.cancel()
        silence.result()
        raise StoreUnavailableError(f"{location} is not responding (silent for {human_seconds(MAX_SILENCE_S)})")

    with ThreadPoolExecutor(1, thread_name_prefix="lmray-upload") as thread:  # the caller may be in an event loop
        thread.submit(lambda: asyncio.run(run())).result()


async def _wait_for_silence(is_alive: Callable[[], Awaitable[bool]]) -> None:
    try:
        async with asyncio.timeout(MAX_SILENCE_S) as deadline:
            while True:
                await asyncio.sleep(PROBE_INTERVAL_S)
                if await is_alive():
                    deadline.reschedule(asyncio.get_running_loop().time() + MAX_SILENCE_S)
    except TimeoutError:
        return
