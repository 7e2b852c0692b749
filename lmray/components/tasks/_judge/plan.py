"""A judge in a job's plan: its identity, its memory, and where the data goes. Loads no weights and sends nothing."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from lmray.common.redaction import shorten_server_url
from lmray.common.units import human_bytes
from lmray.components.tasks._judge.chat import read_server_address
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.engine import find_judge_model
from lmray.errors import CapacityError
from lmray.inference.engines._footprint import count_cache_bytes, count_stored_bytes
from lmray.inference.engines._remote.server import read_api_key
from lmray.models.loading.load import load_empty_model
from lmray.models.shape import DTYPE_BYTES, read_shape
from lmray.store.storage.files import sha256_json


@dataclass(frozen=True)
class JudgePlan:
    summary: str
    weights_bytes: int = 0
    cache_bytes: int = 0
    """Size of a full KV cache."""

    @property
    def memory_bytes(self) -> int:
        return self.weights_bytes + self.cache_bytes

    def check_fits(self, available: int | None, *, beside: int = 0) -> None:
        """Raises CapacityError if its weights and `beside` bytes exceed a worker's `available` memory."""
        if available is not None and self.weights_bytes and self.weights_bytes + beside > available:
            found = f"its weights take {human_bytes(self.weights_bytes)}"
            found += f", beside the model's {human_bytes(beside)}" if beside else ""
            hint = "use a smaller judge, its `quantization: nf4`, or a `server`"
            raise CapacityError("judge", found, allowed=f"{human_bytes(available)} per worker", hint=hint)


def find_judges(components: Iterable[Any]) -> list[JudgeConfig]:
    """The judges among tasks or rewards."""
    return [component for component in components if isinstance(component, JudgeConfig)]


def name_judge(config: JudgeConfig) -> str:
    """The model, by its name on the server and with the server's address if it is remote."""
    if config.url is None:
        return config.model
    return f"{getattr(config.engine, 'model', config.model)} at {shorten_server_url(hide_credentials(config.url))}"


def hide_credentials(url: str) -> str:
    return re.sub(r"(?<=//)[^/]*@|\?.*", "", url)


def hash_judge(config: JudgeConfig, storage: str | None) -> str:
    """Digest of a local judge's weights. A remote one is known only by name and address."""
    if config.url is not None:
        return sha256_json(f"{getattr(config.engine, 'model', config.model)} at {hide_credentials(config.url)}")
    return find_judge_model(config, storage).resolved.digest


def check_judge(config: JudgeConfig, storage: str | None) -> None:
    """Raises ConfigError or ArtifactError for a missing key or a model that the engine cannot run."""
    if config.server is not None:
        read_server_address(config.server, "judge")
        return
    judge = find_judge_model(config, storage)
    read_api_key(getattr(judge.engine, "api_key_file", None), "judge: engine.api_key_file")
    judge.engine.check(load_empty_model(judge.resolved.folder, dtype="float32"), {})


def plan_judge(config: JudgeConfig, *, storage: str | None, dtype: str) -> JudgePlan:
    """`dtype` is the device's automatic one. Raises the errors of `check_judge`."""
    check_judge(config, storage)
    mode = f"against the {config.against}, in both orders" if config.against else "by a rubric"
    head = f"model-judged {mode}: {name_judge(config)}"
    if config.url is not None:
        return JudgePlan(f"{head}; prompts, completions and references are sent there")
    judge = find_judge_model(config, storage)
    stored = None if judge.engine.needs_weights else count_stored_bytes(judge.resolved.folder, judge.config)
    weights = stored or read_shape(judge.resolved.folder, dtype=dtype, quantization=config.quantization).weights_bytes
    per_sequence = count_cache_bytes(judge.config.get_text_config(), judge.engine.max_length, DTYPE_BYTES[dtype])
    cache = judge.engine.max_batch_size * per_sequence
    sizes = f"weights {human_bytes(weights)}, KV cache at most {human_bytes(cache)}"
    return JudgePlan(f"{head}, digest {judge.resolved.digest[:12]}; {sizes}", weights, cache)
