"""No error of a remote engine shows a secret in the path of its URL."""

from __future__ import annotations

import httpx
import pytest

from lmray.inference.engines._remote.server import translate_error, translate_status

URL = "https://host/Zx81-hunter2"


@pytest.mark.parametrize("status", [401, 404, 502])
def test_an_error_response_hides_the_path_even_if_it_quotes_it(status):
    error = translate_status(status, b"Cannot GET /Zx81-hunter2/v1/models", URL)
    assert "hunter2" not in str(error) and "Cannot GET" in str(error)


def test_a_failed_request_names_only_the_host():
    error = translate_error(httpx.ConnectError("refused"), URL)
    assert "hunter2" not in str(error) and error.where.startswith("https://host/")
