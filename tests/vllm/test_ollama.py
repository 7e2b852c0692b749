"""A real Ollama, with an exported Modelfile, writes the model's own prompts and gives its greedy answers."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from contextlib import closing
from itertools import pairwise, product
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import torch
from peft import PeftModel

from lmray.inference.engines._remote.process import ServerProcess
from lmray.models.call import ModelCall
from lmray.models.exporting.export import export
from lmray.models.exporting.modelfile import make_go_template, render_modelfile
from lmray.models.loading.load import load_model, load_tokenizer
from lmray.models.loading.source import find_model
from lmray.models.templates.qwen import Qwen
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port
from lmray.testing.tiny import CHATML
from tests.contracts.test_export_calls import adapter, base, register, write  # noqa: F401
from tests.vllm.adapters import MODEL, save_adapter

pytestmark = pytest.mark.slow

INSTALLED = Path(__file__).parents[2] / ".venv" / "ollama" / "bin"
NUM_TOKENS = 16
TEXTS = {"system": "Be brief.", "user": "Name three fruits.", "assistant": "Hello! Ask me.", "tool": '{"fruit": "fig"}'}
ORDERS = [
    roles
    for length in range(1, 4)
    for roles in product(TEXTS, repeat=length)
    if not any(one == other != "tool" for one, other in pairwise(roles))  # Ollama joins those into one message
]


@pytest.fixture
def ollama(tmp_path):
    """A server on loopback with its own home, which contacts nobody: `chat` and `create` call it."""
    if (program := shutil.which("ollama", path=INSTALLED) or shutil.which("ollama")) is None:
        pytest.skip("needs `ollama`: `make test-vllm` installs it")
    url = f"http://127.0.0.1:{free_port()}"
    environment = {"PATH": os.defpath, "HOME": str(tmp_path), "OLLAMA_HOST": url, "OLLAMA_NO_CLOUD": "1"}
    environment["OLLAMA_MODELS"] = str(tmp_path / "models")

    def create(name: str, modelfile: Path) -> None:
        subprocess.run([program, "create", name, "--file", modelfile], env=environment, check=True, capture_output=True)

    def run_readme(folder: Path) -> str:
        """Runs the README's commands for Ollama, and returns what the last one prints."""
        for line in re.findall(r"^ollama .*", (folder / "README.md").read_text(encoding="utf-8"), re.MULTILINE):
            command = [program, *shlex.split(line)[1:]]
            done = subprocess.run(command, env=environment, cwd=folder, check=True, capture_output=True, input=b"")
        return done.stdout.decode()

    def chat(name: str, messages: list[dict[str, str]], **fields):
        options = {"temperature": 0, "num_predict": NUM_TOKENS, "num_ctx": 512, "num_thread": 1}
        body = {"model": name, "messages": messages, "stream": False, "options": options, **fields}
        return client.post("/api/chat", json=body).json()

    with (
        closing(ServerProcess([program, "serve"], environment, name="Ollama")) as server,
        httpx.Client(base_url=url, trust_env=False, timeout=300) as client,
    ):
        server.wait_until_healthy(url, 120)
        yield SimpleNamespace(create=create, chat=chat, run_readme=run_readme)
    shutil.rmtree(tmp_path / "models")


def make_messages(roles) -> list[dict[str, str]]:
    return [{"role": role, "content": TEXTS[role]} for role in roles]


def render(tokenizer, messages) -> str:
    """The model's own prompt. A final assistant message is continued."""
    if messages[-1]["role"] == "assistant":
        return tokenizer.apply_chat_template(messages, tokenize=False, continue_final_message=True)
    return tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)


def assert_same_prompts(ollama, name: str, tokenizer) -> None:
    for messages in map(make_messages, ORDERS):
        reply = ollama.chat(name, messages, _debug_render_only=True)
        assert reply.get("_debug_info", reply).get("rendered_template", reply) == render(tokenizer, messages)


def test_prompts_and_greedy_answers_are_the_models_own(ollama, tmp_path):
    base, adapter = find_model(MODEL), save_adapter(tmp_path / "adapter", seed=1, r=4)  # noqa: F811
    artifacts = Artifacts(open_store())
    artifacts.register("tuned", adapter, base={"source": MODEL, "revision": base.revision, "digest": base.digest})
    export(artifacts, artifacts.find("tuned"), tmp_path / "export", "gguf", gguf_type="f32")
    ollama.create("tuned", tmp_path / "export" / "Modelfile")
    tokenizer = load_tokenizer(base.folder)
    assert_same_prompts(ollama, "tuned", tokenizer)

    model = PeftModel.from_pretrained(load_model(base.folder, "float32"), adapter)
    for roles in (["user"], ["system", "assistant", "user"], ["user", "assistant", "tool"], ["user", "assistant"]):
        messages = make_messages(roles)
        ids = torch.tensor([tokenizer.encode(render(tokenizer, messages), add_special_tokens=False)])
        output = model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=NUM_TOKENS, do_sample=False)
        expected = tokenizer.decode(output[0, ids.shape[1] :], skip_special_tokens=True)
        reply = ollama.chat("tuned", messages)
        assert (reply["message"]["content"], reply["prompt_eval_count"]) == (expected, ids.shape[1]), roles

    def replace_template(template: str) -> None:
        tokenizer.chat_template = template
        (tmp_path / "Modelfile").write_text(f'FROM tuned\nTEMPLATE """{make_go_template(tokenizer)}"""\n')
        ollama.create("other", tmp_path / "Modelfile")

    replace_template(Qwen.text)  # groups tool messages in a user turn
    assert_same_prompts(ollama, "other", tokenizer)
    replace_template("{{ raise_exception('no') if messages[0].role == 'assistant' }}" + CHATML)
    assert "does not allow this order" in ollama.chat("other", make_messages(["assistant", "user"]))["error"]


@pytest.mark.parametrize("message", ["Be brief.", 'Read what follows """ and\u3000this.'])
def test_the_readme_gets_the_system_message_and_the_greedy_answer(message, ollama, adapter, base, write):  # noqa: F811
    ModelCall(decoding="greedy", system_message=message).save(adapter)
    register(adapter, base)
    folder = write("gguf")
    with open(folder / "Modelfile", "a") as file:  # this model never stops
        file.write("PARAMETER num_predict 4\nPARAMETER num_thread 1\n")
    printed = ollama.run_readme(folder)

    tokenizer = load_tokenizer(base)
    messages = [{"role": "system", "content": message}, {"role": "user", "content": "<INPUT>"}]
    ids = torch.tensor([tokenizer.encode(render(tokenizer, messages), add_special_tokens=False)])
    model = PeftModel.from_pretrained(load_model(base, "float32"), adapter)
    output = model.generate(ids, max_new_tokens=4, do_sample=False, repetition_penalty=1.0)
    assert printed.strip() == tokenizer.decode(output[0, ids.shape[1] :])
    for asked, whole in ((messages[1:], messages), (make_messages(["system", "user"]),) * 2):
        reply = ollama.chat("tuned", asked, _debug_render_only=True)
        assert reply["_debug_info"]["rendered_template"] == render(tokenizer, whole)

    (folder / "chat_template.jinja").write_text("{{ messages[-1].content }}")
    (folder / "Modelfile").write_text(render_modelfile(folder, "tuned.gguf"))
    ollama.create("other", folder / "Modelfile")
    assert "llama-server" in ollama.chat("other", messages)["error"]
