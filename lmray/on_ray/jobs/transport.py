"""How requests reach a cluster's dashboard through an ingress or a proxy: trust, headers, redirects, and the errors
that such a way adds.

Every request of Ray's job client goes through `Transport.send`. The library `requests` reads HTTPS_PROXY, HTTP_PROXY
and NO_PROXY by itself.
"""

from __future__ import annotations

import os
import posixpath
import ssl
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urljoin, urlsplit

import requests
from requests import PreparedRequest, Response
from requests.structures import CaseInsensitiveDict

from lmray.common.proxies import find_loopback_host
from lmray.common.redaction import REDACTED, list_header_secrets
from lmray.errors import ConfigError, RemoteError
from lmray.on_ray import private
from lmray.store.storage.target import CA_VARIABLES, HEADERS_VARIABLE, SavedCluster, parse_headers

VERSION_PATH = "/api/version"
"""What Ray's client asks for first."""
READ_TIMEOUT_S = 120.0
"""Without a limit, a connection that a firewall has silently dropped would block a poll forever."""
RETRY_PAUSES_S = (0.2, 1.0)
GATEWAY_STATUSES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
DEFAULT_PORTS = {"http": 80, "https": 443}
INGRESS_HINT = (
    "put the headers that the ingress requires into a file, as lines `Name: value`, and run"
    " `lmray connect URL --headers-file FILE`; if a saved header has expired, renew it in that file"
)
_UPLOAD_HINT = (
    "let the ingress accept 100 MiB, as Ray does: `client_max_body_size 100m;` in nginx, or the annotation"
    " `nginx.ingress.kubernetes.io/proxy-body-size: 100m` in Kubernetes; for more data, name a bucket in the job"
)


class Transport:
    """Sends the requests of one client to the cluster at `url`.

    Args:
        saved: What `lmray connect` has saved for exactly this URL.
        shell_headers: The headers in RAY_JOB_HEADERS. Each replaces the saved header of its name.
        ca_bundle: The certificates to trust. Without it, those that `requests` comes with.
        connect_timeout_s: How long the first request may take.
    """

    def __init__(
        self,
        url: str,
        *,
        saved: SavedCluster | None,
        shell_headers: Mapping[str, str],
        ca_bundle: str | None,
        connect_timeout_s: float,
    ):
        self.url = url
        self.ca_bundle = ca_bundle
        self._saved = saved
        self._shell_headers = shell_headers
        self._connect_timeout_s = connect_timeout_s
        self.headers = self._read_headers()

    def _read_headers(self) -> CaseInsensitiveDict[str]:
        headers = CaseInsensitiveDict[str](self._saved.read_headers() if self._saved else {})
        headers.update(self._shell_headers)
        return headers

    def send(self, request: Callable[..., Response], method: str, path: str, **options: Any) -> Response:
        """Makes a request with Ray's function `request`, which knows the address and the token."""
        # A login's token may be renewed while a job is followed. Its file is empty while it is being written.
        with suppress(ConfigError):
            self.headers = self._read_headers()
        if self.headers:
            options["auth"] = self._add_headers
        if host := find_loopback_host(self.url):  # a tunnel
            options["proxies"] = {"no_proxy": host}
        options["hooks"] = {"response": partial(self._check_response, path)}

        if method != "GET":  # it is not safe to repeat, and an upload on a slow line may take any time
            return request(method, path, **options)
        options.setdefault("timeout", self._connect_timeout_s if path == VERSION_PATH else READ_TIMEOUT_S)
        try:
            response = _retry(partial(request, method, path, **options))
        except requests.exceptions.Timeout:
            if path == VERSION_PATH:
                raise make_timeout_error(self.url, self._connect_timeout_s) from None
            raise

        if path == VERSION_PATH and response.status_code in GATEWAY_STATUSES:
            found = f"a proxy answers, but does not reach Ray's dashboard ({response.status_code})"
            hint = "check that the head is up, and where the ingress leads; NO_PROXY gets past this shell's proxy"
            raise RemoteError(self.url, found, hint=hint)
        return response

    def _add_headers(self, request: PreparedRequest) -> PreparedRequest:
        # An ingress that takes `Authorization` for its own login must remove it, and Ray then reads its second header.
        if "Authorization" in self.headers and "Authorization" in request.headers:
            request.headers[private.SECOND_TOKEN_HEADER] = request.headers["Authorization"]
        request.headers.update(self.headers)
        return request

    def _check_response(self, path: str, response: Response, **_: object) -> None:
        """Raises RemoteError for a reply that only a proxy would give. `requests` calls it for each reply, before it
        follows a redirect."""
        if response.is_redirect:
            self._check_redirect(response, path)
            return

        if response.status_code == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            found = f"{_describe_upload(response.request)} was refused as too large (413)"
            raise RemoteError(self.url, found, hint=_UPLOAD_HINT)

        is_page = "html" in response.headers.get("Content-Type", "")
        if path == VERSION_PATH and response.status_code == HTTPStatus.NOT_FOUND:
            hint = "give the address at which a browser shows Ray's dashboard, with the path prefix of its ingress"
            raise RemoteError(self.url, f"has no Jobs API: {VERSION_PATH} is not found (404)", hint=hint)
        if path.startswith((VERSION_PATH, "/api/jobs/", "/api/packages/")) and response.ok and is_page:
            found = "answers with a web page, such as a login form, and not as Ray's Jobs API"
            raise RemoteError(self.url, found, hint=f"check the address and its path prefix; or {INGRESS_HINT}")

        if not response.ok:
            # Errors quote this text. A proxy's page says no more than its status, and it may echo the request.
            text = response.reason if is_page else self._redact(response.text)
            response._content = text.encode()
            response.encoding = "utf-8"

    def _check_redirect(self, response: Response, path: str) -> None:
        """Refuses a redirect that leaves the cluster's address. `requests` would send the headers and the upload along,
        wherever it leads."""
        # Ray has resolved an address such as `auto`, so only the request knows the URL.
        address = self.url if self.url.startswith(("http://", "https://")) else urljoin(response.url, "/")
        target = urljoin(response.url, response.headers["Location"])
        if is_within(target, address):
            return

        parts = urlsplit(target)
        shown = self._redact(f"{parts.scheme}://{parts.netloc}{parts.path}")  # a login's query may hold a secret
        found = f"redirects to {shown} ({response.status_code}), and lmray sends nothing to another address"
        if shown.endswith(path):
            hint = f"if the cluster has moved there, run `lmray connect {shown.removesuffix(path)}` with your options"
        else:
            hint = f"if that is a login page, {INGRESS_HINT}"
        raise RemoteError(self.url, found, hint=hint)

    def _redact(self, text: str) -> str:
        for secret in list_header_secrets(self.headers.values()):
            text = text.replace(secret, REDACTED)
        return text


def make_transport(url: str, saved: SavedCluster | None, *, connect_timeout_s: float) -> Transport:
    """The transport for `url`, from what is `saved` for it and from this shell's variables. Raises ConfigError if a
    file or a variable is invalid."""
    ca_bundle = None
    if saved is not None and saved.ca_bundle is not None:
        saved.check_ca_bundle()
        ca_bundle = saved.ca_bundle
    elif url.startswith("https://"):
        ca_bundle = _find_shell_ca_bundle()

    shell_headers = parse_headers(os.environ.get(HEADERS_VARIABLE, ""), HEADERS_VARIABLE)
    return Transport(
        url, saved=saved, shell_headers=shell_headers, ca_bundle=ca_bundle, connect_timeout_s=connect_timeout_s
    )


def _find_shell_ca_bundle() -> str | None:
    """`requests` ignores the last of CA_VARIABLES, which lmray's other HTTP clients read."""
    for name in CA_VARIABLES:
        if path := os.environ.get(name):
            if not os.path.exists(path):
                raise ConfigError(f"{name} `{path}`", "does not exist", hint=f"correct it, or `unset {name}`")
            return path
    return None


def is_within(url: str, address: str) -> bool:
    """Whether `url` is below `address`. On the default ports, that includes the step from HTTP to HTTPS."""
    try:
        inner = urlsplit(url)
        outer = urlsplit(address)
        inner_origin = (inner.scheme, inner.port or DEFAULT_PORTS.get(inner.scheme))
        outer_origin = (outer.scheme, outer.port or DEFAULT_PORTS.get(outer.scheme))
    except ValueError:
        return False

    is_upgrade = outer_origin == ("http", 80) and inner_origin == ("https", 443)
    if inner.hostname != outer.hostname or not (inner_origin == outer_origin or is_upgrade):
        return False
    if "@" in inner.netloc:  # URL parsers disagree on where the host of such a URL begins
        return False
    path = posixpath.normpath(unquote(inner.path))
    return f"{path}/".startswith(unquote(outer.path).rstrip("/") + "/")


def _retry(request: Callable[[], Response]) -> Response:
    """Repeats a request that an ingress has cut off or could not pass on, as happens whenever it is reloaded."""
    # Remote commands get here also on a cluster of the previous release, which lacks tenacity.
    for pause_s in RETRY_PAUSES_S:
        try:
            response = request()
            if response.status_code not in GATEWAY_STATUSES:
                return response
        except requests.exceptions.RequestException as error:
            if not _was_cut_off(error):
                raise
        time.sleep(pause_s)
    return request()


def _was_cut_off(error: BaseException) -> bool:
    kinds = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, requests.exceptions.ChunkedEncodingError)
    return any(isinstance(cause, kinds) for cause in _list_causes(error))


def _list_causes(error: BaseException | None) -> Iterator[BaseException]:
    """`error`, and the errors that Ray, `requests` and urllib3 have wrapped in it, the innermost last."""
    while error is not None:
        yield error
        if isinstance(error, OSError) and error.errno is not None:  # what came before is no part of this failure
            return
        error = error.__cause__ or error.__context__


def _describe_upload(request: PreparedRequest) -> str:
    return f"an upload of {int(request.headers.get('Content-Length', 0)) / 2**20:.1f} MiB"


def make_timeout_error(url: str, timeout_s: float) -> RemoteError:
    hint = "check host and port, and whether a firewall blocks them or HTTPS_PROXY is needed"
    return RemoteError(url, f"no response within {timeout_s:g} s", hint=hint)


def explain_failed_request(where: str, error: BaseException) -> RemoteError | None:
    """The error for a connection that has failed at a proxy, in TLS or halfway. None for any other failure."""
    causes = list(_list_causes(error))
    failure = next((cause for cause in causes if isinstance(cause, requests.exceptions.RequestException)), None)
    if failure is None:
        return None
    root = causes[-1]

    if isinstance(failure, requests.exceptions.ProxyError):
        hint = "correct HTTPS_PROXY and HTTP_PROXY, or add the cluster's host to NO_PROXY"
        return RemoteError(where, f"the connection through this shell's proxy failed: {root}", hint=hint)

    if isinstance(root, ssl.SSLCertVerificationError):
        found = f"its TLS certificate is not trusted: {root.verify_message.rstrip('.')}"
        if "mismatch" in root.verify_message:
            hint = "use the host name that the certificate was issued for"
        elif "expired" in root.verify_message or "not yet valid" in root.verify_message:
            hint = "have the certificate renewed, or correct this machine's clock"
        else:
            hint = "get the certificate of your company's CA as PEM, and run `lmray connect URL --ca-bundle FILE`"
        return RemoteError(where, found, hint=hint)

    if _was_cut_off(error):
        request = failure.request
        if isinstance(request, PreparedRequest) and request.method == "PUT":
            # A proxy that refuses a large upload may close the connection before its 413 has been read.
            found = f"the connection was closed during {_describe_upload(request)}"
            return RemoteError(where, found, hint=f"run the command again; if that fails too, {_UPLOAD_HINT}")
        hint = "run the command again; if that fails too, check the ingress or the tunnel, and that the head is up"
        return RemoteError(where, "the connection was closed without a reply", hint=hint)

    if isinstance(root, ssl.SSLError):
        hint = "if the address has no TLS, begin it with http://; lmray has no client certificate to send"
        return RemoteError(where, f"the TLS handshake failed: {root.reason or root}", hint=hint)
    return None
