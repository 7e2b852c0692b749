"""An endpoint whose batches run in the test's process."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

import pytest

from lmray.config import Document
from lmray.errors import LmrayError
from lmray.generate.plan import make_plan, prepare_generation
from lmray.generate.program import generate, generate_in_process
from lmray.job import decode_job
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.retry import Retry
from lmray.teams.batch_record import PROGRAM, BatchRecord
from lmray.teams.programs.attempt import BaseAttempt
from lmray.teams.programs.batch import run_batch
from tests.unit.teams.endpoints import Endpoint, to_jsonl
from tests.unit.teams.queues import InlineQueue

CHAT, BATCHES = "/v1/chat/completions", "/v1/batches"


class InlineBatchAttempt(BaseAttempt):
    """Generates in this process. `should_stop` is asked after every shard."""

    should_stop: Callable[[], bool] = bool

    def run_job(self, job: Mapping[str, Any], *, on_change: Callable[..., object]) -> dict[str, Any]:
        def workers(*arguments):
            for shard in generate_in_process(*arguments):
                yield shard
                if self.should_stop():
                    raise KeyboardInterrupt

        loaded = decode_job(Document("job", json.loads(json.dumps(job))))
        try:
            with open_run_storage(loaded).syncing_up(Retry()):
                return generate(loaded, make_plan(loaded, prepare_generation(loaded)), workers).to_json()
        except LmrayError as error:
            return {"status": "failed", "run": "", "error": str(error)}


@pytest.fixture
def queue() -> InlineQueue:
    queue = InlineQueue()
    queue.programs[PROGRAM] = (BatchRecord, InlineBatchAttempt, run_batch)
    return queue


def make_request(number: int, model: str = "tiny", **fields: Any) -> dict[str, Any]:
    body = {
        "model": model,
        "messages": [{"role": "user", "content": f"数 {number}"}],
        "max_tokens": 4,
        "temperature": 0,
    }
    return {"custom_id": f"r{number}", "method": "POST", "url": CHAT, "body": body | fields}


def create_batch(endpoint: Endpoint, content: bytes | int = 1, key: str = "ana", model: str = "tiny", **fields: Any):
    """`content`: the file, or a number of requests to `model`."""
    content = to_jsonl([make_request(one, model) for one in range(content)]) if isinstance(content, int) else content
    file = endpoint.upload(content, key=key, purpose="batch")
    return endpoint.client(key).batches.create(input_file_id=file, endpoint=CHAT, completion_window="24h", **fields)


def read_file(endpoint: Endpoint, id: str | None) -> list[dict[str, Any]]:
    return [json.loads(line) for line in endpoint.client().files.content(id).text.splitlines()] if id else []
