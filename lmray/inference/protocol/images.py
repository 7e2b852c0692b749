"""The images of a chat request: `data:` URLs, and downloads from the hosts that the job allows.

Only their bytes go on to processors and engines, which would open any URL or path.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from dataclasses import dataclass

import httpx

from lmray.config.endpoint import HttpLimits
from lmray.errors import DataError
from lmray.inference.protocol.failures import RequestError
from lmray.models.vision.image import Image, ImageLimits, read_image
from lmray.models.vision.processor import ImageProcessor

NUM_THREADS = 2
"""Threads that decode images. They are not the tokenizer's, so text requests never wait for them."""
_DEFAULT_PORTS = {"http": 80, "https": 443}
_DATA_URL = "`data:image/png;base64,...`"


@dataclass(frozen=True)
class ImageSource:
    """The URL of an `image_url` part."""

    param: str
    """The path of the image's field in the request."""
    url: str

    @property
    def is_inline(self) -> bool:
        return self.url.startswith("data:")


class ImageReader:
    """Turns the image URLs of requests into checked images, without blocking the event loop."""

    def __init__(self, limits: HttpLimits, allowed_hosts: Collection[str] = ()):
        """`allowed_hosts`: each `HOST`, for the scheme's default port, or `HOST:PORT`."""
        self._limits = limits
        self._hosts = {host.lower() for host in allowed_hosts}
        self._executor = ThreadPoolExecutor(NUM_THREADS, thread_name_prefix="lmray-images")
        self._ssl_context = httpx.create_ssl_context() if allowed_hosts else None

    async def read(self, sources: Sequence[ImageSource], processor: ImageProcessor | None) -> list[Image]:
        """The images for a model with `processor`. Raises RequestError; if a URL is not allowed, none is fetched."""
        if processor is None:
            hint = "remove it, or serve a vision-language model with an engine that takes images"
            raise RequestError(sources[0].param, "is an image, but this model only supports text", hint=hint)
        if len(sources) > self._limits.max_images:
            allowed = f"up to {self._limits.max_images} in all messages (`http.limits.max_images`)"
            raise RequestError("messages", f"have {len(sources)} images", allowed=allowed, hint="remove earlier turns")
        urls = [None if source.is_inline else self._check_url(source) for source in sources]
        images = list[Image]()
        remaining = self._limits.max_image_bytes
        loop = asyncio.get_running_loop()
        for source, url in zip(sources, urls, strict=True):
            if url is None:
                data = await loop.run_in_executor(self._executor, _decode_data_url, source)
            else:
                data = await self._download(url, source.param, remaining)
            remaining -= len(data)
            self._check_remaining(remaining, source.param)
            images.append(await loop.run_in_executor(self._executor, self._read_image, data, source.param, processor))
        return images

    def _read_image(self, data: bytes, param: str, processor: ImageProcessor) -> Image:
        try:
            image = read_image(data, param, ImageLimits(self._limits.max_image_bytes, self._limits.max_image_pixels))
            processor.expand_image(image)  # slow for a new size, and cached for the tokenizer's thread
        except DataError as error:
            raise RequestError(param, error.found, allowed=error.allowed, hint=error.hint) from None
        return image

    def _check_remaining(self, num_bytes: int, param: str) -> None:
        if num_bytes < 0:
            allowed = f"up to {self._limits.max_image_bytes:,} bytes in all messages (`http.limits.max_image_bytes`)"
            raise RequestError(param, "makes the images too large", allowed=allowed, hint="scale it down")

    def _check_url(self, source: ImageSource) -> httpx.URL:
        """Parsed once, so that the host that was checked is the one that is contacted."""
        try:
            url = httpx.URL(source.url)
            host = url.raw_host.decode()
        except (httpx.InvalidURL, ValueError):
            url = httpx.URL()
            host = ""
        if url.scheme not in _DEFAULT_PORTS or not host or url.userinfo:
            allowed = _DATA_URL + (", or an HTTP(S) URL without credentials" if self._hosts else "")
            raise RequestError(source.param, "is not a supported URL", allowed=allowed, hint="send the file's bytes")
        host = f"[{host}]" if ":" in host else host
        address = f"{host}:{_DEFAULT_PORTS[url.scheme] if url.port is None else url.port}"
        if address not in self._hosts and not (url.port is None and host in self._hosts):
            name = host if url.port is None else address
            hint = f"send it as {_DATA_URL}, or add `{name}` to the endpoint's `http.allowed_image_hosts`"
            raise RequestError(source.param, f"the host `{name}` is not allowed", hint=hint)
        return url

    async def _download(self, url: httpx.URL, param: str, max_bytes: int) -> bytes:
        """Downloads an image without redirects, proxies or decompression. Reading stops beyond `max_bytes`."""
        data = bytearray()
        timeout_s = self._limits.image_timeout_s
        try:
            async with (
                asyncio.timeout(timeout_s),
                httpx.AsyncHTTPTransport(verify=self._ssl_context or True) as transport,
                aclosing(await transport.handle_async_request(_make_request(url))) as response,
            ):
                if response.status_code != 200:
                    hint = "redirects are not followed; send the final URL" if response.is_redirect else None
                    raise RequestError(param, f"its server responded with HTTP {response.status_code}", hint=hint)
                async for chunk in response.aiter_raw():
                    data += chunk
                    self._check_remaining(max_bytes - len(data), param)
        except TimeoutError:
            allowed = f"{timeout_s:g} s (`http.limits.image_timeout_s`)"
            raise RequestError(param, "was not downloaded in time", allowed=allowed) from None
        except httpx.HTTPError as error:
            raise RequestError(param, f"cannot be downloaded: {type(error).__name__}") from None
        return bytes(data)


def _make_request(url: httpx.URL) -> httpx.Request:
    return httpx.Request("GET", url, headers={"Accept-Encoding": "identity", "User-Agent": "lmray"})


def _decode_data_url(source: ImageSource) -> bytes:
    """The media type is ignored: the bytes tell the format."""
    header, _, payload = source.url.partition(",")
    try:
        if header.endswith(";base64"):
            return base64.b64decode("".join(payload.split()), validate=True)
    except ValueError:
        pass
    raise RequestError(source.param, "is not a `data:` URL with valid base64", allowed=_DATA_URL)
