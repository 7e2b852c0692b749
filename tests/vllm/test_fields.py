"""The gateway against vLLM's own request schemas and its reading of `generation_config.json`. No server runs."""

from __future__ import annotations

import json
import subprocess

import pytest
from starlette.testclient import TestClient

from lmray.inference.protocol.sampling_defaults import read_sampling_defaults
from lmray.serve.http.gateway import GatewaySettings, make_app
from lmray.testing.tiny import tiny_tokenizer
from tests.unit.serve.fakes import FakeBackend
from tests.unit.serve.vllm_fields import APPLIED, BODIES, CHAT, HARMLESS, REFUSED, TEXT
from tests.vllm.program import find_vllm

pytestmark = pytest.mark.slow
GENERATION_CONFIG = {
    "do_sample": False,
    "temperature": 0.6,
    "top_p": 0.9,
    "top_k": 50,
    "min_p": 0.05,
    "repetition_penalty": 1.1,
    "presence_penalty": 0.5,
    "frequency_penalty": 0.25,
    "max_new_tokens": 9,
    "max_length": 20,
    "min_new_tokens": 2,
    "typical_p": 0.5,
    "no_repeat_ngram_size": 3,
}
SCRIPT = """
import json, sys
from pathlib import Path
from types import SimpleNamespace

from vllm.config import ModelConfig
from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
from vllm.entrypoints.openai.completion.protocol import CompletionRequest
from vllm.transformers_utils.config import try_get_generation_config

folder, chat, text, bodies, harmless = json.load(sys.stdin)
config = SimpleNamespace(generation_config="auto", override_generation_config={})
config.try_get_generation_config = try_get_generation_config(folder, False).to_diff_dict
found = {"defaults": ModelConfig.get_diff_sampling_param(config)}
for path, kind in ((chat, ChatCompletionRequest), (text, CompletionRequest)):
    request = kind(**bodies[path])
    plain = request.to_sampling_params(8, {})
    with_harmless = kind(**bodies[path], **harmless).to_sampling_params(8, {})
    changed = [name for name in plain.__struct_fields__ if getattr(plain, name) != getattr(with_harmless, name)]
    found[path] = {"body": request.model_dump(mode="json"), "changed": changed}
Path(folder, "found.json").write_text(json.dumps(found))
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fields")
    (folder / "generation_config.json").write_text(json.dumps(GENERATION_CONFIG))
    return folder


@pytest.fixture(scope="module")
def found(folder):
    """What `SCRIPT` finds in vLLM's interpreter."""
    arguments = json.dumps([str(folder), CHAT, TEXT, BODIES, HARMLESS])
    subprocess.run([find_vllm(), "-I", "-c", SCRIPT], input=arguments, text=True, check=True)
    return json.loads((folder / "found.json").read_text())


@pytest.mark.parametrize("path", BODIES)
def test_every_field_is_applied_refused_or_harmless(found, path):
    # Only releases after 0.32 have this field. It labels the tokens with the version of the weights, and changes none.
    fields = found[path]["body"].keys() - {"return_weight_versions"}
    assert sorted(fields) == sorted([*APPLIED[path], *REFUSED[path], *HARMLESS])


@pytest.mark.parametrize("path", BODIES)
def test_harmless_fields_do_not_change_what_vllm_samples(found, path):
    about_delivery = {"routed_experts_prompt_start", "spaces_between_special_tokens", "stream_interval"}
    assert set(found[path]["changed"]) <= about_delivery


@pytest.mark.parametrize("path", BODIES)
def test_every_field_is_accepted_with_vllms_default(found, path):
    client = TestClient(
        make_app(FakeBackend(), tiny_tokenizer(), GatewaySettings("tiny", 256)), base_url="http://127.0.0.1"
    )
    response = client.post(path, json=found[path]["body"])
    assert response.status_code == 200, response.text


def test_sampling_defaults_are_those_of_vllm(found, folder):
    ours = read_sampling_defaults(folder)
    ours["max_tokens"] = ours.pop("max_new_tokens")
    assert ours == found["defaults"]
