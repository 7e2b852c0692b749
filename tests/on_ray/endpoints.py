"""Helpers for tests of running endpoints: replica inspection and a load generator."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import httpx
import openai
import psutil
import ray
from ray import serve as ray_serve

from lmray.job import ServeJob
from lmray.testing.waiting import wait_until

MESSAGES: Any = [{"role": "user", "content": "hi"}]


def replica_actors(job: ServeJob, model: str = "") -> list[str]:
    """Actor names of the engine replicas of the base `model`, or of all, including starting and stopping ones."""
    names = [one["name"] for one in ray.util.list_named_actors(all_namespaces=True)]
    return [name for name in names if f"::{job.name}:{model and model + ':'}" in name and "#engine#" in name]


def gateway_actors(job: ServeJob) -> list[str]:
    names = [one["name"] for one in ray.util.list_named_actors(all_namespaces=True)]
    return [name for name in names if f"::{job.name}#gateway#" in name]


def get_engine_handle(job: ServeJob) -> Any:
    """A handle of the replicas of a job's only model."""
    [application] = [name for name in ray_serve.status().applications if name.startswith(f"{job.name}:")]
    return ray_serve.get_deployment_handle("engine", application)


def kill_replica(job: ServeJob) -> None:
    """Kills one replica; one that exits by itself meanwhile does not count."""

    def killed() -> bool:
        for name in replica_actors(job):
            with suppress(ValueError):
                ray.kill(ray.get_actor(name, namespace="serve"))
                return True
        return False

    wait_until(killed, "a replica to kill")


def resident_bytes(job: ServeJob, deployment: str = "engine") -> list[int]:
    """Memory of the process of each replica of `deployment`."""
    return list(resident_by_process(job, deployment).values())


def resident_by_process(job: ServeJob, deployment: str = "engine") -> dict[int, int]:
    """Resident bytes by process id."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            title = "".join(process.cmdline()[:1])  # empty for a process that just exited
            if f"ServeReplica:{job.name}:" in title and f":{deployment}" in title:
                found[process.pid] = process.memory_info().rss
    return found


def ask(url: str, names: Sequence[str], *, max_tokens: int = 8) -> dict[str, str]:
    """The completion of each adapter."""
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        told = {"messages": MESSAGES, "temperature": 0, "max_tokens": max_tokens}
        return {
            name: str(client.chat.completions.create(model=name, **told).choices[0].message.content) for name in names
        }


@dataclass(frozen=True)
class Outcome:
    """How one streamed request ended."""

    model: str
    text: str
    started_s: float
    begun: bool
    """Whether the first token arrived."""
    first_s: float = 0.0
    error: str = ""
    ended_s: float = 0.0


class Load:
    """`at_once` clients that stream from the adapters in turn until `stop`."""

    def __init__(
        self,
        url: str,
        names: Sequence[str],
        *,
        at_once: int,
        max_tokens: int = 32,
        messages: Any = MESSAGES,
        rest_s: float = 0.0,
        stream: bool = True,
    ):
        """`rest_s`: pause between a client's requests, which leaves CPU for starting replicas on a small machine."""
        self.outcomes: list[Outcome] = []
        self._rest_s = rest_s
        self._url = url
        self._told = {"messages": messages, "temperature": 0, "max_tokens": max_tokens, "stream": stream}
        self._coming = itertools.cycle(names)
        self._ends = threading.Event()
        self._pool = ThreadPoolExecutor(at_once)
        self._clients = [self._pool.submit(self._run) for _ in range(at_once)]

    def wait_for(self, num: int) -> None:
        """Returns once `num` more requests have ended."""
        goal = len(self.outcomes) + num
        wait_until(lambda: len(self.outcomes) >= goal, f"{num} more answers")

    def stop(self) -> list[Outcome]:
        """Waits for running requests and returns all outcomes."""
        self._ends.set()
        for client in self._clients:
            client.result()
        self._pool.shutdown()
        return self.outcomes

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def _run(self) -> None:
        with openai.OpenAI(base_url=f"{self._url}/v1", api_key="none", max_retries=0, timeout=300) as client:
            while not self._ends.wait(self._rest_s):
                self.outcomes.append(self._ask(client, next(self._coming)))

    def _ask(self, client: openai.OpenAI, model: str) -> Outcome:
        started_s, first_s, text, error = time.monotonic(), 0.0, "", ""
        try:
            response = client.chat.completions.create(model=model, **self._told)
            text = "" if self._told["stream"] else response.choices[0].message.content
            for chunk in response if self._told["stream"] else ():
                first_s = first_s or time.monotonic()
                text += chunk.choices[0].delta.content or ""
        except (openai.OpenAIError, httpx.HTTPError) as failure:
            error = f"{type(failure).__name__}: {failure}"
        return Outcome(model, text, started_s, bool(first_s), first_s, error, time.monotonic())
