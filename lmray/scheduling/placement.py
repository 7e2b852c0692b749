"""Multi-LoRA and prefix-aware routing: an adapter is loaded on few replicas, a hot one on as many as it needs, and a
shared prompt prefix is prefilled once.

Rendezvous hashing (Thaler, Ravishankar 1998) gives each key a replica order that hardly changes when replicas come or
go. Bounded loads (Mirrokni, Thorup, Zadimoghaddam 2018) skip overloaded replicas. Standard library only.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence

SLACK = 1.25
"""Load of a replica, relative to the mean, above which requests spill over to the next."""
PREFIX_TOKENS = 64
"""Length of the prompt prefix that routes requests to the base model."""


def compute_routing_key(adapter: str | None, prompt_ids: Sequence[int], salt: str) -> str:
    """The adapter, which also scopes the prefix cache, or else the cache salt and the prompt prefix."""
    if adapter is not None:
        return adapter
    return f"\n{salt}\n{' '.join(map(str, prompt_ids[:PREFIX_TOKENS]))}"  # adapter names have no line breaks


def rank_replicas(key: str, loads: Mapping[str, int], *, slack: float = SLACK, light: int = 1) -> list[str]:
    """Replicas to try for `key`, in order. `loads`: replica -> its current requests.

    First come those that stay within `slack` times the mean load with this request, in the hash order of `key`; then
    the others, least loaded first. A replica with fewer than `light` requests is never skipped: batching a few requests
    costs less than loading their adapter elsewhere.
    """
    bound = max(light, math.ceil(slack * (sum(loads.values()) + 1) / max(len(loads), 1)))
    order = sorted(loads, key=lambda replica: _weight(key, replica), reverse=True)
    within = [replica for replica in order if loads[replica] < bound]
    beyond = sorted((replica for replica in order if loads[replica] >= bound), key=lambda replica: loads[replica])
    return within + beyond


def _weight(key: str, replica: str) -> bytes:
    return hashlib.blake2b(f"{key}\0{replica}".encode(), digest_size=8).digest()
