"""An endpoint on Ray Serve with the engine `llama_cpp`."""

from __future__ import annotations

import psutil
import pytest

from lmray.on_ray.serve.endpoint import serve
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import Load, ask, resident_by_process
from tests.unit.inference.engines.llama_server import find_llama_cpp, list_servers
from tests.unit.serve.stored_jobs import keep_version, make_job

NAME, MAX_TOKENS = "adapter-0", 32


@pytest.mark.slow  # tests/unit/inference/engines/test_llama_cpp.py has quick twins
def test_promotion_loses_no_request_and_a_dead_server_is_replaced(ray_cluster, tmp_path):
    engine = {"name": "llama_cpp", "gguf_type": "f32", "max_length": 256, "programs": find_llama_cpp()}
    job = make_job(tmp_path, (NAME,), **{"engine": engine, "autoscaling.max_replicas": 1})

    def find_servers() -> list[psutil.Process]:
        return [server for pid in resident_by_process(job) for server in list_servers(psutil.Process(pid))]

    with serve(job) as service:
        old = ask(service.url, (NAME,), max_tokens=MAX_TOKENS)[NAME]
        with Load(service.url, (NAME,), at_once=2, max_tokens=MAX_TOKENS, rest_s=0.1) as load:
            load.wait_for(2)
            keep_version(tmp_path, NAME, seed=7)
            wait_until(lambda: load.outcomes[-1].text != old, "the promoted version")
        new = ask(service.url, (NAME,), max_tokens=MAX_TOKENS)[NAME]
        assert {(outcome.text, outcome.error) for outcome in load.outcomes} == {(old, ""), (new, "")}
        wait_until(lambda: len(find_servers()) == 1, "the old server's exit")
        find_servers()[0].kill()
        assert ask(service.url, (NAME,), max_tokens=MAX_TOKENS)[NAME] == new
        (server,) = find_servers()
    wait_until(lambda: not server.is_running(), "the server's exit")
