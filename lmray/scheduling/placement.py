"""Multi-LoRA and prefix-aware routing: an adapter is loaded on few replicas, a hot one on as many as it needs, and a
conversation returns to the replica that has its prefix cached.

Rendezvous hashing (Thaler, Ravishankar 1998) gives each key a replica order that hardly changes when replicas come or
go. Bounded loads (Mirrokni, Thorup, Zadimoghaddam 2018) skip overloaded replicas. Standard library only.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence

SLACK = 1.25
"""The load of a replica, relative to the mean, above which requests spill over to the next replica."""
MAX_LIGHT = 16
"""The most requests that count as a light load. A GPU has hundreds of slots, but slows down long before they fill."""
PREFIX_TOKENS = 384
"""Length of the prompt prefix that names a conversation without a session. It should reach past the system prompt. A
conversation moves between replicas until it is this long, which costs at most this many tokens of prefill a turn."""
HALF_LIFE = 256
"""The number of requests after which earlier requests count half in an adapter's load."""
PRIOR_REQUESTS = 16
"""A gateway starts as if it had seen this many requests without an adapter, so that its first real requests do not make
their adapters look hot."""
LIGHT_SHARE = 0.25
"""The load that one adapter should put on each of its replicas, as a fraction of a light load (`light`). The rest is
room for random peaks and for other adapters."""
SHRINK_MARGIN = 1.5
"""An adapter gives up replicas only if its remaining replicas could take this multiple of its load.

The margin prevents flapping.
"""


def compute_routing_key(adapter: str | None, prompt_ids: Sequence[int], salt: str, session: str = "") -> str:
    """Returns a request's routing key: the adapter's name, a line break, and a digest of the conversation.

    The digest covers the cache salt and the `session`, or the prompt's prefix if there is no session. Adapter names
    have no line breaks.
    """
    conversation = repr((salt, session or tuple(prompt_ids[:PREFIX_TOKENS])))
    return f"{adapter or ''}\n{hashlib.blake2b(conversation.encode(), digest_size=16).hexdigest()}"


def rank_replicas(
    key: str, loads: Mapping[str, int], *, slack: float = SLACK, light: int = 1, spread: int | None = None
) -> list[str]:
    """Returns the replicas to try for a request, in order.

    The replicas that the request would not overload come first, in the hash order of `key`. The other replicas follow,
    least loaded first.

    Args:
        key: The request's routing key.
        loads: The current number of requests of each replica.
        slack: A replica is overloaded above this multiple of the mean load.
        light: A replica with fewer requests than this is never skipped, because batching a few requests costs less than
            loading their adapter elsewhere.
        spread: The number of replicas that the key's adapter should use. If given, the adapter's hash orders the
            replicas, and the conversation reorders only the first `spread` of them.
    """
    if spread is None:
        order = _order_by_hash(key, list(loads))
    else:
        by_adapter = _order_by_hash(_get_adapter(key), list(loads))
        order = _order_by_hash(key, by_adapter[:spread]) + by_adapter[spread:]

    bound = max(light, math.ceil(slack * (sum(loads.values()) + 1) / max(len(loads), 1)))
    within = [replica for replica in order if loads[replica] < bound]
    beyond = sorted((replica for replica in order if loads[replica] >= bound), key=lambda replica: loads[replica])
    return within + beyond


class ReplicaRanker:
    """`rank_replicas` for the requests of one gateway, with each adapter spread over as many replicas as it needs.

    An adapter's load is its share of the recent requests times the load of all replicas. Several gateways see about the
    same shares and the same loads, so they agree without talking.
    """

    def __init__(self, *, light: int = 1):
        self._light = min(light, MAX_LIGHT)
        self._num_requests = 0
        self._weight = float(PRIOR_REQUESTS)
        """The decayed number of requests."""
        self._load_sums: dict[str, float] = {}
        """For each adapter, a decayed sum over its requests of the load that all replicas had at their arrival."""
        self._spreads: dict[str, int] = {}

    def rank(self, key: str, loads: Mapping[str, int]) -> list[str]:
        """Counts a request with the routing `key`, and returns the replicas to try for it."""
        self._count_request()
        adapter = _get_adapter(key)
        if not adapter:  # every replica has the base model
            return rank_replicas(key, loads, light=self._light)

        spread = self._update_spread(adapter, sum(loads.values()))
        return rank_replicas(key, loads, light=self._light, spread=spread)

    def _count_request(self) -> None:
        self._num_requests += 1
        self._weight += 1
        if self._num_requests % HALF_LIFE == 0:
            self._weight /= 2
            self._load_sums = {adapter: total / 2 for adapter, total in self._load_sums.items() if total > 1}
            self._spreads = {adapter: self._spreads[adapter] for adapter in self._load_sums}

    def _update_spread(self, adapter: str, total_load: int) -> int:
        self._load_sums[adapter] = self._load_sums.get(adapter, 0.0) + total_load
        num_needed = self._load_sums[adapter] / self._weight / max(self._light * LIGHT_SHARE, 1)

        # The spread changes only in powers of two, because every change moves conversations to other replicas.
        fewest = _round_up_to_power_of_two(num_needed)
        most = _round_up_to_power_of_two(num_needed * SHRINK_MARGIN)
        self._spreads[adapter] = min(max(self._spreads.get(adapter, 1), fewest), most)
        return self._spreads[adapter]


def _round_up_to_power_of_two(number: float) -> int:
    return 2 ** math.ceil(math.log2(max(number, 1)))


def _get_adapter(key: str) -> str:
    """The adapter of a key from `compute_routing_key`; empty for the base model and for any other key."""
    adapter, line_break, _ = key.partition("\n")
    return adapter if line_break else ""


def _order_by_hash(key: str, replicas: Sequence[str]) -> list[str]:
    return sorted(replicas, key=lambda replica: _weight(key, replica), reverse=True)


def _weight(key: str, replica: str) -> bytes:
    return hashlib.blake2b(f"{key}\0{replica}".encode(), digest_size=8).digest()
