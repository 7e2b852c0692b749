"""`lmray site`: this machine takes part in federations, by Flower's SuperNode.

The server sends each federation as an app. None of its code runs here: the process that Flower starts for a message is
this module's, which answers with `lmray.federate.flower.client` whatever the app names.
"""

from __future__ import annotations

import os
import socket
import sys
from importlib import import_module
from pathlib import Path
from typing import NoReturn

from lmray.config.places import cache_root
from lmray.federate.flower.library import flower
from lmray.federate.flower.policy import POLICY, SitePolicy, read_policy
from lmray.storage.files import sha256_json, write_atomic

COMMAND = "flwr-clientapp"
"""What Flower starts for each message."""
SCRIPT = "#!{python}\nfrom lmray.federate.flower.node import answer\n\nanswer()\n"


def take_part(path: Path) -> NoReturn:
    """Becomes the SuperNode of the site whose policy lies at `path`, which works until it is stopped. Raises
    ConfigError for a policy that is wrong."""
    policy, tools = read_policy(path), Path(sys.executable).parent
    folder = cache_root() / "flower" / sha256_json(sys.executable)[:16]
    write_atomic(folder / COMMAND, SCRIPT.format(python=sys.executable))
    (folder / COMMAND).chmod(0o700)
    places = os.pathsep.join((str(folder), str(tools), os.environ.get("PATH", "")))
    own = {"PATH": places, POLICY: str(path.absolute()), "FLWR_TELEMETRY_ENABLED": "0"}
    command = str(tools / "flower-supernode")
    os.execve(command, [command, *words(policy)], {**os.environ, **own})


def words(policy: SitePolicy) -> list[str]:
    """Options of `flower-supernode`."""
    link = policy.superlink
    found = ["--superlink", link.address, "--port", str(_free_port())]
    found += ["--insecure"] if link.is_here else []
    found += ["--root-certificates", str(Path(link.root_certificates).expanduser())] if link.root_certificates else []
    return found + (["--auth-supernode-private-key", policy.private_key] if policy.private_key else [])


def _free_port() -> int:
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return one.getsockname()[1]


def answer() -> None:
    """What Flower's process for a message does, with lmray's own app."""
    runtime = flower("supernode.runtime.run_clientapp")
    runtime.install_from_fab = lambda *_, **__: None
    # Imported where Flower would load the app: it waits only so long for a sign of life.
    runtime.get_load_client_app_fn = lambda **_: lambda *__: import_module("lmray.federate.flower.client").app
    flower("supernode.cli").flwr_clientapp()
