"""What a client sees of a model that starts."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from lmray.inference.protocol.failures import HttpError
from lmray.serve.http.disconnect import merge_streams


@pytest.mark.parametrize(("allowance_s", "timeout"), [(0.0, "0.001 s"), (0.002, "0.003 s")])
def test_timeout_is_extended_once_by_a_start(allowance_s, timeout):
    async def hang():
        yield await asyncio.Event().wait()

    async def main() -> None:
        http: Any = SimpleNamespace(receive=asyncio.Event().wait)
        await anext(merge_streams(http, [hang()], timeout_s=0.001, get_allowance_s=lambda within_s: allowance_s))

    with pytest.raises(HttpError) as raised:
        asyncio.run(main())
    assert raised.value.status == 504 and timeout in raised.value.body["error"]["message"]
