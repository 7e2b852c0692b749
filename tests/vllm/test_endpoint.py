"""An endpoint on Ray Serve and a real vLLM, through OpenAI's client."""

from __future__ import annotations

import json
import shutil
import signal
import stat
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import httpx
import openai
import psutil
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoTokenizer

from lmray.data.question import Calibration, Question
from lmray.data.tokenization.decisions import pose_question
from lmray.job import ServeJob
from lmray.models.loading.source import find_model
from lmray.models.templates.qwen import Qwen
from lmray.on_ray.serve.endpoint import serve
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.on_ray.endpoints import Load
from tests.on_ray.local import local_ray
from tests.support.decisions import compute_probabilities
from tests.unit.inference.engines.families import load_plain
from tests.vllm.program import GPUS, have_ended, list_processes, list_servers, make_engine

pytestmark = pytest.mark.slow

MODEL, BASE, NUM_NEW = "HuggingFaceTB/SmolLM2-135M-Instruct", "smol", 12
MESSAGES = [{"role": "user", "content": "Write a story about a fisherman."}]
CITY = {"city": {"type": "string", "enum": ["Paris", "Rome"]}}
SCHEMA = {"type": "object", "properties": CITY, "required": ["city"], "additionalProperties": False}
TOOLS = [{"type": "function", "function": {"name": name, "parameters": SCHEMA}} for name in ("weather", "time")]


class Place:
    """SmolLM2 with a template for tools, a store of adapters, and what PEFT answers with each."""

    def __init__(self, root: Path):
        self.root, self.model = root, root / BASE
        shutil.copytree(find_model(MODEL).folder, self.model)
        (self.model / "chat_template.jinja").write_text(Qwen.text)
        self.tokenizer = AutoTokenizer.from_pretrained(self.model)
        self.expected = {BASE: self._generate(load_plain(self.model).float())}

    def promote(self, name: str, *, seed: int, r: int = 4) -> None:
        torch.manual_seed(seed)
        config = LoraConfig(r=r, lora_alpha=2 * r, target_modules="all-linear")
        model, folder = get_peft_model(load_plain(self.model).float(), config), self.root / f"seed-{seed}"
        for key, parameter in model.named_parameters():
            if "lora_B" in key:
                torch.nn.init.normal_(parameter, std=0.15)
        model.save_pretrained(folder)
        (folder / "README.md").unlink()
        self.expected[name] = self._generate(model)
        artifacts = Artifacts(open_store(str(self.root / "store")))
        base = {"source": str(self.model), "revision": None, "digest": find_model(str(self.model)).digest}
        artifacts.promote(artifacts.register(name, folder, base=base).ref, "production")

    def _generate(self, model) -> tuple[str, int]:
        """The text, and the number of tokens with the stop token."""
        inputs = self.tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=NUM_NEW, do_sample=False)[0, inputs["input_ids"].shape[1] :]
        return self.tokenizer.decode(ids, skip_special_tokens=True), len(ids)


def make_job(root: Path, model: Path, **changes) -> ServeJob:
    fields = {"name": model.name, "model": {"source": str(model), "dtype": "float32"}, "storage": str(root / "store")}
    fields |= {"http": {"port": free_port()}, "autoscaling": {"max_replicas": 1}, "monitor": {"perplexity": False}}
    fields |= {"resources": {"cpus_per_worker": 1, "gpus_per_worker": GPUS}}
    return ServeJob.model_validate(fields | changes)


@pytest.fixture(scope="module")
def ray_cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HOME", str(find_model(MODEL).folder.parents[3]))
        with local_ray(tmp_path_factory.mktemp("ray")):
            yield


@pytest.fixture(scope="module")
def place(ray_cluster, tmp_path_factory) -> Place:
    place = Place(tmp_path_factory.mktemp("vllm"))
    for seed, (name, rank) in enumerate({"adapter-a": 4, "adapter-b": 8, "adapter-wide": 16}.items()):
        place.promote(name, seed=seed, r=rank)
    assert len(set(place.expected.values())) == 4, "adapters that do not show prove nothing"
    return place


@pytest.fixture(scope="module")
def url(place):
    engine = make_engine(max_batch_size=8, max_length=512, max_adapters=4, max_loras=2)
    adapters = [{"artifact": "adapter-*", "stage": "production"}]
    with serve(make_job(place.root, place.model, engine=engine, adapters=adapters)) as service:
        yield service.url
        processes = list_processes(*list_servers(place.model))
        folder = Path(processes[0].environ()["VLLM_RPC_BASE_PATH"])
    wait_until(lambda: have_ended(processes) and not folder.exists(), "the server's exit")


@pytest.fixture
def client(ray_cluster, url):
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        yield client


def chat(client, model: str = BASE, **fields):
    fields = {"messages": MESSAGES, "temperature": 0, "max_tokens": NUM_NEW} | fields
    return client.chat.completions.create(model=model, **fields)


@pytest.mark.parametrize("num_choices", [3, 77, 255])
def test_probabilities_of_a_decision_equal_those_of_transformers(client, place, num_choices):
    choices = ("fishing boat", "fishing net", *(f"item {index}" for index in range(num_choices - 2)))
    posed = pose_question(place.tokenizer, Question("What is it?", choices, list_choices=False))
    posed = replace(posed, calibration=Calibration(2.0, [2.0] * 5, 100))
    folder = shutil.copytree(place.root / "seed-0", place.root / f"decides-{num_choices}")
    posed.save(folder)
    artifacts = Artifacts(open_store(str(place.root / "store")))
    name = f"adapter-decides-{num_choices}"
    artifacts.promote(artifacts.register(name, folder, base=artifacts.find("adapter-a").base).ref, "production")
    wait_until(lambda: name in [card.id for card in client.models.list()], "the adapter")

    (answer,) = client.decisions.create(model=name, input="A trawler.", questions=[posed.to_request()]).answers
    model = PeftModel.from_pretrained(load_plain(place.model).float(), folder)
    expected = compute_probabilities(model, place.tokenizer, posed, "A trawler.", temperature=2.0)
    assert [item.probability for item in answer.probabilities] == pytest.approx(expected, rel=1e-3)


def test_decisions_of_an_untuned_model_equal_those_of_transformers(client, place):
    posed = pose_question(place.tokenizer, Question("Is it a boat?", (True, False)))
    questions = [{"type": "predicate", "instructions": posed.instructions}]
    (answer,) = client.decisions.create(model=BASE, input="A trawler.", questions=questions).answers
    expected = compute_probabilities(load_plain(place.model).float(), place.tokenizer, posed, "A trawler.")
    assert answer.probability == pytest.approx(expected[0], rel=1e-3)


def test_greedy_text_and_token_counts_equal_pefts_also_in_one_batch(client, place):
    names = ["adapter-a", BASE, "adapter-b"] * 2
    with ThreadPoolExecutor(len(names)) as pool:
        replies = list(pool.map(lambda name: chat(client, name), names))
    found = [(reply.choices[0].message.content, reply.usage.completion_tokens) for reply in replies]
    assert found == [place.expected[name] for name in names]
    stopped = chat(client, logit_bias={str(place.tokenizer.eos_token_id): 100})
    assert (stopped.choices[0].finish_reason, stopped.usage.completion_tokens) == ("stop", 1)


@pytest.mark.parametrize("choice", ["required", {"type": "function", "function": {"name": "time"}}])
def test_forced_and_named_tool_calls(client, choice):
    reply = chat(client, tools=TOOLS, tool_choice=choice, parallel_tool_calls=False, max_tokens=100).choices[0]
    (call,) = reply.message.tool_calls
    assert call.function.name in (("weather", "time") if choice == "required" else ("time",))
    assert json.loads(call.function.arguments) in ({"city": "Paris"}, {"city": "Rome"})


def test_strict_function_allows_text_and_constrains_a_call(client):
    strict = [{"type": "function", "function": {"name": "weather", "parameters": SCHEMA, "strict": True}}]
    assert chat(client, tools=strict).choices[0].message.content
    fields = {"tool_choice": "required", "max_tokens": 100, "parallel_tool_calls": False}
    (call,) = chat(client, tools=strict, **fields).choices[0].message.tool_calls
    assert json.loads(call.function.arguments) in ({"city": "Paris"}, {"city": "Rome"})


def test_json_schema_bounds_whitespace(client, place):
    (newline,) = place.tokenizer.encode("\n", add_special_tokens=False)
    response_format = {"type": "json_schema", "json_schema": {"name": "place", "schema": SCHEMA}}
    reply = chat(client, "adapter-a", response_format=response_format, logit_bias={str(newline): 30}, max_tokens=120)
    assert json.loads(reply.choices[0].message.content)["city"] in ("Paris", "Rome")


def test_adapter_above_the_rank_is_not_listed_and_its_error_has_no_path(client):
    assert {model.id for model in client.models.list()} >= {BASE, "adapter-a", "adapter-b"}
    assert not any("wide" in model.id for model in client.models.list())
    with pytest.raises(openai.NotFoundError) as caught:
        chat(client, "adapter-wide")
    assert "/" not in caught.value.body["message"]


def test_server_is_reachable_only_through_its_private_folder(client, place):
    processes = list_processes(*list_servers(place.model))
    folder = Path(processes[0].environ()["VLLM_RPC_BASE_PATH"])
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700 and (folder / "http.sock").is_socket()
    listening = {one.pid: [c for c in one.net_connections() if c.status == psutil.CONN_LISTEN] for one in processes}
    assert listening[processes[0].pid] == []
    assert all(ip_address(one.laddr.ip).is_loopback for sockets in listening.values() for one in sockets)


def test_promotion_under_load_loses_no_request(ray_cluster, url, place):
    old, _ = place.expected["adapter-b"]
    with Load(url, ("adapter-b",), at_once=2, max_tokens=NUM_NEW, messages=MESSAGES, rest_s=0.5) as load:
        load.wait_for(2)
        place.promote("adapter-b", seed=7)
        wait_until(lambda: load.outcomes[-1].text != old, "the promoted version")
    new, _ = place.expected["adapter-b"]
    assert {(outcome.text, outcome.error) for outcome in load.outcomes} == {(old, ""), (new, "")}


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_failed_server_is_replaced_and_requests_without_a_token_wait(client, url, place, number):
    processes = list_processes(*list_servers(place.model))
    endless = {"logit_bias": {str(place.tokenizer.eos_token_id): -100}, "max_tokens": 400}
    with ThreadPoolExecutor(1) as pool, chat(client, "adapter-a", stream=True, **endless) as running:
        next(chunk for chunk in running if chunk.choices[0].delta.content)
        processes[0].send_signal(number)
        waiting = pool.submit(chat, client, "adapter-b")
        with pytest.raises(openai.APIError):
            list(running)
        wait_until(lambda: httpx.get(f"{url}/ready", timeout=300).status_code == 503, "the replica's removal")
        assert waiting.result().choices[0].message.content == place.expected["adapter-b"][0]
    assert have_ended(processes) and len(list_servers(place.model)) == 1
