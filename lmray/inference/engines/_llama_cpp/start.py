"""Starts the servers that `lmray.inference.engines._llama_cpp.launch` has prepared. Imports no torch."""

from __future__ import annotations

import os
import secrets
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from lmray.inference.engines._llama_cpp.engine import LlamaCppEngine, LlamaServer, LlamaSettings
from lmray.inference.engines._native.grammar import GrammarBackend
from lmray.inference.engines._remote.process import ServerProcess, find_free_port
from lmray.inference.engines._remote.server import ServerAddress, ServerClient
from lmray.inference.engines.base import Capabilities
from lmray.models.exporting.gguf_adapter import GgufBase

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class LlamaLaunch:
    """The `EngineLaunch` of `llama_cpp`."""

    program: str
    file: Path
    options: tuple[str, ...]
    threads: int
    model: GgufBase
    gguf_type: str
    stop_token_ids: tuple[int, ...]
    capabilities: Capabilities
    start_timeout_s: float
    read_timeout_s: float
    needs_tokenizer = True

    def start(self, tokenizer: PreTrainedTokenizerBase | None = None) -> LlamaCppEngine:
        grammars = GrammarBackend.create(tokenizer, self.capabilities.vocab_size, self.stop_token_ids)
        settings = LlamaSettings(self.model, self.gguf_type, self.stop_token_ids, grammars, self._start_server)
        return LlamaCppEngine(settings, replace(self.capabilities, supports_structured_output=grammars is not None))

    def _start_server(self, adapters: tuple[Path, ...]) -> LlamaServer:
        key = secrets.token_urlsafe(32)
        port = find_free_port()
        url = f"http://127.0.0.1:{port}"
        command = [self.program, "--model", str(self.file), "--host", "127.0.0.1", "--port", str(port)]
        if adapters:  # one line of CSV
            command += ["--lora", ",".join('"' + str(path).replace('"', '""') + '"' for path in adapters)]
        command += self.options
        process = ServerProcess(command, _make_environment(key, self.threads), name="engine `llama_cpp`")
        process.wait_until_healthy(f"{url}/health", self.start_timeout_s)
        address = ServerAddress(url, key, read_timeout_s=self.read_timeout_s, is_subprocess=True, keep_alive=False)
        return LlamaServer(process, ServerClient(address), adapters)


def _make_environment(key: str, threads: int) -> dict[str, str]:
    """The server's environment, without variables that stand for its arguments. It carries the API key, which would be
    visible on a command line."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("LLAMA_")}
    return {**inherited, "OMP_NUM_THREADS": str(threads), "MKL_NUM_THREADS": str(threads), "LLAMA_API_KEY": key}
