"""Large uploads, which tell a slow link from a dead server.

obstore's `read_timeout` runs from the start of a request to its response, so it also ends an upload that is merely
slow, and obstore reports no progress within a part. These uploads therefore have no read timeout. A HEAD request
beside them checks that the server is alive, and a timeout by size ends a single connection that stalls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

from lmray.storage.retry import StoreAwayError
from lmray.units import human_seconds

PROBE_INTERVAL_S = 10.0
MAX_SILENCE_S = 60.0
"""An upload is cancelled when no probe was answered for this long. One lost probe on a saturated link is not enough."""
MIN_BYTES_PER_S = 64 * 2**10
"""The slowest link, for one process, on which an upload finishes: 0.5 Mbit/s."""


def request_timeout_s(bytes_in_flight: int) -> int:
    """Timeout of one request of an upload whose concurrent requests carry so many bytes together. Sizes are rounded up
    to a power of two, so that few clients serve all uploads."""
    return 30 + (1 << (bytes_in_flight - 1).bit_length()) // MIN_BYTES_PER_S


def run_while_alive(
    request: Callable[[], Awaitable[object]], is_alive: Callable[[], Awaitable[bool]], *, place: str
) -> None:
    """Runs `request` to its end. Cancels it and raises StoreAwayError when `is_alive` stays false or hangs."""

    async def run() -> None:
        running, silence = asyncio.ensure_future(request()), asyncio.ensure_future(_wait_for_silence(is_alive))
        await asyncio.wait([running, silence], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()
            return
        running.cancel()
        silence.result()
        raise StoreAwayError(f"{place} does not answer (silent for {human_seconds(MAX_SILENCE_S)})")

    with ThreadPoolExecutor(1, thread_name_prefix="lmray-upload") as thread:  # the caller's may run an event loop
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
