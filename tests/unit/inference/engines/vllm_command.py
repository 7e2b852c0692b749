"""A fake vLLM command that listens on the given Unix socket. Standard library only.

It proxies to `$FAKE_VLLM_UPSTREAM` and records its arguments and environment in `$FAKE_VLLM_NOTES`. It logs
`$FAKE_VLLM_SAYS`; with `$FAKE_VLLM_FAILS`, it logs that and exits. On SIGUSR1 it closes its socket and its connections
but does not exit, like a vLLM whose engine has crashed.
"""

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

CLI = f"""\
import importlib.metadata, os, runpy
os.environ["FAKE_VLLM_VERSION"] = importlib.metadata.version("vllm")  # like the real command
if __name__ == "__main__":
    runpy.run_path({__file__!r}, run_name="__main__")
"""


def install(folder, distribution="vllm", version="0.32.0", module="vllm"):
    """Create an environment in `folder` with this file as `vllm.entrypoints.cli.main`; return its interpreter."""
    files = {
        "vllm/entrypoints/cli/main.py": CLI,
        f"{distribution}-1.dist-info/METADATA": f"Name: {distribution}\nVersion: {version}\n",
        f"{distribution}-1.dist-info/top_level.txt": f"{module}\n",
        "python": f'#!/bin/sh\nPYTHONPATH="{folder}" exec "{sys.executable}" -S "$@"\n',
        "vllm-command": f'#!/bin/sh\nexec "{folder}/python" -m vllm.entrypoints.cli.main "$@"\n',
    }
    for name, text in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_text(text)
    for program in ("python", "vllm-command"):
        Path(folder, program).chmod(0o755)
    return Path(folder, "python")


CONNECTIONS = []


async def forward(reader, writer):
    CONNECTIONS.append(writer)
    host, port = os.environ["FAKE_VLLM_UPSTREAM"].removeprefix("http://").split(":")
    there, onwards = await asyncio.open_connection(host, int(port))

    async def pump(source, target):
        while data := await source.read(65536):
            target.write(data)
            await target.drain()
        target.close()

    await asyncio.gather(pump(reader, onwards), pump(there, writer), return_exceptions=True)
    writer.close()
    onwards.close()


async def main():
    server = await asyncio.start_unix_server(forward, sys.argv[sys.argv.index("--uds") + 1])

    def shut_down():
        server.close()
        for writer in CONNECTIONS:
            writer.close()

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, shut_down)
    await asyncio.Event().wait()


if __name__ == "__main__":
    with open(os.environ["FAKE_VLLM_NOTES"], "w") as notes:
        json.dump({"pid": os.getpid(), "arguments": sys.argv[1:], "environment": dict(os.environ)}, notes)
    print(os.environ.get("FAKE_VLLM_SAYS", ""), flush=True)
    if "FAKE_VLLM_FAILS" in os.environ:
        sys.exit(os.environ["FAKE_VLLM_FAILS"])
    asyncio.run(main())
