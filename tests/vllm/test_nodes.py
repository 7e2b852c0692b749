"""One replica on two Ray nodes, with a pipeline stage of a real vLLM on each."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
import ray
from ray.util.placement_group import placement_group_table
from transformers import AutoTokenizer

from lmray.on_ray.serve.endpoint import serve
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import MESSAGES, ask
from tests.unit.inference.engines.families import load_plain
from tests.unit.serve.stored_jobs import keep_version
from tests.vllm.program import GPUS, HEADS, find_vllm, have_ended, list_processes, list_servers, make_engine
from tests.vllm.test_endpoint import make_job

NUM_NEW = 16


@pytest.fixture
def isolated_python(tmp_path):
    """vLLM's interpreter in a network namespace with nothing but loopback: its nodes meet on a port of every interface.
    The replica reaches it all the same, through a Unix socket."""
    python, address = find_vllm(), ray.util.get_node_ip_address()
    script = f"ip link set lo up && ip address replace {address} dev lo && echo && exec cat"
    command = ["unshare", "--net", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("needs root and `ip`, for a network namespace")
        wrapper = tmp_path / "python"
        enter = f'PYTHONPATH="{Path(__file__).with_name("worker")}" exec nsenter --net=/proc/{holder.pid}/ns/net'
        wrapper.write_text(f'#!/bin/sh\n{enter} "{python}" "$@"\n')
        wrapper.chmod(0o755)
        yield str(wrapper)


@pytest.mark.slow
@pytest.mark.skipif(bool(GPUS), reason="its nodes have no GPUs")
def test_two_pipeline_stages_answer_as_peft_and_end_together(ray_cluster, isolated_python, tmp_path):
    model = tiny_model_folder(tmp_path / "tiny", **HEADS)
    keep_version(tmp_path, "adapter", seed=1)
    tokenizer, expected = AutoTokenizer.from_pretrained(model), {}
    inputs = tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, return_tensors="pt")
    for name, adapter in {"tiny": None, "adapter": tmp_path / "seed-1"}.items():
        ids = load_plain(model, adapter).generate(**inputs, max_new_tokens=NUM_NEW, do_sample=False)
        expected[name] = tokenizer.decode(ids[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
    engine = make_engine(python=isolated_python, nnodes=2, max_batch_size=2, max_length=128, max_adapters=1)
    engine["arguments"] += ["--worker-cls", "pipeline_worker.Worker"]
    with serve(make_job(tmp_path, model, engine=engine, adapters=[{"artifact": "adapter"}])) as service:
        assert ask(service.url, list(expected), max_tokens=NUM_NEW) == expected
        (group,) = [group for group in placement_group_table().values() if group["state"] == "CREATED"]
        assert len(set(group["bundles_to_node_id"].values())) == 2
        servers = sorted(list_servers(model), key=lambda server: "--headless" in server.cmdline())
        assert ["--headless" in server.cmdline() for server in servers] == [False, True]
        processes = [process for server in servers for process in list_processes(server)]
        servers[1].kill()
        wait_until(lambda: have_ended(processes), "the end of both nodes' servers")
        assert ask(service.url, ["adapter"], max_tokens=NUM_NEW)["adapter"] == expected["adapter"]
