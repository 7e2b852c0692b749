"""From rows with images to batches: the processor's ids, the loss mask, truncation, and the plan."""

from __future__ import annotations

import json
from copy import copy
from functools import partial

import numpy as np
import PIL.Image
import pytest

from lmray.data.base import Example
from lmray.data.batching.batch import collate
from lmray.data.chat.contents import IMAGE_MARK, to_content_parts
from lmray.data.chat.template import add_template_shims, render
from lmray.data.tokenization.table import IGNORED, ImageCounts
from lmray.data.tokenization.tokenize import encode_prompt, tokenize_all, tokenize_example
from lmray.errors import DataError
from lmray.job import TrainJob, load
from lmray.models.loading.load import load_tokenizer
from lmray.models.templates.chatml import Chatml
from lmray.models.vision.image import read_image
from lmray.models.vision.processor import get_image_processor, load_processor
from lmray.new.train import scaffold_train_job
from lmray.testing.families import NEEDS_TORCHVISION, PROCESSORS, make_image_bytes, tiny_family_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.train.choices import choose_values
from lmray.train.planning.data_facts import describe_images, preview, summarize_data
from lmray.train.planning.prepare import prepare_training

A, B = read_image(make_image_bytes(0), "a"), read_image(make_image_bytes(1, (64, 32)), "b")
FAMILIES = [
    family for family in PROCESSORS if family not in NEEDS_TORCHVISION and not family.startswith(("qwen3_5", "qwen4"))
]
"""Qwen3.5 has the processor of Qwen3-VL."""


def user(text, *images):
    return {"role": "user", "content": text.replace("@", IMAGE_MARK), **({"images": images} if images else {})}


def assistant(text):
    return {"role": "assistant", "content": text}


CHAT = (user("@What?", A), assistant("One."), user("And @@ here?", B, A), assistant("Two."))


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    return {family: tiny_family_folder(tmp_path_factory.mktemp(family), family) for family in FAMILIES}


@pytest.fixture(scope="module")
def tokenizers(folders):
    return {family: load_tokenizer(folder) for family, folder in folders.items()}


def with_template(tokenizer, template):
    tokenizer = copy(tokenizer)
    tokenizer.chat_template = template
    return tokenizer


def decode_labels(tokenizer, example):
    return tokenizer.decode(example.labels[example.labels != IGNORED])


@pytest.mark.parametrize("family", FAMILIES)
def test_ids_are_the_processors_and_only_answers_are_supervised(folders, tokenizers, family):
    tokenizer, processor = tokenizers[family], load_processor(folders[family])
    for messages in (CHAT, (user("What?"), assistant("One."), user("And?"), assistant("Two."))):
        example = tokenize_example(tokenizer, Example(messages, "x:1"))
        text = tokenizer.apply_chat_template(list(map(to_content_parts, messages)), tokenize=False)
        images = [[image.decode() for image in example.images]] if example.images else None
        expected = list(processor(text=[text], images=images, add_special_tokens=False)["input_ids"][0])
        assert example.input_ids.tolist() == expected[:-1]  # without the line break after the last turn
        assert decode_labels(tokenizer, example) == "One.<|im_end|>Two.<|im_end|>"
        prompt = encode_prompt(tokenizer, messages[:-1])
        assert list(prompt) == expected[: len(prompt)]


@pytest.mark.parametrize("family", FAMILIES)
def test_image_tokens_are_never_supervised(tokenizers, family):
    tokenizer = tokenizers[family]
    example = tokenize_example(tokenizer, Example(CHAT, "x:1", assistant_only_loss=False))
    plain = [{"role": turn["role"], "content": turn["content"].replace(IMAGE_MARK, "")} for turn in CHAT]
    assert decode_labels(tokenizer, example).split() == render(tokenizer, plain, as_prompt=False).split()


@pytest.mark.parametrize("family", ["qwen3_vl", "idefics3"])
def test_string_only_template_gets_the_placeholder(tokenizers, family):
    chatml = with_template(tokenizers[family], Chatml.text)
    assert encode_prompt(chatml, CHAT[:-1]) == encode_prompt(tokenizers[family], CHAT[:-1])


@pytest.mark.parametrize("family", ["llava", "gemma3"])
def test_shims_work_with_parts(tokenizers, family):
    template = tokenizers[family].chat_template.replace("in messages", "in messages if message['role'] != 'system'")
    tokenizer = with_template(tokenizers[family], template)
    add_template_shims(tokenizer, {"system"})
    ids = encode_prompt(tokenizer, [{"role": "system", "content": "Be brief."}, CHAT[0]])
    assert ids == encode_prompt(tokenizers[family], [user("Be brief.\n\n@What?", A)])


def test_typed_placeholder_and_mark_stay_text(tokenizers):
    tokenizer = tokenizers["llava"]
    messages = (user("<image> @"), assistant("<image>"), user("@<image>", A), assistant("Two."))
    ids = tokenize_example(tokenizer, Example(messages, "x:1")).input_ids
    assert np.count_nonzero(ids == tokenizer.convert_tokens_to_ids("<image>")) == 16
    assert f"<image> {IMAGE_MARK}" in tokenizer.decode(ids)


def test_placeholder_in_plain_text_is_refused_beside_images(tokenizers):
    text, options = Example((), "x:2", text="an <image> tag"), {"max_length": 256, "over_long": "drop"}
    assert len(tokenize_all(tokenizers["llava"], [text], **options).examples) == 1
    with pytest.raises(DataError, match="x:2: has `<image>` in its text"):
        tokenize_all(tokenizers["llava"], [text, Example(CHAT, "x:1")], **options)


@pytest.mark.parametrize("family", ["qwen3_vl", "idefics3"])
def test_truncation_never_cuts_inside_an_image(tokenizers, family):
    tokenizer, example = tokenizers[family], Example(CHAT, "x:1")
    processor, whole, seen = get_image_processor(tokenizer), tokenize_example(tokenizer, example), set()
    first_answer = int(np.flatnonzero(whole.labels != IGNORED)[0])
    for max_length in range(first_answer + 1, len(whole)):
        (cut,) = tokenize_all(tokenizer, [example], max_length=max_length, over_long="truncate").examples
        text = tokenizer.decode(cut.input_ids)
        for image in cut.images:
            written = PROCESSORS[family].image.replace(processor.placeholder, processor.expand_image(image))
            assert written in text
            text = text.replace(written, "", 1)
        assert "image" not in text and "vision" not in text and cut.images == (A, B, A)[: len(cut.images)]
        seen.add(len(cut.images))
    assert seen == {1, 2, 3}


def test_each_sequence_of_an_example_has_its_own_images(tokenizers):
    rewriting = Chatml.text.replace(
        "message['content']", "(message['content'] if loop.last or loop.index != 2 else '')"
    )
    tokenizer = with_template(tokenizers["idefics3"], rewriting)
    table = tokenize_all(tokenizer, [Example(CHAT, "x:1")], max_length=512, over_long="drop").examples
    assert [example.images for example in table] == [(A,), (A, B, A)]
    assert table.image_counts == ImageCounts(4, 2, 4 * 7)
    assert table.filter(np.array([True, False])).image_counts == ImageCounts(1, 1, 7)


@pytest.fixture
def prepare(folders, tmp_path):
    for name, image in (("a.png", A), ("b.png", B)):
        (tmp_path / name).write_bytes(image.read_bytes())

    def prepare(answers, **changes):
        rows = [{"prompt": "What?", "images": own, **answers} for own in (["a.png"], [], ["b.png", "a.png"])]
        path = write_jsonl(tmp_path / "rows.jsonl", rows)
        return prepare_training(tiny_job(folders["idefics3"], path, tmp_path / "store", data__eval=None, **changes))

    return prepare


@pytest.mark.parametrize(
    ("method", "answers", "images"),
    [
        ("sft", {"completion": "It."}, (A, B, A)),
        ("dpo", {"chosen": "It.", "rejected": "No."}, (A, A, B, A, B, A)),
        ("kto", {"completion": "It.", "label": True}, (A, A, B, A, B, A)),
    ],
)
def test_batches_have_the_images_in_order(prepare, method, answers, images):
    for _ in range(2):  # the second time from the cache
        prepared = prepare(answers, method=method)
        assert collate(prepared.sequences[:], pad_token_id=0).images == images
        assert prepared.image_counts == ImageCounts(len(images), 2, 7 * len(images))


def test_processor_settings_change_tokens_and_run_key(prepare):
    prepared = prepare({"completion": "It."})
    tiled = prepare({"completion": "It."}, model__vision={"processor_kwargs": {"do_image_splitting": True}})
    assert tiled.image_counts.num_tokens > prepared.image_counts.num_tokens and tiled.digest != prepared.digest


@pytest.mark.parametrize(("own", "chosen"), [(4096, None), (16_777_216, 1_048_576)])
def test_the_plan_lowers_the_size_of_qwens_images_and_never_raises_it(tmp_path, own, chosen):
    model = tiny_family_folder(tmp_path / "model", "qwen3_vl")
    for path in model.glob("*processor_config.json"):
        path.write_text(path.read_text().replace('"longest_edge": 4096', f'"longest_edge": {own}'))
    (tmp_path / "a.png").write_bytes(make_image_bytes(0))
    rows = [{"prompt": f"What is {number}?", "completion": "It.", "image": "a.png"} for number in range(8)]
    job = TrainJob(name="photos", model=str(model), data=str(write_jsonl(tmp_path / "rows.jsonl", rows)))

    settings = choose_values(job).model.vision.processor_kwargs
    assert settings.get("size", {}).get("longest_edge") == chosen


def test_plan_counts_images_and_the_preview_collapses_them(prepare):
    prepared = prepare({"completion": "It."})
    (line,) = describe_images(summarize_data(prepared, max_length=256))
    assert "3 per epoch" in line and "2 distinct" in line and "21 image tokens" in line
    prompt, answer = preview(prepared, 1)[0]
    assert "[image 32x32: 7 tokens]What?" in prompt.text and answer.text == "It.<|im_end|>"


def test_concat_and_chunk_refuses_images(prepare):
    with pytest.raises(DataError, match=r"rows\.jsonl:1: has an image"):
        prepare({"completion": "It."}, method="pretrain")


@pytest.mark.slow
def test_new_job_for_images_has_a_vision_model_without_tiles(tmp_path):
    folder = tiny_family_folder(tmp_path / "model", "idefics3")
    settings = PROCESSORS["idefics3"].image_settings | {"do_image_splitting": True}
    (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    (tmp_path / "a.png").write_bytes(A.read_bytes())
    (data := tmp_path / "x.csv").write_text("file,question,answer\n" + "".join(f"a.png,Q{n}?,It.\n" for n in range(5)))
    scaffold = scaffold_train_job([str(data)], model=str(folder), name="x")
    (tmp_path / "job.yaml").write_text(scaffold.text)
    job = load(str(tmp_path / "job.yaml"))
    assert job.model.source == str(folder) and job.model.vision.processor_kwargs == {"do_image_splitting": False}
    assert prepare_training(job).image_counts == ImageCounts(5, 1, 35)


def test_an_image_that_the_processor_rejects_is_a_bad_row(folders, tmp_path):
    for name, size in (("a.png", (40, 24)), ("strip.png", (900, 4))):
        PIL.Image.new("RGB", size).save(tmp_path / name)
    rows = [{"prompt": "What?", "completion": f"{n}.", "image": "a.png" if n else "strip.png"} for n in range(30)]
    path = write_jsonl(tmp_path / "rows.jsonl", rows)
    job = partial(tiny_job, folders["qwen3_vl"], path, tmp_path / "store", data__eval=None, data__max_length=1000)
    with pytest.raises(DataError, match=r"(?s)rows\.jsonl:1.*900 x 4"):
        prepare_training(job())
    assert len(prepare_training(job(data__bad_rows="skip")).train.examples) == 29
