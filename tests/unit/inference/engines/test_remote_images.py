"""Images, and adapters that vLLM would ignore, with the engines `openai` and `vllm` and a fake server."""

from __future__ import annotations

import base64
import sys
from dataclasses import replace
from hashlib import sha256
from io import BytesIO

import PIL.Image
import pytest
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from lmray.errors import ArtifactError, DataError, RemoteError
from lmray.inference.engines._images import ImageTokens
from lmray.inference.engines._remote.images import collapse_images, make_data_url
from lmray.inference.engines._vllm.launch import list_arguments
from lmray.inference.engines.base import Placement, Request, SamplingParams
from lmray.inference.engines.openai import Openai
from lmray.inference.engines.vllm import Vllm
from lmray.models.loading.adapter_folder import WEIGHTS
from lmray.models.loading.load import load_empty_model, load_tokenizer
from lmray.models.vision.image import read_image
from lmray.models.vision.processor import get_image_processor
from lmray.testing.families import PROCESSORS, tiny_family_folder
from lmray.testing.listening import listening
from tests.unit.inference.engines.families import (
    generate_plain,
    load_plain,
    make_image,
    make_inputs,
    make_request,
    save_adapter,
)
from tests.unit.inference.engines.remote import Scripted, chunk, events, run
from tests.unit.inference.engines.vllm_server import NAME, VllmServer

A, B = make_image(1), make_image(2)
EXPERTS = ["experts.gate_up_proj", "experts.down_proj"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tiny_family_folder(tmp_path_factory.mktemp("llava"), "llava")


@pytest.fixture(scope="module")
def server(folder):
    fake = VllmServer(folder, ())
    with listening(fake.app()) as url:
        yield fake, url


@pytest.fixture(scope="module")
def asked(folder) -> Request:
    return make_request("a", make_inputs(folder, "llava", [A]), images=[A])


def ask(url: str, folder, request: Request, **changes):
    model, tokenizer = load_empty_model(folder), load_tokenizer(folder)
    return run(url, model, lambda engine: events(engine, request), tokenizer, **changes)


def test_images_reach_the_server_as_data_urls_and_get_their_own_answers(server, folder, asked):
    fake, url = server
    for image in (A, B):
        answer = ask(url, folder, replace(asked, images=(image,), cache_salt="tenant"))
        expected = generate_plain(load_plain(folder), make_inputs(folder, "llava", [image]))
        assert [event.token_id for event in answer] == expected
        data_url = f"data:image/png;base64,{base64.b64encode(image.read_bytes()).decode()}"
        assert fake.bodies[-1]["content_parts"] == [{"type": "image_url", "url": data_url}]
        assert fake.bodies[-1]["cache_salt"] == sha256(b"tenant").hexdigest()


def test_log_probabilities_come_with_images(server, folder, asked):
    first, _ = ask(server[1], folder, replace(asked, sampling=SamplingParams(2, logprobs=2, prompt_logprobs=0)))
    assert first.logprob.top[0] == (first.token_id, first.logprob.logprob) and len(first.logprob.top) == 2
    assert [one and one.token_id for one in first.prompt_logprobs] == [None, *asked.prompt_ids[1:]]


def test_named_log_probabilities_come_with_images_although_the_route_cuts_them_off(server, folder, asked):
    named = tuple(range(100, 130))
    (event,) = ask(server[1], folder, replace(asked, sampling=SamplingParams(1, logprob_token_ids=named)))
    assert event.token_id not in named
    assert sorted(token_id for token_id, _ in event.logprob.top) == list(named)


def test_requests_that_would_be_answered_blind_are_not_sent(server, folder, asked):
    fake, url = server
    num_sent = len(fake.bodies)
    for images in ((), (A, B)):
        with pytest.raises(DataError, match=f"16 image tokens and {len(images)} image"):
            ask(url, folder, replace(asked, images=images))
    with pytest.raises(DataError, match="tokens: ids"):
        ask(url, folder, asked, tokens="text")
    assert len(fake.bodies) == num_sent
    assert not Openai(url=url, model=NAME, tokens="text").supports_images


def test_server_without_the_route_or_with_another_prompt_is_an_error(folder, asked):
    with listening(Scripted().app()) as url, pytest.raises(RemoteError, match="--enable-scale-out"):
        ask(url, folder, asked)
    scripted = Scripted(chunk(token_ids=[5], finish_reason="length", prompt_token_ids=[5, 6]))
    app = scripted.app()
    app.add_api_route("/inference/v1/generate", scripted.complete, methods=["POST"])
    with listening(app) as url, pytest.raises(RemoteError, match="another prompt: 2 tokens"):
        ask(url, folder, asked)


@pytest.mark.parametrize(
    "family", ["gemma3", *(pytest.param(name, marks=pytest.mark.slow) for name in ("gemma4", "idefics3", "qwen3_vl"))]
)
def test_collapsed_prompt_is_the_one_that_the_template_wrote(family, tmp_path):
    folder = tiny_family_folder(tmp_path, family)
    tokenizer = load_tokenizer(folder)
    if family == "gemma3":  # its real vocabulary has these
        tokenizer.add_tokens(["\n\n", "\n\n\n", "\n\n\n\n"])
        tokenizer.save_pretrained(folder)
    images, text = (A, make_image(3, (64, 32)), B), "user\n{0}{0}and{0}\nwhy?".format(PROCESSORS[family].image)
    ids = tokenizer.encode(get_image_processor(tokenizer).expand(text, images), add_special_tokens=False)
    request = Request("a", tuple(ids), SamplingParams(1), images=images)
    collapsed = collapse_images(request, ImageTokens(load_empty_model(folder)))
    assert collapsed == tokenizer.encode(text, add_special_tokens=False)


def test_rotated_image_is_sent_upright():
    file, exif = BytesIO(), PIL.Image.Exif()
    exif[0x0112] = 6
    make_image(1, (8, 4)).decode().save(file, "JPEG", exif=exif)
    image = read_image(file.getvalue(), "a test")
    sent = PIL.Image.open(BytesIO(base64.b64decode(make_data_url(image).removeprefix("data:image/png;base64,"))))
    assert (sent.size, sent.tobytes(), dict(sent.getexif())) == ((4, 8), image.decode().tobytes(), {})


def test_vllm_gets_the_image_route_and_fetches_nothing(folder):
    config = Vllm(python=sys.executable, arguments=("--limit-mm-per-prompt.image=2",))
    command = list_arguments(config, load_empty_model(folder), Placement())
    assert "--enable-scale-out" in command and "--limit-mm-per-prompt" not in command
    assert command[command.index("--allowed-media-domains") + 1].endswith(".invalid")


def test_adapter_on_the_tower_is_refused_unless_that_part_is_untrained(server, folder, tmp_path):
    adapter, model = save_adapter(folder, tmp_path, 0, target_modules=["q_proj"]), load_empty_model(folder)
    with pytest.raises(ArtifactError, match="adapts the tower"):
        Vllm(max_length=64).check(model, {"a": adapter})
    with pytest.raises(ArtifactError, match="merged: true"):
        run(server[1], model, lambda engine: engine.add_adapter("a", adapter))
    tensors = load_file(adapter / WEIGHTS)
    save_file({key: t * ("vision" not in key or "lora_A" in key) for key, t in tensors.items()}, adapter / WEIGHTS)
    Vllm(max_length=64).check(model, {"a": adapter})


def test_adapter_on_experts_is_accepted_only_in_the_form_that_vllm_applies(tmp_path):
    folder, config = tiny_family_folder(tmp_path / "model", "qwen3_moe"), Vllm(max_length=64, python=sys.executable)
    model, settings = load_empty_model(folder), {"target_modules": ["q_proj"]}
    half = save_adapter(folder, tmp_path / "half", 0, target_parameters=EXPERTS[1:], **settings)
    with pytest.raises(ArtifactError, match="down_proj, which vLLM does not apply"):
        config.check(model, {"a": half})
    adapter = save_adapter(folder, tmp_path / "a", 0, target_parameters=EXPERTS, **settings)
    config.check(model, {"a": adapter})
    assert "--enable-mixed-moe-lora-format" in list_arguments(config, model, Placement())
    fake = VllmServer(folder, ())
    with listening(fake.app()) as url:
        run(url, load_empty_model(folder), lambda engine: engine.add_adapter("a", adapter))
    assert fake.last_load["is_3d_lora_weight"]


@pytest.mark.slow
def test_adapter_with_text_only_keys_is_loaded_from_its_converted_copy(tmp_path):
    folder, old = tiny_family_folder(tmp_path / "model", "qwen3_5"), tmp_path / "old"
    get_peft_model(AutoModelForCausalLM.from_pretrained(folder), LoraConfig(target_modules=["q_proj"])).save_pretrained(
        old
    )
    fake, model = VllmServer(folder, ()), load_empty_model(folder)
    with listening(fake.app()) as url:
        run(url, model, lambda engine: engine.add_adapter("a", old))
        with pytest.raises(ArtifactError, match="keys of a text-only model"):
            run(url, model, lambda engine: engine.add_adapter("a", old), adapters="{name}")
    assert all(".language_model." in key for key in load_file(f"{fake.last_load['lora_path']}/{WEIGHTS}"))
