"""The store that a call works on, and remote commands for a store that only a cluster can open."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls
from lmray.config.places import store_place
from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.store.storage.target import find_target

logger = get_logger(__name__)


@dataclass(frozen=True)
class Location:
    """Where a store is, and through which cluster it is reached.

    A result or a model keeps its location, even if the working directory, the environment or the saved cluster changes.
    """

    address: str | None
    """The dashboard of the cluster that opens the store; None if this machine does."""
    store: str | None
    """An absolute path or a URL; None for a cluster's default store."""

    @classmethod
    def here(cls, store: str | None = None) -> Location:
        return cls(None, make_absolute(store or store_place()))

    @classmethod
    def choose(cls, *, address: str | None, store: str | os.PathLike[str] | None = None, local: bool) -> Location:
        """Chooses the store as the command line does: arguments first, then the environment, then the saved cluster."""
        store = None if store is None else os.fspath(store)
        target = find_target("store", address=address, store=store, local=local)
        if target.address is None:
            return cls.here(target.store)
        if store and not store.startswith(("/", "~")) and "://" not in store:
            found = f"`{store}` is relative, and with `address` it is a path on the cluster"
            raise ConfigError("store", found, hint="give the absolute path of a place that the cluster's head sees")
        return cls(target.address, target.store)

    def __str__(self) -> str:
        store = self.store or "the default store"
        return redact_urls(store if self.address is None else f"{store} of the cluster {self.address}")

    def run_command(
        self,
        command: Sequence[str],
        arguments: Sequence[str],
        files: Mapping[str, Path | bytes] | None = None,
        reword: Callable[[str], str] = str,
    ) -> str:
        """Runs `lmray COMMAND -- ARGUMENTS` on the cluster, logs the command's messages, and returns its stdout.

        `files` are uploaded into the command's working directory, and `reword` is applied to each message. Raises the
        errors of `call_command`.
        """
        from lmray.on_ray.jobs.command import call_command

        assert self.address is not None
        options = [] if self.store is None else [f"--store={self.store}"]
        words = [*command, *options, "--", *arguments]
        return call_command(words, self.address, show=lambda line: log_line(reword(line)), files=files)["stdout"]

    def describe_newer_local_version(self, ref: str) -> str | None:
        """Returns a warning if this machine's store has a newer version than the cluster's version `ref`.

        `lmray run` trains on this machine even if a cluster is saved, so a promotion by name that follows the run does
        not take the run's result. The cluster is only asked if this machine's store has the name.
        """
        from lmray.on_ray.jobs.command import call_command
        from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
        from lmray.store.storage.store import open_store

        name = ArtifactRef.parse(ref).name
        registry = Artifacts(open_store(retry=None))
        try:
            versions = registry.list_by_registration(name)
            if not versions:
                return None
            local = versions[-1]
            registered = registry.read_registration_time(local)
        except (ArtifactError, OSError) as error:
            return f"cannot tell whether this machine's store has a newer version of `{name}`: {error}"

        assert self.address is not None
        options = [] if self.store is None else [f"--store={self.store}"]
        words = ["artifacts", "show", "--json", *options, "--", ref]
        found = f"this machine's store has {local.ref}"
        hint = f"`lmray artifacts promote {local.ref} STAGE --local` promotes it here"
        try:
            reply = call_command(words, self.address, show=lambda line: None)
        except ArtifactError:
            return f"{found}, and the cluster shows no version of `{name}`; {hint}"
        except RemoteError as error:
            return f"{found}, which cannot be compared with the cluster's: {error.found}; {hint}"

        shown = json.loads(reply["stdout"])
        if shown["id"] == local.id or registered <= shown["registered"]:
            return None
        return f"{found}, which is newer than the cluster's {name}@{shown['id'][:12]}; {hint}"


def log_line(line: str) -> None:
    """Logs a line of a command's messages at its level, unless it only names the next command to type."""
    label, _, text = line.partition(" ")
    if label in ("warning", "warning:"):
        logger.warning(text.strip())
    elif label != "next":
        logger.info(line)


def make_absolute(place: str) -> str:
    return place if "://" in place else str(Path(os.path.expanduser(place)).absolute())
