"""The native engine behind the endpoint."""

from __future__ import annotations

from typing import Any

from place import Place
from taught import check_answers, measure_speed

ENGINE = {"name": "native", "max_batch_size": 16, "max_adapters": 2, "max_length": 512}


def check(place: Place) -> tuple[str, dict[str, Any]]:
    said = check_answers(place, ENGINE)
    clients, tokens = (16, 256) if place.on_gpu else (4, 16)
    speed = measure_speed(place, ENGINE, clients=clients, tokens=tokens)
    return f"{said}; {speed:,.0f} tokens/s at {clients} requests", {"tokens_per_s": speed, "clients": clients}
