"""`lmray site`: joins federations as a Flower SuperNode.

The server sends each federation as an app, but none of its code runs here: the process that Flower starts for a message
belongs to this module, and runs `lmray.federate.flower.client` whatever the app names.
"""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import NoReturn

from lmray.config.places import cache_root
from lmray.federate.flower.library import import_flower
from lmray.federate.flower.policy import POLICY_VARIABLE, SitePolicy, read_policy
from lmray.store.storage.files import sha256_json, write_atomic

COMMAND = "flwr-clientapp"
"""The command that Flower starts for each message."""
SCRIPT = "#!{python}\nfrom lmray.federate.flower.node import {entry}\n\n{entry}()\n"


def run_supernode(path: Path) -> NoReturn:
    """Replaces this process with a SuperNode for the policy file `path`. Raises ConfigError for an invalid policy."""
    policy = read_policy(path)
    bin_folder = Path(sys.executable).parent
    folder = cache_root() / "flower" / sha256_json(sys.executable)[:16]
    write_atomic(folder / COMMAND, SCRIPT.format(python=sys.executable, entry=run_client_app.__name__))
    (folder / COMMAND).chmod(0o700)
    search_path = os.pathsep.join((str(folder), str(bin_folder), os.environ.get("PATH", "")))
    variables = {"PATH": search_path, POLICY_VARIABLE: str(path.absolute()), "FLWR_TELEMETRY_ENABLED": "0"}
    command = str(bin_folder / "flower-supernode")
    os.execve(command, [command, *make_supernode_arguments(policy)], {**os.environ, **variables})


def make_supernode_arguments(policy: SitePolicy) -> list[str]:
    link = policy.superlink
    arguments = ["--superlink", link.address, "--port", str(_find_free_port())]
    arguments += ["--insecure"] if link.is_local else []
    if link.root_certificates:
        arguments += ["--root-certificates", str(Path(link.root_certificates).expanduser())]
    return arguments + (["--auth-supernode-private-key", policy.private_key] if policy.private_key else [])


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def run_client_app() -> None:
    """Runs Flower's per-message process with lmray's own ClientApp."""

    def load_app(*_: object) -> object:
        # Imported only when Flower loads the app, because Flower times out on a process that starts slowly.
        try:
            from lmray.federate.flower.client import app
        except Exception as error:
            # Flower logs this error with its cause, and sends a fixed text in its place.
            raise import_flower("clientapp.client_app").LoadClientAppError("lmray's app cannot be imported") from error
        return app

    runtime = import_flower("supernode.runtime.run_clientapp")
    runtime.install_from_fab = lambda *_, **__: None
    runtime.get_load_client_app_fn = lambda **_: load_app
    import_flower("supernode.cli").flwr_clientapp()
