"""HAProxy as an endpoint needs it. Ray Serve runs it on each node in its high-throughput mode, in place of its own
proxy, and offers few settings for it. So lmray edits the template of its configuration, in the process that starts it.
"""

from __future__ import annotations

import os
import re

from lmray.errors import ConfigError
from lmray.on_ray import private
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE, REPEATED_POSTS, SEND_TIMEOUT_VARIABLE

BUFFER_BYTES = 2**16
"""Only a request that fits into HAProxy's buffer can be repeated."""
BODY_WAIT_MS = 100
"""Time for a body to follow its head, which many clients send apart."""
MAX_THREADS = 4
MAX_FILES = 2**16
"""A connection takes two file descriptors. HAProxy takes fewer connections where the process may have fewer."""


def check_template() -> None:
    """Raises ConfigError unless lmray's changes apply to this Ray's HAProxy, which must not run without them."""
    edit_template(private.get_haproxy_template(), send_timeout_s=1, num_threads=1)


def edit_template_for_node(template: str) -> str:
    """`edit_template` in the process that starts a node's HAProxy."""
    send_timeout_s = float(os.environ[SEND_TIMEOUT_VARIABLE])
    num_threads = min(MAX_THREADS, len(os.sched_getaffinity(0)))
    return edit_template(template, send_timeout_s=send_timeout_s, num_threads=num_threads)


def edit_template(template: str, *, send_timeout_s: float, num_threads: int) -> str:
    """Ray's Jinja template of the configuration, with lmray's changes. Raises ConfigError for one that it does not
    know, so that no port is opened by surprise."""
    # Statistics and Prometheus metrics would be open to everybody, on fixed ports of all interfaces.
    template = _replace(template, r"^frontend prometheus\n(?: .*\n)+", "")
    template = _replace(template, r"^listen stats\n(?: .*\n)+", "")
    template = re.sub(r"^listen internal_metrics\n(?: .*\n)+", "", template, flags=re.MULTILINE)  # since Ray 2.61
    template = _replace(template, r"(^ +stats socket .*) mode 666", r"\1 mode 600")
    template = _replace(template, r"^ +log \{\{ config.log_target \}\}.*\n", "")  # to a UDP port that anybody may open

    # Every change of gateways reloads HAProxy, whose old process may take as long as its last response does.
    template = _replace(template, r"^ +hard-stop-after .*\n", "")

    template = _replace(template, r"^ +maxconn \{\{.*", f"    fd-hard-limit {MAX_FILES}")
    template = _replace(template, r"^ +nbthread .*", f"    nbthread {num_threads}")
    template = _replace(template, r"tune.bufsize \{\{ config.bufsize \}\}", f"tune.bufsize {BUFFER_BYTES}")

    timeout = f"timeout client {max(1, round(1000 * send_timeout_s))}ms"
    template = _replace(template, r"timeout client \{\{ config.timeout_client_s \}\}s", timeout)
    template = _add_failover(template)

    for line in re.findall(r"^ *bind .*", template, re.MULTILINE):
        if "frontend_host" not in line:
            raise _make_error(f"opens a port with `{line.strip()}`")
    return template


def _add_failover(template: str) -> str:
    """Repeats a request that changes nothing if its gateway dies without a response. HAProxy has one number of retries,
    three, for this and for refused connections, of which an old process needs several after a rolling update."""
    is_repeatable_post = f"METH_POST {{ path_end {' '.join(REPEATED_POSTS)} }}"
    frontend = [
        # No body has this length, so the rule only makes HAProxy wait for the end of one.
        f"tcp-request inspect-delay {BODY_WAIT_MS}ms",
        f"tcp-request content accept if {is_repeatable_post} {{ req.body -m len {BUFFER_BYTES} }}",
    ]
    template = _append_lines(template, r"^frontend http_frontend$", frontend)

    backend = [
        "retry-on conn-failure empty-response",
        f"http-request disable-l7-retry unless METH_GET || {is_repeatable_post}",
    ]
    # The HTTP backend of an application: its gRPC backend has the same name, and other comments.
    http_backend = r"^backend .*(?=\n +log global\n(?: +[^ #].*\n)* +# Enable HTTP connection reuse)"
    template = _append_lines(template, http_backend, backend)

    # The retries that are left must reach another gateway, or Ray Serve's fallback proxy, which waits for one.
    return _replace(template, r"error-limit \{\{ config.observe_error_limit \}\}", "error-limit 1")


def _append_lines(template: str, pattern: str, lines: list[str]) -> str:
    return _replace(template, pattern, "\n    ".join([r"\g<0>", *lines]))


def _replace(template: str, pattern: str, replacement: str) -> str:
    edited, count = re.subn(pattern, replacement, template, flags=re.MULTILINE)
    if not count:
        raise _make_error(f"has nothing like `{pattern}`")
    return edited


def _make_error(found: str) -> ConfigError:
    hint = f"set {HAPROXY_VARIABLE}=0 to serve without HAProxy"
    return ConfigError("Ray Serve's HAProxy configuration", found, hint=hint)
