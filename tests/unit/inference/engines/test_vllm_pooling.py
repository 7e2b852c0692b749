"""What the engine `vllm` sends for a reranker, to a scripted server."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from fastapi import FastAPI
from transformers import BertTokenizer

from lmray.inference.engines._remote.engine import RemoteSettings, describe_model
from lmray.inference.engines._remote.server import ServerAddress, ServerClient
from lmray.inference.engines._vllm.engine import VllmPoolingEngine
from lmray.inference.engines.base import Capabilities, PoolingInputs, Request, SamplingParams
from lmray.testing.listening import listening
from tests.unit.inference.engines.remote import events


def test_empty_document_is_scored_as_a_pair(empty):
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "fee"]
    tokenizer = BertTokenizer({token: index for index, token in enumerate(tokens)})
    expected = tokenizer(["fee"], [""])["input_ids"][0]
    found = []
    app = FastAPI()

    @app.post("/v1/rerank")
    async def rerank(body: dict):
        [document] = body["documents"]
        found.extend(tokenizer(text=body["query"], text_pair=document)["input_ids"])  # as vLLM calls it
        return {"results": [{"index": 0, "relevance_score": 0.5}]}

    async def score(url: str) -> None:
        remote = RemoteSettings("vllm", describe_model(empty), "base", Mock(), None)
        engine = VllmPoolingEngine(
            ServerClient(ServerAddress(url)), remote, Capabilities(4, 0, 64, len(tokens)), Mock()
        )
        inputs = PoolingInputs(((len(expected), len(expected) - 1),), (("fee", ""),))
        await events(engine, Request("request", tuple(expected), SamplingParams(0), pooling=inputs))
        await engine.close()

    with listening(app) as url:
        asyncio.run(score(url))
    assert found == expected
