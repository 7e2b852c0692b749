"""Large uploads, with timeouts that distinguish a slow link from a dead server.

obstore's `read_timeout` runs from the start of a request to its response, so it also ends an upload that is merely
slow, and obstore reports no progress within a part. These uploads therefore have no read timeout. A concurrent HEAD
request checks that the server is alive, and a size-based timeout ends a single connection that stalls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from lmray.common.units import human_seconds
from lmray.store.storage.retry import StoreUnavailableError

PROBE_INTERVAL_S = 10.0
MAX_SILENCE_S = 60.0
"""An upload is canceled when no probe succeeded for this long. One lost probe on a saturated link is not enough."""
MIN_BYTES_PER_S = 64 * 2**10
"""Minimum bandwidth per process at which an upload finishes: 0.5 Mbit/s."""


def request_timeout_s(bytes_in_flight: int) -> int:
    """Per-request timeout of an upload with `bytes_in_flight` in its concurrent requests. Sizes are rounded up to a
    power of two, so that a few clients serve all uploads."""
    return 30 + (1 << (bytes_in_flight - 1).bit_length()) // MIN_BYTES_PER_S


def run_while_alive(
    request: Callable[[], Awaitable[object]], is_alive: Callable[[], Awaitable[bool]], *, location: str
) -> None:
    """Runs `request` to completion. Cancels it and raises StoreUnavailableError if `is_alive` stays false or hangs."""

    async def run() -> None:
        running = asyncio.ensure_future(request())
        silence = asyncio.ensure_future(_wait_for_silence(is_alive))
        await asyncio.wait([running, silence], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
            return
        running.cancel()
        silence.result()
        raise StoreUnavailableError(f"{location} is not responding (silent for {human_seconds(MAX_SILENCE_S)})")

    with ThreadPoolExecutor(1, thread_name_prefix="lmray-upload") as thread:  # the caller may be in an event loop
        thread.submit(lambda: asyncio.run(run())).result()


async def _wait_for_silence(is_alive: Callable[[], Awaitable[bool]]) -> None:
    try:
        async with asyncio.timeout(MAX_SILENCE_S) as deadline:
            while True:
                await asyncio.sleep(PROBE_INTERVAL_S)
                if await is_alive():
                    deadline.reschedule(asyncio.get_running_loop().time() + MAX_SILENCE_S)
    except TimeoutError:
        return
