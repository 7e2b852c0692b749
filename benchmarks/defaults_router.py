"""The task `router` of `lmray bench defaults`: how an app sees a language model and an embedder that decide.

Both answer the test rows at `/v1/decisions`, in this process and in alternating rounds. The frozen embedder is a peer
that shares no code with lmray: sentence-transformers, and scikit-learn's cross-validated logistic regression.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from importlib import import_module

import httpx
import numpy as np
from decide import NUM_CLIENTS, NUM_ROUNDS, LocalReplica
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV

from lmray.job import ServeJob
from lmray.serve.http.build import ModelReplicas
from lmray.serve.prepare import prepare_models
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.teams.app import build_endpoint_app

C_VALUES = (1.0, 3.0, 10.0, 30.0, 100.0, 300.0)


@dataclass
class Served:
    """What the endpoint of one model has answered, and how fast."""

    client: httpx.AsyncClient
    name: str
    question: object
    choices: dict[str, str] = field(default_factory=dict)
    """The answer to each text."""
    rates: list[float] = field(default_factory=list)
    """The requests per CPU second of each round, for gateway, engine and client together."""

    async def measure_round(self, texts: Sequence[str]) -> None:
        async def ask_in_turn(remaining: Iterator[str]) -> None:
            for text in remaining:
                self.choices[text] = await self.ask(text)

        remaining = iter(texts)
        started = time.process_time()
        await asyncio.gather(*(ask_in_turn(remaining) for _ in range(NUM_CLIENTS)))
        self.rates.append(len(texts) / (time.process_time() - started))

    async def ask(self, text: str) -> str:
        body = {"model": self.name, "input": text, "questions": [self.question]}
        response = await self.client.post("/v1/decisions", json=body)
        (answer,) = response.raise_for_status().json()["answers"]
        return answer["choice"]


async def ask_endpoints(jobs: Mapping[str, ServeJob], texts: Sequence[str], threads: int) -> dict[str, Served]:
    """Serves each of `jobs`, whose keys are the names that their requests give, and asks it about all `texts`."""
    served = dict[str, Served]()
    async with AsyncExitStack() as stack:
        for name, job in jobs.items():
            [plan] = prepare_models(job).values()
            engine = start_engine(plan, job.engine, dtype="float32", num_cpus=threads, num_gpus=0)
            stack.push_async_callback(engine.close)
            live = LiveEngine(engine, plan)
            await live.start()

            replica = LocalReplica(live)
            replicas = ModelReplicas(plan, replica, {}, max_length=plan.max_length, max_concurrent=NUM_CLIENTS)
            gateway = build_endpoint_app([replicas])
            client = httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://127.0.0.1")
            await stack.enter_async_context(client)
            card = (await client.get(f"/v1/models/{name}")).raise_for_status().json()
            served[name] = Served(client, name, card["question"])
            await served[name].ask("Hello")  # loads the adapter, and fills the prefix cache

        for index in range(NUM_ROUNDS):
            for one in served.values():
                await one.measure_round(texts[index::NUM_ROUNDS])
    return served


def predict_frozen(embedder: str, train_sets: Sequence[Mapping[str, str]], texts: Sequence[str]) -> list[list[str]]:
    """For each of `train_sets`, which has the label of each text, the labels that a regression gives to `texts`."""
    distinct = list(dict.fromkeys(text for part in (*train_sets, texts) for text in part))
    library = import_module("sentence_transformers")  # an extra, which the other tasks do without
    model = library.SentenceTransformer(embedder, device="cpu")
    vectors = dict(zip(distinct, model.encode(distinct, normalize_embeddings=True), strict=True))

    predictions = []
    for labels in train_sets:
        search = GridSearchCV(LogisticRegression(max_iter=1000), {"alpha": [1 / c for c in C_VALUES]}, cv=5)
        search.fit(np.array([vectors[text] for text in labels]), list(labels.values()))
        predictions.append(search.predict(np.array([vectors[text] for text in texts])).tolist())
    return predictions


def format_accuracy(is_right: np.ndarray, reference: np.ndarray) -> str:
    """The accuracy, with the paired 95 % interval of its difference from that of `reference`."""
    if is_right is reference:
        return f"{is_right.mean():.3f}"
    gains = is_right.astype(float) - reference
    margin = 1.96 * gains.std(ddof=1) / len(gains) ** 0.5
    return f"{is_right.mean():.3f} ({gains.mean() - margin:+.3f} to {gains.mean() + margin:+.3f})"
