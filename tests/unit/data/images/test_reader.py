"""Rows with images: their layouts, bad rows, digests and cache entries."""

from __future__ import annotations

import base64
import json
import re
import shutil
from io import BytesIO
from pathlib import Path

import datasets
import PIL.Image
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import lmray
from lmray.config.places import cache_root
from lmray.data.caching.digests import hash_splits
from lmray.data.caching.examples import find_duplicates, hash_examples
from lmray.data.chat.contents import IMAGE_MARK
from lmray.data.examples import read_examples
from lmray.data.guessing.guess import has_images, inspect_source
from lmray.data.images.files import to_rows
from lmray.data.mappings.columns import Columns
from lmray.data.prompts import read_prompts
from lmray.data.spec import DataSpec, PromptSpec
from lmray.data.splitting.group_ids import hash_prompt
from lmray.errors import DataError
from lmray.testing.families import make_image_bytes
from lmray.testing.jobs import write_jsonl

A, B = make_image_bytes(0), make_image_bytes(1)
BASE64 = base64.b64encode(A).decode()
PART, TEXT, ANSWER = {"type": "image"}, {"type": "text", "text": "What?"}, {"role": "assistant", "content": "It."}
PAIR = {"prompt": "What?", "completion": "It."}


def user(content, **more):
    return {"role": "user", "content": content, **more}


def llava(text):
    return [{"from": "human", "value": text}, {"from": "gpt", "value": "It."}]


def chat(*parts):
    return {"messages": [user([*parts]), ANSWER]}


@pytest.fixture
def folder(tmp_path):
    (folder := tmp_path / "data").mkdir()
    (folder / "a.png").write_bytes(A)
    (folder / "b.png").write_bytes(B)
    return folder


def read(source, *, data=None, takes_images=True, preferences=False, **fields):
    spec = DataSpec.model_validate({"train": [{"source": str(source), **fields}], **(data or {})})
    return read_examples(spec, takes_images=takes_images, preferences=preferences)


@pytest.fixture
def read_rows(folder):
    return lambda *rows, **options: read(write_jsonl(folder / "rows.jsonl", list(rows)), **options)


def show(messages):
    """Each turn's text, with the names of its images in place of their marks."""
    texts = []
    for turn in messages:
        texts.append(turn["content"])
        for image in turn.get("images", ()):
            texts[-1] = texts[-1].replace(IMAGE_MARK, {A: "[a]", B: "[b]"}[image.read_bytes()], 1)
    return texts


LAYOUTS = {
    "TRL": chat(PART, TEXT) | {"images": ["a.png"]},
    "TRL, prompt and completion": {"prompt": [user([PART, TEXT])], "completion": [ANSWER], "image": "a.png"},
    "no mark": {"messages": [user("What?"), ANSWER], "images": ["a.png"]},
    "LLaMA-Factory": {"messages": [user("<image>What?"), ANSWER], "images": ["a.png"]},
    "LLaVA": {"id": "1", "conversations": llava("<image>\nWhat?"), "image": "a.png"},
    "Alpaca": {"instruction": "<image>What?", "output": "It.", "images": '["a.png"]'},
    "OpenAI": chat({"type": "image_url", "image_url": {"url": f"data:image/png;base64,{BASE64}"}}, TEXT),
    "Anthropic": chat({"type": "image", "source": {"type": "base64", "data": BASE64}}, TEXT),
    "path in a part": chat({"type": "image", "path": "a.png"}, TEXT),
    "on a turn": {"messages": [user("What?", images=["a.png"]), ANSWER]},
    "any column name": PAIR | {"photo": "a.png"},
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_layouts_give_the_same_example_and_prompt(folder, read_rows, name):
    dataset = read_rows(LAYOUTS[name])
    assert show(dataset.train[0].messages) == ["[a]What?", "It."]
    assert dataset.has_images and "images in" in dataset.formats[0]
    assert dataset.findings["unused_columns"].get(str(folder / "rows.jsonl"), ["id"]) == ["id"]
    prompts = read_prompts(PromptSpec(sources=({"source": str(folder / "rows.jsonl")},)), takes_images=True)
    assert prompts[0].prompt.messages == dataset.train[0].prompt and prompts.has_images
    assert dataset.digest == hash_splits((dataset.train, ())) == read_rows(LAYOUTS["TRL"]).digest


def test_several_images_and_text_rows_are_mixed(read_rows):
    turns = [user("<image> or <image>?"), ANSWER, user("And\n<image>"), ANSWER]
    dataset = read_rows(
        {"messages": [user("What does <image> mean?"), ANSWER], "images": []},
        {"messages": turns, "images": ["b.png", "a.png", "b.png"]},
        chat({"type": "text", "text": f"<image> {IMAGE_MARK}"}, PART) | {"images": ["a.png"]},
        {"messages": [user(IMAGE_MARK), ANSWER]},
    )
    assert [show(example.prompt) for example in dataset.train] == [
        ["What does <image> mean?"],
        ["[b] or [a]?", "It.", "And[b]"],
        ["<image> \ufffd[a]"],
        [IMAGE_MARK],
    ]


def test_mark_without_an_image_is_text_only_among_rows_with_parts(read_rows):
    row = {"messages": [user("<image> is a tag."), ANSWER]}
    assert not read_rows(row, LAYOUTS["TRL"]).train[0].images
    with pytest.raises(DataError, match=r"has 0 image\(s\) for 1"):
        read_rows(row, LAYOUTS["LLaMA-Factory"])


def test_image_of_a_dropped_masked_turn_does_not_move_forward(read_rows):
    turns = [user("What?"), ANSWER, user("<image>And?"), ANSWER | {"weight": 0}]
    assert show(read_rows({"messages": turns, "images": ["a.png"]}).train[0].messages) == ["What?", "It."]


def test_prompts_name_an_unread_image_column_and_every_bad_image(folder):
    path = write_jsonl(folder / "x.jsonl", [{"prompt": "What?", "image": f"{name}.png"} for name in "axy"])
    spec = PromptSpec(sources=({"source": str(path)},))
    assert "does not see the column `image`" in read_prompts(spec).formats[0]
    with pytest.raises(DataError, match=r"(?s)x\.jsonl:2.*x\.jsonl:3") as caught:
        read_prompts(spec, takes_images=True)
    assert "bad_rows" not in str(caught.value)


def test_examples_can_be_written_as_rows_again(read_rows):
    (example,) = read_rows(chat(TEXT, PART, TEXT, PART) | {"images": ["b.png", "a.png"]}).train
    assert read_rows({"messages": to_rows(example.messages)}).train[0].messages == example.messages


def test_csv_with_a_path_column_and_an_image_folder(folder, tmp_path):
    (path := tmp_path / "x.csv").write_text("q,a,file\nWhat?,It.,b.png\nWho?,Me.,\n")
    dataset = read(path, mapping={"prompt": "q", "completion": "a", "image": "file"}, image_folder=str(folder))
    assert [show(example.prompt) for example in dataset.train] == [["[b]What?"], ["Who?"]]
    with pytest.raises(DataError, match="column `fiel`: is missing"):
        read(path, mapping={"prompt": "q", "completion": "a", "image": "fiel"})


@pytest.mark.parametrize(
    ("table", "mapping", "prompt"),
    [
        ("file,question,answer\na.png,What?,It.", Columns(prompt="question", completion="answer"), "[a]What?"),
        ("file,text\na.png,It.", Columns(completion="text"), "[a]"),
    ],
)
def test_image_column_is_guessed(folder, table, mapping, prompt):
    (path := folder / "x.csv").write_text(table)
    source = inspect_source(str(path), takes_images=True).source
    assert has_images(str(path)) and source.mapping == mapping.model_copy(update={"image": "file"})
    assert show(read(path, mapping=source.mapping).train[0].messages) == [prompt, "It."]


@pytest.mark.parametrize("ranking", [False, True])
def test_dataset_info_paths_start_from_its_folder(folder, ranking):
    (folder / "sub").mkdir()
    row = {"conversations": llava("<image>What?")[: 2 - ranking], "pics": ["a.png"]}
    write_jsonl(folder / "sub/x.jsonl", [row | {side: {"from": "gpt", "value": side} for side in ("yes", "no")}])
    columns = {"messages": "conversations", "images": "pics", "chosen": "yes", "rejected": "no"}
    entry = {"file_name": "sub/x.jsonl", "formatting": "sharegpt", "ranking": ranking, "columns": columns}
    (folder / "dataset_info.json").write_text(json.dumps({"x": entry}))
    (example,) = read(f"{folder}/dataset_info.json:x", preferences=ranking).train
    assert show(example.prompt) == ["[a]What?"]
    assert (example.rejected and show(example.rejected)) == (["[a]What?", "no"] if ranking else None)


def test_embedded_images_are_stored_once_and_restored(folder):
    rows = [PAIR | {"images": [{"bytes": data, "path": "gone.png"} for data in own]} for own in ([A, B], [], [A])]
    pq.write_table(pa.Table.from_pylist(rows), folder / "x.parquet")
    for _ in range(2):
        dataset = read(folder / "x.parquet")
        assert [show(example.prompt)[0] for example in dataset.train] == ["[a][b]What?", "What?", "[a]What?"]
        assert len({image.source for example in dataset.train for image in example.images}) == 2
        shutil.rmtree(cache_root() / "embedded_images")
    assert next(cache_root().glob("examples/*/rows.jsonl")).stat().st_size < len(A)


def test_hub_images_are_not_decoded_by_the_library(monkeypatch):
    text = datasets.Value("string")
    features = datasets.Features(prompt=text, completion=text, images=datasets.List(datasets.Image()))
    rows = datasets.Dataset.from_list([PAIR | {"images": [{"bytes": A, "path": None}]}], features=features)
    monkeypatch.setattr(datasets, "load_dataset", lambda *_, **__: rows)
    assert show(read("hf:owner/name").train[0].prompt) == ["[a]What?"]


def test_documented_samples_are_read(folder):
    section = Path(lmray.__file__).parents[1].joinpath("docs/data.md").read_text().partition("\n## Images\n")[2]
    samples = re.findall(r"^\| [^|]+ \| `(\{.*\})` \|$", section, re.MULTILINE)
    assert len(samples) >= 6
    for sample in samples:
        (folder / "x.jsonl").write_text(sample.replace("iVBOR...", BASE64))
        assert read(folder / "x.jsonl", preferences="chosen" in sample).train[0].images[0].read_bytes() == A


def make_huge_png():
    PIL.Image.new("1", (10_000, 10_000)).save(file := BytesIO(), "PNG")
    return file.getvalue()


def test_bad_images_are_listed_by_row_or_skipped(folder, read_rows):
    (folder / "cut.png").write_bytes(A[: len(A) // 2])
    (folder / "huge.png").write_bytes(make_huge_png())
    bad = {
        "gone.png does not exist": ("What?", ["gone.png"]),
        "cut.png is truncated": ("What?", ["cut.png"]),
        "10000 x 10000 pixels": ("What?", ["huge.png"]),
        "1 image(s) for 2 image mark(s)": ("<image><image>", ["a.png"]),
        "2 image(s) for 1 image mark(s)": ([PART], ["a.png", "b.png"]),
        "0 image(s) for 1 image mark(s)": ("<image>What?", []),
        "downloads no images": ("What?", ["http://127.0.0.1:9/a.png"]),
        "not valid base64": ("What?", ["data:image/png;base64,!"]),
        "a part `video`": ([{"type": "video"}], []),
    }
    rows = [{"messages": [user(content), ANSWER], "images": images} for content, images in bad.values()]
    for answer, message in (("<image>", "`assistant` has an image"), ([PART], "a part `image`")):
        bad[message] = answer
        rows.append({"messages": [user("Draw."), {"role": "assistant", "content": answer}], "images": ["a.png"]})
    with pytest.raises(DataError) as caught:
        read_rows(*rows, LAYOUTS["TRL"])
    lines = str(caught.value).splitlines()
    for number, message in enumerate(bad, start=1):
        assert any(f"rows.jsonl:{number}:" in line and message in line for line in lines), message
    dataset = read_rows(*rows, LAYOUTS["TRL"], data={"bad_rows": "skip"})
    assert len(dataset.train) == 1 and dataset.skipped_rows.count == len(bad)


@pytest.mark.parametrize("name", ["TRL", "LLaVA", "OpenAI", "on a turn"])
def test_text_model_refuses_images(read_rows, name):
    with pytest.raises(DataError, match="vision-language model"):
        read_rows(LAYOUTS[name], takes_images=False)


@pytest.mark.parametrize(
    ("cell", "options"),
    [
        ("a.png", {"takes_images": False}),
        ("https://example.com/a.png", {"takes_images": False}),
        ("A cat on a mat", {}),
        ("a.png", {"mapping": {"image": False}}),
    ],
)
def test_unrelated_image_column_keeps_the_digest_and_is_named(read_rows, cell, options):
    dataset = read_rows(PAIR | {"image": cell}, **options)
    assert dataset.digest == read_rows(PAIR, takes_images=False).digest and not dataset.has_images
    assert list(dataset.findings["unused_columns"].values()) == [["image"]]


def test_changed_deleted_and_restored_files_are_noticed(folder, read_rows):
    path = write_jsonl(folder / "x.jsonl", [PAIR | {"image": "a.png"}, PAIR | {"image": "b.png"}])

    def read_digests():
        prompts = read_prompts(PromptSpec(sources=({"source": str(path)},)), takes_images=True)
        return read(path).digest, hash_examples(read(path).train), prompts.digest

    before = read_digests()
    (folder / "a.png").write_bytes(make_image_bytes(2))
    assert not set(read_digests()) & set(before)
    (folder / "a.png").unlink()
    with pytest.raises(DataError, match="does not exist"):
        read_digests()
    assert len(read(path, data={"bad_rows": "skip"}).train) == 1
    (folder / "a.png").write_bytes(A)
    assert len(read(path, data={"bad_rows": "skip"}).train) == 2 and read_digests() == before


def test_rows_that_differ_only_in_their_image_are_different(read_rows):
    rows = [PAIR | {"image": name} for name in ("a.png", "b.png") * 2]
    first, second, third, _ = read_rows(*rows).train
    assert hash_prompt(first, None) == hash_prompt(third, None) != hash_prompt(second, None)
    assert find_duplicates([first], [second, third]).tolist() == [False, True]
    dataset = read_rows(*rows, data={"eval": {"split": 0.5, "by_prompt": True}})
    assert len(dataset.train) == len(dataset.eval) == 2 and dataset.findings["overlap"] == 0


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (PAIR | {"image_2": "a.png", "image_1": "b.png", "image_3": None}, [B, A]),
        (PAIR | {"prompt": "<img>b.png</img> or <img>a.png</img>?"}, [B, A]),
        (PAIR | {"prompt": "Is <img>x</img> valid?"}, []),
        (PAIR | {"file_name": "a.png"}, [A]),
    ],
)
def test_more_layouts_are_read(read_rows, row, expected):
    found = read_rows(row)
    assert [image.read_bytes() for image in found.train[0].images] == expected
    assert "unseen_images" not in found.findings


def test_file_urls_are_paths(read_rows, folder):
    (folder / "a b.png").write_bytes(A)
    row = chat({"type": "image", "image": (folder / "a b.png").as_uri()}, TEXT)
    assert read_rows(row).train[0].images[0].read_bytes() == A
    with pytest.raises(DataError, match="by a path or URL"):
        read_rows(row, image_files=False)


@pytest.mark.parametrize(
    ("row", "options", "named"),
    [
        (PAIR | {"before": "a.png", "after": "b.png"}, {}, "`before`, `after`"),
        (PAIR | {"image": "a.png", "mask": "b.png"}, {}, "`mask`"),
        (PAIR | {"file_name": "a.png"}, {"mapping": {"prompt": "prompt", "completion": "completion"}}, "`file_name`"),
        (PAIR | {"photo": "a.png"}, {"takes_images": False}, "`photo`"),
        (PAIR | {"prompt": "<img>a.png</img>"}, {"takes_images": False}, "1 rows"),
        (PAIR | {"prompt": 'See <img alt="" src="a.png">'}, {}, "1 rows"),
        (PAIR | {"prompt": "See ![](a.png)"}, {}, "1 rows"),
    ],
)
def test_images_that_the_model_does_not_see_are_named(read_rows, row, options, named):
    (warning,) = read_rows(row, **options).findings["unseen_images"]
    assert named in warning
