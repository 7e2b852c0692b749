"""A rollout worker without Ray."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from pathlib import Path

from lmray.store.storage.files import folder_digests, sha256_json
from lmray.train.rollouts.worker import RolloutSampler


@dataclass(frozen=True)
class Call:
    label: str
    adapter_digest: str
    num_requests: int


class LocalRolloutWorker:
    """A `RemoteSampler` with the job's engine in this process. Like an actor, it takes one call at a time."""

    def __init__(self, job):
        self.calls: list[Call] = []
        self.held: dict[str, threading.Event] = {}
        """A call with one of these labels does not begin before its event is set."""
        self._sampler = RolloutSampler(job, dtype="float32", device="cpu", threads=1)
        self._lock = threading.Lock()

    def __call__(self, adapter: Path, requests, progress):
        while adapter.name in self.held and not self.held[adapter.name].wait(0.01):
            progress(0)
        with self._lock:
            self.calls.append(Call(adapter.name, sha256_json(folder_digests(adapter)), len(requests)))
            return self._sampler.sample(adapter, requests)

    def close(self) -> None:
        self._sampler.close()
