"""Images in the native engine, against `generate` with the processor's own inputs."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from peft import PeftModel

from lmray.errors import DataError
from lmray.inference.engines import native
from lmray.inference.engines.base import SamplingParams
from lmray.inference.engines.native import Native
from lmray.models.kinds import get_image_inputs
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.load import load_model
from lmray.models.vision.feature_cache import FeatureCache
from lmray.models.vision.image import read_image
from lmray.testing.families import NEEDS_TORCHVISION, PROCESSORS, make_image_bytes, tiny_family_folder
from tests.families import REFUSED
from tests.unit.inference.engines.families import (
    NUM_NEW,
    generate_plain,
    load_plain,
    make_core,
    make_image,
    make_inputs,
    make_request,
    make_text,
    run,
    save_adapter,
    score,
    score_plain,
)

FAMILIES = [
    pytest.param(family, marks=() if family == "qwen3_vl" else pytest.mark.slow)
    for family in PROCESSORS
    if family not in NEEDS_TORCHVISION and (family, "engine") not in REFUSED
]
A, B, WIDE = make_image(1), make_image(2), make_image(3, (64, 32))
VISION = (
    r".*(vision|visual|projector|connector).*\.(fc1|linear_fc1|linear_1|modality_projection\.proj|embedding_projection)"
)
OPTIONS = {"stop_token_ids": (), "max_new_tokens": NUM_NEW, "batch_size": 4, "threads": 1}


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    return tiny_family_folder(tmp_path_factory.mktemp("llava"), "llava")


@pytest.fixture(scope="module")
def inputs(folder):
    """The inputs for `A`; every image has the same token ids."""
    return make_inputs(folder, "llava", [A])


@pytest.fixture(scope="module")
def answers(folder):
    model = load_plain(folder)
    found = {image: generate_plain(model, make_inputs(folder, "llava", [image])) for image in (A, B)}
    assert found[A] != found[B], "images that do not show prove nothing"
    return found


@pytest.mark.parametrize("family", FAMILIES)
def test_images_text_and_tower_adapters_in_one_batch_equal_generate(family, tmp_path):
    folder = tiny_family_folder(tmp_path / "model", family)
    adapter = save_adapter(folder, tmp_path / "tower", 0, target_modules=VISION)
    models = {None: load_plain(folder), "tower": load_plain(folder, adapter)}
    cases = {"a": ([A], None), "b": ([B], None), "text": ([], None), "two": ([WIDE, A], None), "tower": ([A], "tower")}
    requests, expected = [], {}
    for name, (images, handle) in cases.items():
        inputs = make_inputs(folder, family, images) if images else make_text(5)
        requests.append(make_request(name, inputs, handle, images))
        expected[name] = score_plain(models[handle], inputs)
    core = make_core(folder, {"tower": adapter}, max_prefill_tokens=23)  # chunks end inside images
    assert (core.stats()["forward"] == "paged") == (family in ("idefics3", "llava"))
    assert core.capabilities.supports_images
    outcomes = score(core, requests)
    assert outcomes == expected
    assert expected["b"] != outcomes["a"] != expected["tower"], "images and adapters that do not show prove nothing"


@pytest.mark.parametrize("family", FAMILIES)
def test_generated_image_token_is_an_ordinary_token(family, tmp_path):
    folder = tiny_family_folder(tmp_path, family)
    model, inputs = load_plain(folder), make_inputs(folder, family, [A])
    sampling = SamplingParams(3, logit_bias=((model.config.image_token_id, 1e4),))
    request = replace(make_request("a", inputs, images=[A]), sampling=sampling)
    assert run(make_core(folder), [request]) == {"a": [model.config.image_token_id] * 3}


def test_images_of_one_size_get_their_own_answers_at_once_and_in_turn(way, folder, inputs, answers):
    images, ids = [A, B, A, B, B], make_request("", inputs).prompt_ids
    model = load_model(folder, "float32")
    at_once = native.generate(model, [ids] * 5, images=[(image,) for image in images], **OPTIONS)
    core = make_core(model)
    in_turn = [run(core, [make_request("a", inputs, images=[image])])["a"] for image in images]
    assert at_once == in_turn == [answers[image] for image in images]


def test_bad_images_fail_only_their_requests(way, folder, inputs, answers, tmp_path):
    (tmp_path / "changed.png").write_bytes(make_image_bytes(4))
    changed = read_image(tmp_path / "changed.png", "a test")
    (tmp_path / "changed.png").write_bytes(make_image_bytes(5))
    bad = {
        "16 image tokens and 0 image": make_request("blind", inputs),
        "16 image tokens and 2 image": make_request("two", inputs, images=[A, B]),
        "0 image tokens and 1 image": make_request("unmarked", make_text(5), images=[A]),
        "has changed": make_request("changed", inputs, images=[changed]),
        "an image cannot be used": make_request("cut", inputs, images=[replace(B, source=B.read_bytes()[:200])]),
    }
    core = make_core(folder)
    outcomes = run(core, [make_request("good", inputs, images=[A]), *bad.values()])
    assert outcomes["good"] == answers[A]
    for found, request in bad.items():
        assert isinstance(outcomes[request.id], DataError) and found in str(outcomes[request.id])
    assert run(core, [make_request("next", inputs, images=[B])]) == {"next": answers[B]}


def test_images_in_the_wrong_order_are_refused(tmp_path):
    folder = tiny_family_folder(tmp_path, "qwen3_vl")
    request = make_request("a", make_inputs(folder, "qwen3_vl", [WIDE, A]), images=[A, WIDE])
    assert "image 2 does not have the size" in str(run(make_core(folder), [request])["a"])


def test_text_model_refuses_images(model):
    async def ask() -> None:
        engine = Native(max_length=64).start(model, stop_token_ids=(), threads=1)
        try:
            assert not engine.capabilities.supports_images
            await anext(engine.submit(make_request("a", make_text(5), images=[A])))
        finally:
            await engine.close()

    with pytest.raises(DataError, match="has 2 entries for 1 prompts"):
        native.generate(model, [(5,)], images=[(), ()], **OPTIONS)
    with pytest.raises(DataError, match="takes only text"):
        asyncio.run(ask())


def test_feature_cache_is_used_except_with_a_tower_adapter(way, folder, inputs, answers, tmp_path):
    adapter = save_adapter(folder, tmp_path / "tower", 0, target_modules=VISION)
    model, cache = load_model(folder, "float32"), FeatureCache(tmp_path / "features")
    assert get_image_inputs(model).cache is None
    get_image_inputs(model).cache = cache
    core = make_core(model)
    assert run(core, [make_request("a", inputs, images=[A])]) == {"a": answers[A]}
    cache.put(B.digest, cache.get(A.digest))
    assert run(core, [make_request("b", inputs, images=[B])]) == {"b": answers[A]}
    core.adapters.add("tower", read_adapter_folder(adapter, model))
    expected = generate_plain(load_plain(folder, adapter), inputs)
    assert run(core, [make_request("a", inputs, "tower", [A])]) == {"a": expected} != {"a": answers[A]}


def test_attached_tower_adapter_applies_only_when_named(folder, inputs, answers, tmp_path):
    adapter = save_adapter(folder, tmp_path / "tower", 0, target_modules=VISION)
    model = PeftModel.from_pretrained(load_model(folder, "float32"), adapter)
    arguments = {"prompts": [make_request("", inputs).prompt_ids], "images": [(A,)], **OPTIONS}
    assert native.generate(model, adapter="default", **arguments) == [
        generate_plain(load_plain(folder, adapter), inputs)
    ]
    assert native.generate(model, **arguments) == [answers[A]]


def test_prefix_cache_holds_an_image_for_that_image_only(folder, inputs):
    model, calls = load_model(folder, "float32"), []
    core = make_core(model)
    model.model.vision_tower.register_forward_hook(lambda *_: calls.append(1))
    hits = []
    for image in (A, B, A):
        run(core, [make_request("a", inputs, images=[image])])
        hits.append(core.stats()["prefix_hit_tokens"])
    assert hits == [0, 16, 16 + 48]  # the text before the image; then the image too
    assert len(calls) == 2


def test_preempted_request_is_recomputed_with_its_image(folder):
    model, text = load_plain(folder), "?" * 4
    cases = {str(index): (make_inputs(folder, "llava", [image], text), image) for index, image in enumerate((A, B))}
    core = make_core(folder, max_length=64, cache_tokens=96)
    requests = [make_request(name, inputs, images=[image]) for name, (inputs, image) in cases.items()]
    assert run(core, requests) == {name: generate_plain(model, inputs) for name, (inputs, _) in cases.items()}
    assert core.stats()["preemptions"]
