"""What the arrival times of a server's tokens tell: its pace, and when a request's prefill began."""

from __future__ import annotations

WINDOW_TOKENS = 512
"""The pace is a mean over about this many recent tokens."""
MIN_TOKEN_S = 0.01
"""No faster pace is counted on: a request keeps its interval, and a server that was idle slows down as it fills."""
MAX_TOKEN_S = 1.0
"""At up to this time per token, a message arrives within the read timeout, whatever the pace was before."""
MAX_SILENCE_S = 3.0
"""The time that a message may take at the measured pace. A slowdown must not make it look like a hang to a proxy."""
MAX_TIMEOUT_FRACTION = 0.1
"""The part of the read timeout that a message may take at the measured pace."""
SAME_STEP_S = 0.002
"""First tokens that follow each other this closely come from one step of the server."""


class TokenPace:
    """The recent time between two tokens of one request."""

    def __init__(self) -> None:
        self._duration_s = 0.0
        self._num_tokens = 0.0

    def record(self, duration_s: float, num_tokens: int) -> None:
        """Counts a message of `num_tokens` that came `duration_s` after its request's previous one."""
        decay = WINDOW_TOKENS / (WINDOW_TOKENS + num_tokens)
        self._duration_s = self._duration_s * decay + duration_s
        self._num_tokens = self._num_tokens * decay + num_tokens

    def count_tokens(self, interval_s: float, read_timeout_s: float) -> int:
        """The tokens per message that hold none back for more than `interval_s`. 1 until the pace is known."""
        if not self._num_tokens:
            return 1
        token_s = max(self._duration_s / self._num_tokens, MIN_TOKEN_S)
        interval_s = min(interval_s, MAX_SILENCE_S, MAX_TIMEOUT_FRACTION * read_timeout_s)
        return max(1, int(min(round(interval_s / token_s), read_timeout_s / MAX_TOKEN_S)))


class PrefillClock:
    """Estimates the duration of prefills, which vLLM reports only after a request's last token. It prefills in order
    of arrival, so a request's turn comes when it is sent, or else when the prefills before it have ended."""

    def __init__(self) -> None:
        self._began_s = float("-inf")
        """When the prefills before those of the last step ended."""
        self._ended_s = float("-inf")

    def record_first_token(self, sent_s: float, now_s: float) -> float:
        """Returns the time since the prefill began of a request that was sent at `sent_s`."""
        if now_s - self._ended_s > SAME_STEP_S:
            self._began_s = self._ended_s
        self._ended_s = now_s
        return now_s - max(sent_s, self._began_s)
