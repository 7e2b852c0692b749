"""Starts the vLLM server that `lmray.inference.engines._vllm.launch` has prepared. Imports no torch."""

from __future__ import annotations

import os
import re
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.common.logs import get_logger
from lmray.inference.engines._remote.engine import RemoteSettings
from lmray.inference.engines._remote.process import ServerProcess
from lmray.inference.engines._remote.server import ServerAddress, ServerClient
from lmray.inference.engines._vllm.engine import VllmEngine
from lmray.inference.engines.base import Capabilities

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

SOCKET = "http.sock"
MAX_TEMPORARY_PATH = 48
"""A socket's path has at most 107 bytes, and vLLM names its own with a UUID."""
_MISSING_KERNELS = re.compile(rb"WARNING.*?\] (.*download-kernels.*)")
logger = get_logger(__name__)


@dataclass(frozen=True)
class VllmLaunch:
    """The `EngineLaunch` of one node's server."""

    command: tuple[str, ...]
    """Without the server's address."""
    environment: dict[str, str] = field(repr=False)
    is_headless: bool
    engine_class: type[VllmEngine]
    remote: RemoteSettings
    capabilities: Capabilities
    start_timeout_s: float
    read_timeout_s: float
    needs_tokenizer = False

    def start(self, tokenizer: PreTrainedTokenizerBase | None = None) -> VllmEngine:
        process = self.start_server()
        assert process.folder is not None
        socket = str(process.folder / SOCKET)
        address = ServerAddress("http://vllm", read_timeout_s=self.read_timeout_s, is_subprocess=True, socket=socket)
        process.wait_until_healthy(f"{address.url}/health", self.start_timeout_s, socket=socket)
        if warning := process.search_log(_MISSING_KERNELS):
            logger.warning(f"vLLM: {warning}")
        return self.engine_class(ServerClient(address), self.remote, self.capabilities, process)

    def start_server(self) -> ServerProcess:
        """Starts the server, with its sockets in a folder that only this user can enter, and does not wait."""
        is_short = len(os.fsencode(tempfile.gettempdir())) <= MAX_TEMPORARY_PATH
        folder = Path(tempfile.mkdtemp(prefix="lmray-vllm-", dir=None if is_short else "/tmp"))
        listen = ["--headless"] if self.is_headless else ["--uds", str(folder / SOCKET)]
        environment = self.environment | {"VLLM_RPC_BASE_PATH": str(folder)}
        return ServerProcess([*self.command, *listen], environment, name="engine `vllm`", folder=folder)
