"""Turns tracing on if OpenTelemetry's standard environment variables ask for it.

The SDK reads them itself. They are checked here first, because it falls back to a default where one is wrong, such as
sampling everything, and logs a malformed header with its secret.
"""

from __future__ import annotations

import os
import re
from importlib.util import find_spec
from typing import TYPE_CHECKING, Literal
from urllib.parse import unquote, urlsplit

from lmray.common.logs import get_logger
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from lmray.serve.tracing.spans import Tracer

EXPORTER_MODULE = "opentelemetry.exporter.otlp.proto.http"
"""What the extra `tracing` adds to the SDK, which comes with Ray."""
PROTOCOL = "http/protobuf"
GRPC_PORT = 4317
ROOT_SAMPLERS = ("always_on", "always_off", "traceidratio")
SAMPLERS = (*ROOT_SAMPLERS, *(f"parentbased_{name}" for name in ROOT_SAMPLERS))
_HEADER = re.compile(r"[\w!#$%&'*+.^`|~-]+ *=[^\";\\]*", re.ASCII)
logger = get_logger(__name__)


def is_tracing_requested() -> bool:
    """Whether the variables name a collector or an exporter, and do not turn tracing off."""
    exporter = _read("OTEL_TRACES_EXPORTER")
    if _read("OTEL_SDK_DISABLED") == "true" or exporter == "none":
        return False
    return bool(exporter or _read_otlp("ENDPOINT")[1])


def check_tracing() -> bool:
    """Returns whether an endpoint with this environment sends traces. Only warns of a missing extra, or of a variable
    that cannot be applied: a cluster may set them for all its programs, and its models must still be served."""
    if not is_tracing_requested():
        return False
    if not _has_exporter():
        hint = 'pip install "lmray[tracing]" on every node, or set OTEL_TRACES_EXPORTER=none'
        logger.warning("the `OTEL_` variables ask for traces, but none is sent without the extra\n  hint: %s", hint)
        return False

    try:
        _check_exporter()
        _check_endpoint()
        _check_headers()
        _check_sampler()
        _check_propagators()
    except ConfigError as error:
        logger.warning("no traces are sent: %s", error)
        return False
    return True


def warn_of_local_variables() -> None:
    """For a process that starts an endpoint on a cluster. Its variables are not passed on: Ray would show their secrets
    in plain text, and the others alone could send a node's secrets to another collector."""
    if is_tracing_requested():
        hint = "for traces, set them where Ray starts on each node"
        logger.warning("the `OTEL_` variables of this process do not reach the cluster\n  hint: %s", hint)


def start_tracing(endpoint: str, role: Literal["gateway", "replica"]) -> Tracer | None:
    """The tracer of this process; None if it sends no traces. A node's variables may differ from those that the driver
    has checked."""
    try:
        if not check_tracing():
            return None
        from lmray.serve.tracing.spans import Tracer

        return Tracer(endpoint, role)
    except (ImportError, ValueError) as error:  # the SDK raises ValueError for a limit out of range
        logger.error("this %s sends no traces: %s", role, error)
        return None


def _read(name: str) -> str:
    return os.environ.get(name, "").strip().lower()


def _read_otlp(setting: str) -> tuple[str, str]:
    """The name and the value of the variable that holds the exporter's `setting`. That for traces alone comes first."""
    name = f"OTEL_EXPORTER_OTLP_TRACES_{setting}"
    if not os.environ.get(name):
        name = f"OTEL_EXPORTER_OTLP_{setting}"
    return name, os.environ.get(name, "")


def _has_exporter() -> bool:
    try:
        return find_spec(EXPORTER_MODULE) is not None
    except ModuleNotFoundError:  # of a package above it
        return False


def _check_exporter() -> None:
    exporter = _read("OTEL_TRACES_EXPORTER")
    if exporter not in ("", "otlp"):
        hint = "set OTEL_TRACES_EXPORTER=otlp; a collector passes spans on in other formats"
        raise ConfigError("OTEL_TRACES_EXPORTER", f"is `{exporter}`", allowed="otlp, none", hint=hint)

    name, protocol = _read_otlp("PROTOCOL")
    if protocol.strip().lower() not in ("", PROTOCOL):
        hint = (
            f"set OTEL_EXPORTER_OTLP_TRACES_PROTOCOL={PROTOCOL} and "
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://COLLECTOR:4318/v1/traces, or OTEL_TRACES_EXPORTER=none"
        )
        raise ConfigError(name, f"is `{protocol}`", allowed=PROTOCOL, hint=hint)


def _check_endpoint() -> None:
    """The errors do not quote the URL, which may hold a password."""
    name, url = _read_otlp("ENDPOINT")
    if not url:
        return

    try:
        parts = urlsplit(url)
        port = parts.port
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and not re.search(r"\s", url)
    except ValueError:
        port = None
        is_valid = False
    if not is_valid:
        hint = "a collector's is like OTEL_EXPORTER_OTLP_ENDPOINT=http://COLLECTOR:4318"
        raise ConfigError(name, "is not a valid URL", allowed="http://..., https://...", hint=hint)

    if port == GRPC_PORT and not _read_otlp("PROTOCOL")[1]:
        hint = f"use the port 4318; if this one does take HTTP, set OTEL_EXPORTER_OTLP_TRACES_PROTOCOL={PROTOCOL}"
        raise ConfigError(name, f"has the port {GRPC_PORT}, which is that of gRPC", allowed=PROTOCOL, hint=hint)


def _check_headers() -> None:
    name, headers = _read_otlp("HEADERS")
    for number, entry in enumerate(headers.split(","), 1):
        header = entry.strip()
        decoded = unquote(header)
        if header and not (_HEADER.fullmatch(header) and decoded.isascii() and decoded.isprintable()):
            hint = "percent-encode the value, as in authorization=Bearer%20TOKEN"
            raise ConfigError(name, f"its entry {number} is malformed", allowed="NAME=VALUE,NAME=VALUE", hint=hint)


def _check_sampler() -> None:
    sampler = os.environ.get("OTEL_TRACES_SAMPLER", "").lower()
    hint = "for a tenth of new traces, set OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.1"
    if sampler and sampler not in SAMPLERS:
        raise ConfigError("OTEL_TRACES_SAMPLER", f"is `{sampler}`", allowed=", ".join(SAMPLERS), hint=hint)

    ratio = _read("OTEL_TRACES_SAMPLER_ARG")
    if not ratio:
        return
    if not sampler:
        raise ConfigError("OTEL_TRACES_SAMPLER_ARG", "has no effect without OTEL_TRACES_SAMPLER", hint=hint)
    if sampler.endswith("traceidratio") and not _is_ratio(ratio):
        raise ConfigError("OTEL_TRACES_SAMPLER_ARG", f"is `{ratio}`", allowed="0 to 1", hint=hint)


def _is_ratio(text: str) -> bool:
    try:
        return 0.0 <= float(text) <= 1.0
    except ValueError:
        return False


def _check_propagators() -> None:
    propagators = _read("OTEL_PROPAGATORS")
    if propagators and "tracecontext" not in re.split(r"\s*,\s*", propagators):
        found = f"is `{propagators}`, but an endpoint reads only the header `traceparent`"
        raise ConfigError("OTEL_PROPAGATORS", found, hint="set OTEL_PROPAGATORS=tracecontext")
