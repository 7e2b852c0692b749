"""A scorer behind HTTP: whatever says how good an answer is, in whatever language.

It is sent `{"answers": [{"prompt": TEXT, "answer": TEXT, "expected": TEXT}, ...]}` and answers
`{"rewards": [NUMBER, ...]}`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import httpx
from pydantic import Field, field_validator

from lmray.config import HoldsPath
from lmray.engines._remote.server import read_key
from lmray.errors import RemoteError
from lmray.rewards.base import Answered, Reward, Score

TRIES = 5
FIRST_WAIT_S = 0.5
"""Before the second try; then twice as long each time."""
BUSY = (429, 500, 502, 503, 504)


class Endpoint(Reward):
    """What a server says of answers. One that is busy or away for a moment is asked again."""

    url: str
    api_key_file: Annotated[str | None, HoldsPath()] = None
    """File with the server's key, on every worker. Empty: it asks for none."""
    timeout_s: Annotated[float, Field(gt=0.0)] = 60.0
    batch_size: Annotated[int, Field(ge=1)] = 64
    """Answers of one request."""

    @field_validator("url")
    @classmethod
    def _is_address(cls, value: str):
        try:
            url = httpx.URL(value)
        except httpx.InvalidURL as error:
            raise ValueError(f"is no address: {error}") from None
        if url.scheme not in ("http", "https") or not url.host:
            raise ValueError("is no address; allowed: `http://HOST:PORT/PATH` or `https://...`")
        return value

    def check(self, *, storage: str | None) -> None:
        read_key(self.api_key_file, "api_key_file")

    def start(self, *, storage: str | None, device: str) -> Score:
        key = read_key(self.api_key_file, "api_key_file")
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        client = httpx.Client(headers=headers, timeout=self.timeout_s)

        def score(answers: Sequence[Answered]) -> list[float]:
            parts = (answers[at : at + self.batch_size] for at in range(0, len(answers), self.batch_size))
            return [reward for part in parts for reward in self._asked(client, part)]

        return score

    def _asked(self, client: httpx.Client, answers: Sequence[Answered]) -> list[float]:
        told = [
            {"prompt": one.example.prompt[-1]["content"], "answer": one.final_answer, "expected": one.example.answer}
            for one in answers
        ]
        response = _tried(lambda: client.post(self.url, json={"answers": told}), self.url)
        if response.status_code != 200:
            raise RemoteError(self.url, f"HTTP {response.status_code}: {response.text[:200]}")
        try:
            found = [float(one) for one in response.json()["rewards"]]
        except (ValueError, KeyError, TypeError):
            found = []
        if len(found) != len(answers) or not all(map(math.isfinite, found)):
            said = f"answers {response.text[:200]!r}"
            raise RemoteError(self.url, said, allowed=f'{{"rewards": [...]}} with {len(answers)} finite numbers')
        return found


def _tried(ask: Callable[[], httpx.Response], url: str) -> Any:
    """What `ask` gives, asked again while the server is busy or away. Raises RemoteError where it stays away."""
    for wait in range(TRIES):
        try:
            response = ask()
        except httpx.HTTPError as error:
            if wait == TRIES - 1:
                found = f"does not answer: {type(error).__name__}: {error}".rstrip(": ")
                raise RemoteError(url, found, hint="once it does, the same command goes on") from None
        else:
            if response.status_code not in BUSY or wait == TRIES - 1:
                return response
        time.sleep(FIRST_WAIT_S * 2**wait)
    raise AssertionError
