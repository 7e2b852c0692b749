"""vLLM behind the endpoint, in its own environment."""

from __future__ import annotations

import shutil
from typing import Any

from place import NotHereError, Place
from taught import check_answers, measure_speed


def check(place: Place) -> tuple[str, dict[str, Any]]:
    if shutil.which(place.vllm or "vllm") is None:
        raise NotHereError("vLLM is not installed: pass the interpreter of an environment that has it with --vllm")
    engine = {"name": "vllm", "python": place.vllm, "max_batch_size": 16, "max_adapters": 2, "max_length": 512}
    engine |= {
        "max_lora_rank": 8,
        "arguments": place.vllm_arguments,
        "start_timeout_s": place.limit_s,
    }
    said = check_answers(place, engine)
    if not place.on_gpu:  # a second server would take minutes on a CPU
        return said, {}
    speed = measure_speed(place, engine, clients=16, tokens=256)
    return f"{said}; {speed:,.0f} tokens/s at 16 requests", {"tokens_per_s": speed, "clients": 16}
