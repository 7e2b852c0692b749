"""Current third-party clients complete a tool-calling conversation: call, result and final completion.
LangChain also gets embeddings.

They need other library versions than lmray is tested with, so they get their own environment.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from lmray.job import ServeJob
from lmray.models.loading.load import load_tokenizer
from lmray.models.loading.source import find_model
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.listening import listening
from lmray.testing.tiny import CHATML, tiny_model_folder
from tests.e2e.conftest import ROOT
from tests.homes import make_home
from tests.pooling_models import TEXTS, load_theirs
from tests.unit.serve.servers import EngineBackend
from tests.unit.teams.endpoints import serve_here
from tests.unit.teams.queues import InlineQueue

pytestmark = pytest.mark.slow
CLIENTS = ("openai", "langchain-openai", "litellm", "openai-agents")
TEMPLATE = (
    "{% if tools %}{{ tools | tojson }} Answer <tool_call>{}</tool_call>\n{% endif %}"
    "{% for message in messages if message.tool_calls %}{{ message.tool_calls[0].function | tojson }}{% endfor %}"
) + CHATML
INSTALL_S = 500


@pytest.fixture(scope="module")
def python(tmp_path_factory) -> Path:
    """The interpreter of an environment with the newest of all clients."""
    place = tmp_path_factory.mktemp("clients") / "environment"
    python = place / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", str(place)], check=True, capture_output=True, timeout=INSTALL_S)

    # pip would take three minutes, most of them to compile modules that no test imports.
    env = os.environ | {"PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}"}
    for words in (["-m", "pip", "install", "uv"], [ROOT / ".ci" / "uv.py", "install", *CLIENTS]):
        ended = subprocess.run([python, *words], env=env, capture_output=True, text=True, timeout=INSTALL_S)
        if ended.returncode:
            pytest.skip(f"{', '.join(CLIENTS)} cannot be installed: {ended.stderr.strip()[-300:]}")
    return python


@pytest.fixture(scope="module")
def url(tmp_path_factory) -> Iterator[str]:
    pytest.importorskip("llguidance", reason="needs llguidance, which holds the tiny model to a call")
    folder = tiny_model_folder(tmp_path_factory.mktemp("model") / "tiny", max_position_embeddings=4096)
    tokenizer = load_tokenizer(folder)
    tokenizer.chat_template = TEMPLATE
    backend = EngineBackend(folder, max_length=4096)
    try:
        with listening(make_app(backend, tokenizer, GatewaySettings("tiny", 4096)), path="/v1") as url:
            yield url
    finally:
        asyncio.run(backend.engine.close())


@pytest.mark.parametrize("client", [*CLIENTS, "openai-responses"])
def test_client_completes_a_tool_conversation(python, url, client, tmp_path):
    script = Path(__file__).with_name("conversations.py")
    command = [str(python), str(script), url, client.replace("-", "_")]
    env = {"PATH": os.environ["PATH"], "HOME": make_home(tmp_path), "NO_PROXY": "*"}
    ended = subprocess.run(command, capture_output=True, text=True, env=env, timeout=300, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    whole, streamed = json.loads(ended.stdout.splitlines()[-1])
    assert whole == streamed, "the seed is the same"
    name, arguments, answer = whole
    assert name == "weather" and arguments["city"] in ("Osaka", "Paris") and answer


LANGCHAIN = """
import json, sys
from langchain_openai import OpenAIEmbeddings
url, model, *texts = sys.argv[1:]
options = {"model": model, "base_url": url, "api_key": "none", "max_retries": 0}
client = OpenAIEmbeddings(**options, check_embedding_ctx_length=False)
print(json.dumps([client.embed_query(texts[0]), *client.embed_documents(texts)]))
"""


@pytest.mark.parametrize("source", ["sentence-transformers/all-MiniLM-L6-v2", "intfloat/e5-small-v2"])
def test_langchain_gets_the_vectors_of_sentence_transformers(python, source, tmp_path):
    folder = find_model(source).folder
    tree = {"name": "e", "engine": "pooling", "storage": str(tmp_path), "fine_tuning": {}}
    job = ServeJob.model_validate(tree | {"models": [{"name": "embedder", "model": {"source": source}}]})
    with serve_here(job, InlineQueue()) as endpoint:
        command = [str(python), "-c", LANGCHAIN, f"{endpoint.url}/v1", "embedder", *TEXTS]
        env = {"PATH": os.environ["PATH"], "HOME": make_home(tmp_path), "NO_PROXY": "*", "LANGSMITH_TRACING": "false"}
        ended = subprocess.run(command, capture_output=True, text=True, env=env, timeout=300, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
    np.testing.assert_allclose(json.loads(ended.stdout), load_theirs(folder).encode([TEXTS[0], *TEXTS]), atol=1e-5)
