"""Reward from an HTTP service.

It maps `{"answers": [{"prompt": TEXT, "answer": TEXT, "expected": TEXT}, ...]}` to `{"rewards": [NUMBER, ...]}`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Annotated, ClassVar

import httpx
from pydantic import Field, field_validator

from lmray.common.proxies import make_direct_mounts
from lmray.common.redaction import shorten_server_url
from lmray.components.rewards.base import Reward, RewardFn, RewardInput, score_in_batches
from lmray.config import HoldsPath
from lmray.errors import RemoteError
from lmray.inference.engines._remote.server import parse_retry_after, read_api_key

if TYPE_CHECKING:
    from tenacity import RetryCallState

MAX_ATTEMPTS = 5
INITIAL_BACKOFF_S = 0.5
"""Delay before the first retry; it doubles each time."""
RETRYABLE_STATUSES = (429, 500, 502, 503, 504)
MAX_RETRY_AFTER_S = 300.0
"""If the service asks for a longer wait, the run ends rather than hold its workers."""


class Endpoint(Reward):
    """Scores completions with an HTTP service, retrying with backoff if it is busy or unreachable."""

    url: str
    """URL that the completions are POSTed to."""
    api_key_file: Annotated[str | None, HoldsPath()] = None
    """File with the service's API key, present on every worker. Default: no authentication."""
    timeout_s: Annotated[float, Field(gt=0.0)] = 60.0
    """Timeout of one request, in seconds."""
    batch_size: Annotated[int, Field(ge=1)] = 64
    """Completions per request."""
    reads_prompt_as_text: ClassVar[bool] = True

    @field_validator("url")
    @classmethod
    def _check_url(cls, value: str):
        try:
            url = httpx.URL(value)
        except httpx.InvalidURL as error:
            raise ValueError(f"is not a valid URL: {error}") from None
        if url.scheme not in ("http", "https") or not url.host:
            raise ValueError("is not a valid URL; allowed: `http://HOST:PORT/PATH` or `https://...`")
        return value

    def check(self, *, storage: str | None) -> None:
        read_api_key(self.api_key_file, "api_key_file")

    def make_scorer(self, *, storage: str | None, device: str) -> RewardFn:
        key = read_api_key(self.api_key_file, "api_key_file")
        headers = {"Authorization": f"Bearer {key}"} if key else {}
        client = httpx.Client(headers=headers, timeout=self.timeout_s, mounts=make_direct_mounts(self.url))
        return score_in_batches(lambda batch: self._score_batch(client, batch), self.batch_size)

    def _score_batch(self, client: httpx.Client, completions: Sequence[RewardInput]) -> list[float]:
        payload = [
            {
                "prompt": item.example.prompt[-1]["content"],
                "answer": item.final_answer,
                "expected": item.example.completion,
            }
            for item in completions
        ]
        where = shorten_server_url(self.url)
        response = _send_with_retry(lambda: client.post(self.url, json={"answers": payload}), where)
        if response.status_code != 200:
            raise RemoteError(where, f"HTTP {response.status_code}: {response.text[:200]}")
        try:
            rewards = [float(value) for value in response.json()["rewards"]]
        except (ValueError, KeyError, TypeError):
            rewards = []
        if len(rewards) != len(completions) or not all(map(math.isfinite, rewards)):
            problem = f"invalid response {response.text[:200]!r}"
            raise RemoteError(where, problem, allowed=f'{{"rewards": [...]}} with {len(completions)} finite numbers')
        return rewards


def _send_with_retry(send: Callable[[], httpx.Response], url: str) -> httpx.Response:
    """Sends a request, retrying while the server is busy or unreachable. Raises RemoteError if it stays unreachable, or
    asks for too long a wait."""
    from tenacity import Retrying, retry_if_exception_type, stop_after_attempt

    def send_once() -> httpx.Response:
        response = send()
        if response.status_code in RETRYABLE_STATUSES:
            response.raise_for_status()
        return response

    # A transport that retries, such as that of httpx-retries, would make httpx ignore the environment's proxy.
    retrying = Retrying(
        retry=retry_if_exception_type(httpx.HTTPError),
        wait=lambda state: _choose_pause(state, url),
        stop=stop_after_attempt(MAX_ATTEMPTS),
        reraise=True,
    )
    try:
        return retrying(send_once)
    except httpx.HTTPStatusError as error:
        return error.response
    except httpx.HTTPError as error:
        problem = f"is not responding: {type(error).__name__}: {error}".rstrip(": ")
        raise RemoteError(url, problem, hint="rerun the command once it is reachable") from None


def _choose_pause(state: RetryCallState, url: str) -> float:
    """The backoff, or the response's `Retry-After` if that is longer."""
    assert state.outcome is not None
    error = state.outcome.exception()
    backoff_s = INITIAL_BACKOFF_S * 2 ** (state.attempt_number - 1)
    if not isinstance(error, httpx.HTTPStatusError):
        return backoff_s

    asked_s = parse_retry_after(error.response.headers.get("retry-after", ""), now=time.time())
    if asked_s > MAX_RETRY_AFTER_S:
        found = f"HTTP {error.response.status_code}: asks to wait for {asked_s:.0f} s"
        raise RemoteError(url, found, allowed=f"up to {MAX_RETRY_AFTER_S:g} s", hint="rerun the command after the wait")
    return max(backoff_s, asked_s)
