"""Two machines: network namespaces whose host names resolve to loopback."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.cluster.programs import require_program

ADDRESSES = ("10.213.0.1", "10.213.0.2")
"""They exist only inside the two namespaces, which are linked to nothing else."""
AS_HOST = 'mount --bind "$1" /etc/hosts && hostname "$2" && shift 2 && exec "$@"'


@pytest.fixture
def hosts(tmp_path):
    """For each host, the words before a command that is to run there."""
    ip, names = require_program("ip"), [f"lmray-{os.getpid()}-{letter}" for letter in "ab"]
    with ExitStack() as made:
        for name in names:
            if subprocess.run([ip, "netns", "add", name], capture_output=True, check=False).returncode:
                pytest.skip("needs the right to make network namespaces: run it as root")
            made.callback(subprocess.run, [ip, "netns", "delete", name], check=False)
        commands = [f"-n {names[0]} link add eth0 type veth peer name eth0 netns {names[1]}"]
        for name, own, other in zip(names, ADDRESSES, reversed(ADDRESSES), strict=True):
            steps = (
                f"addr add {own}/24 dev eth0",
                "link set eth0 up",
                "link set lo up",
                f"route add default via {other}",
            )
            commands += [f"-n {name} {step}" for step in steps]
            (tmp_path / name).write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")  # as Debian's installer writes it
        for command in commands:
            subprocess.run([ip, *command.split()], check=True)
        unshare = [require_program("unshare"), "--uts", "--mount", "sh", "-c", AS_HOST, "sh"]
        yield [[ip, "netns", "exec", name, *unshare, str(tmp_path / name), name] for name in names]
