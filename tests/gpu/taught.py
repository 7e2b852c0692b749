"""A small model and an adapter that have memorized different responses, which any correct engine reproduces."""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from place import WORDS, Place

import lmray
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.serve.endpoint import serve
from lmray.serve.client import stream_chat, stream_chat_events
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port

STEPS = 80
ADAPTER = "taught-adapter"


def answers(shift: int) -> dict[str, str]:
    """The prompts and their expected responses."""
    return {f"say {word}": f"{WORDS[(index + shift) % len(WORDS)]} {index}" for index, word in enumerate(WORDS)}


def teach(place: Place) -> Path:
    """Trains both on the CPU, since only serving is checked. Returns the model folder; the adapter is in production."""
    told = [f"train.max_steps={STEPS}", f"train.per_device_train_batch_size={len(WORDS)}", "train.save_steps=1000"]
    told += ["train.learning_rate=3e-3", "train.lr_scheduler_type=linear", "resources.gpus_per_worker=0"]
    data = place.data("taught", list(answers(1).items()))
    base = place.train_here(place.job("taught", data, *told, "adapter=full"), device="cpu")
    model = Path(base.details["model"])
    others = place.data("taught-others", list(answers(2).items()))
    adapter = place.train_here(
        place.job(ADAPTER, others, *told, f"output.artifact={ADAPTER}", model=model), device="cpu"
    )
    Artifacts(open_store(str(place.folder / "store"))).promote(str(adapter.artifact), "production")
    return model


def serve_job(place: Place, model: Path, engine: Mapping[str, Any], *, adapters: bool = True) -> Any:
    served = [{"artifact": ADAPTER, "stage": "production"}] if adapters else []
    tree = {
        "kind": "serve",
        "name": f"gpu-{place.name}-{model.name}",
        "storage": str(place.folder / "store"),
        "model": {"source": str(model), "dtype": "auto" if place.on_gpu else "float32"},  # vLLM on CPUs needs that
        "adapters": served,
        "engine": dict(engine),
        "http": {"port": free_port()},
        "resources": {"gpus_per_worker": int(place.on_gpu), "cpus_per_worker": 1},
    }
    return lmray.load(place.write_job(tree))


def check_answers(place: Place, engine: Mapping[str, Any]) -> str:
    """Serves both with `engine` and sends all prompts concurrently. Raises AssertionError for a wrong response."""
    job = serve_job(place, teach(place), engine)
    asked = [(name, ask, say) for name, shift in (("model", 1), (ADAPTER, 2)) for ask, say in answers(shift).items()]
    with connect_ray(), serve(job) as service, ThreadPoolExecutor(len(asked)) as clients:
        started = time.monotonic()
        said = list(clients.map(lambda one: _ask(service.url, one[0], one[1]), asked))
        seconds = time.monotonic() - started
    wrong = [
        f"{name}: `{ask}` gave {got!r}, not {say!r}"
        for (name, ask, say), got in zip(asked, said, strict=True)
        if got != say
    ]
    assert not wrong, f"{len(wrong)} of {len(asked)} responses are wrong: {wrong[0]}"
    return f"{len(asked)} memorized responses of a model and its adapter, in {seconds:.1f} s"


def _ask(url: str, model: str, question: str) -> str:
    return "".join(stream_chat(url, model, [{"role": "user", "content": question}], max_tokens=24))


def measure_speed(place: Place, engine: Mapping[str, Any], *, clients: int, tokens: int) -> float:
    """Total throughput in tokens/s of the large model, with `clients` concurrent requests."""
    job = serve_job(place, model := place.large(), engine, adapters=False)

    def ask(url: str) -> int:
        events = stream_chat_events(url, model.name, [{"role": "user", "content": "count"}], max_tokens=tokens)
        return max((one.usage["completion_tokens"] for one in events if one.usage), default=0)

    with connect_ray(), serve(job) as service, ThreadPoolExecutor(clients) as pool:
        ask(service.url)  # loads kernels
        started = time.monotonic()
        count = sum(pool.map(ask, [service.url] * clients))
        return count / (time.monotonic() - started)
