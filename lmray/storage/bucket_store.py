"""The store in a bucket, one object a key: S3 and what speaks like it, Google Cloud Storage, Azure.

Options and credentials are read from the environment under the names that the clouds' own tools use.
"""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import from_url

from lmray.config.places import cache_root
from lmray.errors import CapacityError, ConfigError, did_you_mean
from lmray.heartbeat import PULSE
from lmray.storage.bucket_errors import explained, is_no_bucket, is_unanswered
from lmray.storage.bucket_upload import request_timeout_s, run_while_alive
from lmray.storage.retry import Patience

if TYPE_CHECKING:
    from obstore import GetResult, ObjectMeta
    from obstore.store import ClientConfig, ObjectStore, RetryConfig

T = TypeVar("T")

SCHEMES = ("s3", "gs", "az")
PART_BYTES = 16 * 2**20
"""Larger files travel in parts of this size, CONNECTIONS of them at a time."""
CONNECTIONS = 8
SMALL_UPLOAD_BYTES = 256 * 2**10
"""Up to this size an upload is an ordinary request, which READ_TIMEOUT limits; see `bucket_upload` for larger ones."""
READ_TIMEOUT = "30s"
COPIED_BYTES = 5 * 10**9
"""S3 copies no larger object in one request."""
MOST_PARTS = 9000
"""A cloud takes 10,000 at most."""
ENDPOINTS = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT")
WAITING = Patience()
MARK = ".lmray"
"""The object on which conditional writes are tested."""
_REACHED: set[str] = set()
"""Places at which a request of this process has succeeded."""


class BucketStore:
    """Keys are objects below a URL like `s3://bucket/path`."""

    def __init__(self, url: str, *, patience: Patience | None = WAITING, retries: int = 2):
        """`patience` waits where the bucket is away for a while; with None that is a StoreAwayError at once. Either
        begins after a few quick `retries`. Raises ConfigError for a URL of no bucket."""
        self.place = checked_url(url)
        self.root = cache_root() / "buckets" / hashlib.sha256(self.place.encode()).hexdigest()[:16]
        self._patience, self._retries = patience, retries
        self._upload_clients: dict[int, ObjectStore] = {}
        self._is_checked = False

    def get(self, key: str) -> bytes | None:
        held = self._ask(f"reading {self.place}/{key}", lambda: self._held(key))
        return None if held is None else held[0]

    def put(self, key: str, content: bytes | Path) -> None:
        size = len(content) if isinstance(content, bytes) else content.stat().st_size
        part = max(PART_BYTES, -(-size // MOST_PARTS))
        what = f"writing {self.place}/{key}"
        PULSE.beat(what)
        if size <= SMALL_UPLOAD_BYTES:
            self._ask(what, lambda: obstore.put(self._bucket, key, content))
            return
        client = self._upload_client(min(size, part * CONNECTIONS))
        self._upload(
            what, lambda: obstore.put_async(client, key, content, chunk_size=part, max_concurrency=CONNECTIONS)
        )

    def _upload(self, what: str, request: Callable[[], Awaitable[object]]) -> None:
        """Runs a request whose response may take long, for as long as the server answers other requests."""

        async def is_alive() -> bool:
            PULSE.beat(what)
            try:
                await obstore.head_async(self._bucket_once, MARK)
            except (BaseError, OSError) as error:
                return not is_unanswered(error)
            return True

        self._ask(what, lambda: run_while_alive(request, is_alive, place=self.place))

    def fetch(self, key: str, path: Path) -> bool:
        path.parent.mkdir(parents=True, exist_ok=True)
        PULSE.beat(f"reading {self.place}/{key}")
        try:
            with open(path, "wb") as file:
                done: set[tuple[str | None, int]] = set()
                if self._ask(f"reading {self.place}/{key}", lambda: self._bring(key, file.fileno(), done)):
                    return True
        except BaseException:
            path.unlink(missing_ok=True)
            raise
        path.unlink()
        return False

    def digest(self, key: str) -> str | None:
        def read() -> str | None:
            PULSE.beat(f"reading {self.place}/{key}")
            found, digest = self._found(key), hashlib.sha256()
            for part in found.stream(PART_BYTES) if found else ():
                digest.update(part)
                PULSE.beat(f"reading {self.place}/{key}")
            return digest.hexdigest() if found else None

        return self._ask(f"reading {self.place}/{key}", read)

    def list(self, prefix: str) -> list[str]:
        return sorted(self.sizes(prefix))

    def sizes(self, prefix: str) -> dict[str, int]:
        return {one["path"]: one["size"] for one in self._below(prefix) if not _is_hidden(one["path"])}

    def tags(self, prefix: str) -> dict[str, str]:
        """The keys of `list`, each with what is another whenever it holds something else."""
        return {one["path"]: one["e_tag"] or "" for one in self._below(prefix) if not _is_hidden(one["path"])}

    def list_all(self, prefix: str) -> Sequence[str]:
        """The keys of `list` and the hidden ones."""
        return sorted(one["path"] for one in self._below(prefix))

    def listed(self, prefix: str) -> Listing:
        return Listing({one["path"]: _stamp(one) for one in self._below(prefix)})

    def _below(self, prefix: str) -> Sequence[ObjectMeta]:
        """All objects below folder `prefix`, hidden ones too."""

        def ask() -> Sequence[ObjectMeta]:
            return [
                one for page in obstore.list(self._bucket, prefix.strip("/") or None, chunk_size=1000) for one in page
            ]

        return self._ask(f"listing {self.place}/{prefix}", ask)

    def folders(self, prefix: str) -> list[str]:
        """From the keys: a listing by delimiter still names emptied folders on servers with real ones (SeaweedFS)."""
        return [*self.listed(prefix).folders(prefix)]

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        def ask() -> tuple[int | str, ...] | None:
            try:
                facts = obstore.head(self._bucket, key)
            except FileNotFoundError:
                return None
            return _stamp(facts)

        return self._ask(f"looking at {self.place}/{key}", ask)

    def compare_and_swap(self, key: str, expected: bytes | None, content: bytes) -> bool:
        """Where an answer is lost, the write is asked for again, and what is there then counts as its own if it is
        equal: `content` that two may write at once must say whose it is. Raises CapacityError where the server ignores
        conditional writes."""
        if not self._is_checked:
            self.check_writable()
        tries = 0

        def swap() -> bool:
            nonlocal tries
            tries += 1
            held = self._held(key) if expected is not None or tries > 1 else None
            if tries > 1 and held is not None and held[0] == content:
                return True
            if (None if held is None else held[0]) != expected:
                return False
            try:
                obstore.put(self._bucket_once, key, content, mode="create" if held is None else _version(held[1]))
            except (AlreadyExistsError, PreconditionError):
                return False
            return True

        return self._ask(f"writing {self.place}/{key}", swap)

    def copy(self, key: str, target: str) -> None:
        """Sets `target` to what `key` holds; the content stays where it is, unless it is more than a cloud copies."""
        if (size := int((self.stamp(key) or [0])[-1])) <= COPIED_BYTES:
            client = self._upload_client(min(size, PART_BYTES * CONNECTIONS))  # a server may answer only at the end
            self._upload(f"copying {self.place}/{key}", lambda: obstore.copy_async(client, key, target))
            return
        with tempfile.TemporaryDirectory(prefix="lmray-") as scratch:
            if self.fetch(key, Path(scratch) / "object"):
                self.put(target, Path(scratch) / "object")

    def remove(self, *keys: str) -> None:
        found = [
            one for key in keys for one in ([key] if key[-1] != "/" else [one["path"] for one in self._below(key)])
        ]

        def ask() -> None:
            try:
                obstore.delete(self._bucket, found)
            except FileNotFoundError as error:  # some clouds say so of a key, and may have left out those after it
                if is_no_bucket(error):
                    raise
                for key in found:
                    with suppress(FileNotFoundError):
                        obstore.delete(self._bucket, key)

        if found:
            self._ask(f"removing {self.place}/{found[0]}", ask)

    def check_writable(self) -> None:
        self._ask(f"writing to {self.place}", self._check_conditional_writes)
        self._is_checked = True

    def _check_conditional_writes(self) -> None:
        """Needs the server, the bucket and the right to write, and demands a refusal for each kind of condition."""
        if self._write_mark("create") and self._write_mark("create"):
            ignored = "If-None-Match"
        elif self._write_mark({"e_tag": f'"{"0" * 32}"', "version": "1"}):
            ignored = "If-Match"
        else:
            return
        raise CapacityError(
            self.place,
            f"the server ignores `{ignored}` on writes, so two writers of one run or stage would overwrite each other",
            allowed="a server with conditional writes (If-None-Match and If-Match)",
            hint="upgrade the server, or set `storage` in the job, or LMRAY_STORE, to a folder that all nodes share",
        )

    def _write_mark(self, condition: Any) -> bool:
        """Whether the server accepted the write."""
        try:
            obstore.put(self._bucket_once, MARK, b"a store of lmray\n", mode=condition)
        except (AlreadyExistsError, PreconditionError):
            return False
        return True

    def _held(self, key: str) -> tuple[bytes, ObjectMeta] | None:
        found = self._found(key)
        return None if found is None else (bytes(found.bytes()), found.meta)

    def _found(self, key: str) -> GetResult | None:
        try:
            return obstore.get(self._bucket, key)
        except FileNotFoundError as error:
            if is_no_bucket(error):
                raise
            return None

    def _bring(self, key: str, file: int, done: set[tuple[str | None, int]]) -> bool:
        """Writes the content of `key` to `file`; parts in `done` are there already, from an earlier try."""
        found = self._found(key)
        if found is None:
            return False
        size, version = found.meta["size"], found.meta["e_tag"]
        os.ftruncate(file, size)
        if size <= PART_BYTES:
            os.pwrite(file, found.bytes(), 0)
            return True

        def part(start: int) -> None:
            if (version, start) not in done:
                options: Any = {"range": (start, min(start + PART_BYTES, size)), "if_match": version}
                os.pwrite(file, obstore.get(self._bucket, key, options=options).bytes(), start)
                done.add((version, start))
                PULSE.beat(f"reading {self.place}/{key}")

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            try:
                list(pool.map(part, range(0, size, PART_BYTES)))
            except PreconditionError:  # written again meanwhile
                return self._bring(key, file, done)
        return True

    def _ask(self, what: str, request: Callable[[], T]) -> T:
        """What `request` gives, waited for; errors in lmray's words, without the address of the request."""

        def explaining() -> T:
            try:
                result = request()
            except (BaseError, FileNotFoundError) as error:
                raise explained(error, self.place, had_credentials=self.place in _REACHED) from None
            _REACHED.add(self.place)
            return result

        if self._patience is None:
            return explaining()
        return self._patience(what, explaining, hint=f"once {self.place} answers, the same command goes on")

    @cached_property
    def _bucket(self) -> ObjectStore:
        return self._connect(self._retries)

    @cached_property
    def _bucket_once(self) -> ObjectStore:
        """For conditional writes: one that is asked for again unseen would be refused by what it wrote itself."""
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
            # A slow part that fails is sent again, not the whole file; longer, and its signature could expire.
            config["retry_timeout"] = timedelta(minutes=4)
        try:
            return from_url(self.place, client_options=options, retry_config=config)
        except BaseError as error:
            raise explained(error, self.place) from None


class Listing:
    """What one listing of a folder says, under the verbs of a store."""

    def __init__(self, stamps: Mapping[str, tuple[int | str, ...]]):
        self._stamps = stamps

    def stamp(self, key: str) -> tuple[int | str, ...] | None:
        return self._stamps.get(key)

    def list(self, prefix: str) -> Sequence[str]:
        below = prefix.rstrip("/") + "/"
        return sorted(key for key in self._stamps if key.startswith(below) and not _is_hidden(key))

    def folders(self, prefix: str) -> Sequence[str]:
        below = f"{prefix.strip('/')}/".lstrip("/")
        found = (key.removeprefix(below) for key in self._stamps if key.startswith(below))
        return sorted({rest.partition("/")[0] for rest in found if "/" in rest})


def client_options(environment: Mapping[str, str]) -> ClientConfig:
    """How to connect: limits that notice a server that fell silent, and not one that sends much. Raises ConfigError for
    an endpoint that is no URL."""
    options: ClientConfig = {"connect_timeout": "5s", "read_timeout": READ_TIMEOUT, "allow_http": False}
    options["timeout"] = "30days"  # obstore cannot turn it off, and `digest` reads an object of any size in one request
    for name in ENDPOINTS:
        endpoint = environment.get(name) or "https://"
        if not re.match(r"https?://", endpoint):
            raise ConfigError(name, "is no URL", allowed="like http://minio.example:9000")
        options["allow_http"] = options["allow_http"] or endpoint.startswith("http://")
    if bundle := environment.get("AWS_CA_BUNDLE"):
        options["root_certificate"] = Path(bundle).read_bytes()
    return options


def checked_url(url: str) -> str:
    """`url` without a slash at its end. Raises ConfigError for one that names no bucket, or that holds a secret."""
    scheme, _, rest = url.partition("://")
    if scheme not in SCHEMES:
        allowed = "a folder that every node sees, " + ", ".join(f"{one}://BUCKET/PATH" for one in SCHEMES)
        raise ConfigError("storage", f"`{scheme}://` is no store", allowed=allowed, hint=did_you_mean(scheme, SCHEMES))
    if re.search(r"[@?#:]", rest):
        hint = "credentials belong in the environment, where the cloud's own tools look for them"
        raise ConfigError("storage", f"`{scheme}://...` holds more than a place", allowed="s3://BUCKET/PATH", hint=hint)
    rest = rest.rstrip("/")
    if not rest or any(part in ("", ".", "..") for part in rest.split("/")):
        raise ConfigError("storage", f"`{url}` names no bucket", allowed=f"{scheme}://BUCKET/PATH")
    return f"{scheme}://{rest}"


def _stamp(facts: ObjectMeta) -> tuple[int | str, ...]:
    """The same of a key that was looked at and of one that was listed: the time is told in seconds or finer."""
    return int(facts["last_modified"].timestamp()) * 10**9, facts["e_tag"] or "", facts["size"]


def _version(facts: ObjectMeta) -> Any:
    """Names the object that was read: Google goes by its version, the others by its tag."""
    return {name: value for name in ("e_tag", "version") if (value := facts.get(name)) is not None}


def _is_hidden(key: str) -> bool:
    return key.rpartition("/")[2].startswith(".")
