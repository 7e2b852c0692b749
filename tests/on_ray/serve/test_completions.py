"""Requests for several completions on Ray Serve, where each completion is a separate call to a replica."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import httpx
import pytest

from lmray.job import ServeJob
from lmray.on_ray.serve.endpoint import serve
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import get_engine_handle
from tests.unit.serve.stored_jobs import make_job

PROMPTS = ("one, two,", "日本", "a", "The sun")
NUM, ROWS, AT_ONCE, MAX_ANSWERS = 120, 4, 3, 8
"""Three clients request more completions at once than the replica's batch and queue hold."""
LEAVES_AFTER_S = 0.05
"""Client timeout for a non-streaming response."""
SETTINGS = {"model": "tiny", "max_tokens": 6, "temperature": 1.0, "seed": 0, "logit_bias": {"2": -100}}
"""Equal seeds give equal completions; the completions of one prompt get consecutive seeds."""


@pytest.fixture(scope="module")
def job(ray_cluster, tmp_path_factory) -> ServeJob:
    root = tmp_path_factory.mktemp("answers")
    told = {"engine.max_batch_size": ROWS, "autoscaling.max_replicas": 1, "engine.max_length": 1024}
    return make_job(root, (), **told)


@pytest.fixture(scope="module")
def client(job) -> Iterator[httpx.Client]:
    with serve(job) as service, httpx.Client(base_url=f"{service.url}/v1", timeout=60) as client:
        yield client


@pytest.fixture(scope="module")
def texts(client) -> dict[tuple[str, int], str]:
    """Expected completion by prompt and index, each requested alone."""

    def alone(prompt: str, place: int) -> str:
        asked = client.post("/completions", json={**SETTINGS, "prompt": prompt, "seed": place})
        return asked.json()["choices"][0]["text"]

    found = {(prompt, place): alone(prompt, place) for prompt in PROMPTS for place in range(MAX_ANSWERS)}
    assert len(set(found.values())) > len(found) / 2, "nothing below would tell one answer from another"
    return found


@dataclass(frozen=True)
class RandomRequest:
    """A random request seeded by its number: half stream, and one client in ten disconnects."""

    number: int
    n: int = field(init=False)
    prompts: tuple[str, ...] = field(init=False)
    leaves: bool = field(init=False)

    def __post_init__(self) -> None:
        drawn = random.Random(self.number)
        object.__setattr__(self, "n", drawn.randint(1, MAX_ANSWERS))
        object.__setattr__(self, "prompts", tuple(drawn.sample(PROMPTS, drawn.randint(1, len(PROMPTS)))))
        object.__setattr__(self, "leaves", drawn.random() < 0.1)

    @property
    def body(self) -> dict:
        return {**SETTINGS, "prompt": self.prompts, "n": self.n, "stream": self.number % 2 == 0}

    def outcome(self, client: httpx.Client, texts: dict[tuple[str, int], str]) -> str:
        """`right`, `left`, or the unexpected result."""
        wanted = [texts[prompt, place] for prompt in self.prompts for place in range(self.n)]
        timeout = httpx.Timeout(60, read=LEAVES_AFTER_S) if self.leaves else client.timeout
        try:
            with client.stream("POST", "/completions", json=self.body, timeout=timeout) as answer:
                if self.leaves:
                    next(answer.iter_raw())
                    return "left"
                answer.read()
        except httpx.ReadTimeout:
            return "left" if self.leaves else "no end"
        if answer.status_code != 200:
            return answer.text
        found = self._streamed(answer.text) if self.body["stream"] else answer.json()["choices"]
        said = [choice["text"] for choice in sorted(found, key=lambda one: one["index"])]
        return "right" if said == wanted else f"{said} in place of {wanted}"

    def _streamed(self, events: str) -> list[dict]:
        said: Counter[int] = Counter()
        pieces: dict[int, str] = dict.fromkeys(range(self.n * len(self.prompts)), "")
        for line in events.splitlines():
            if line.startswith("data: {"):
                for choice in json.loads(line.removeprefix("data: "))["choices"]:
                    pieces[choice["index"]] += choice["text"]
                    said[choice["index"]] += choice["finish_reason"] is not None
        assert set(said.values()) == {1}, "each answer ends once"
        return [{"index": index, "text": text} for index, text in pieces.items()]


@pytest.mark.slow  # quick twins: tests/unit/serve and test_routing
def test_all_completions_arrive_and_nothing_is_left_running(client, texts, job):
    with ThreadPoolExecutor(AT_ONCE) as pool:
        outcomes = Counter(pool.map(lambda number: RandomRequest(number).outcome(client, texts), range(NUM)))
    assert outcomes.keys() <= {"right", "left"}, outcomes
    assert outcomes["right"] > NUM / 2 and outcomes["left"]
    wait_until(lambda: idle(job), "the end of what clients left")


def idle(job: ServeJob) -> bool:
    [told] = get_engine_handle(job).broadcast("stats").results(timeout_s=60)
    return told["running"] == told["waiting"] == 0
