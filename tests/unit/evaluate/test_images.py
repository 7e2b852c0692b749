"""Evaluation with images: results equal plain `transformers`, and pages show the images."""

from __future__ import annotations

import base64
import re
from io import BytesIO
from statistics import mean

import PIL.Image
import pytest

from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.data.base import Example
from lmray.data.chat.contents import IMAGE_MARK
from lmray.errors import ArtifactError, DataError
from lmray.evaluate import program
from lmray.evaluate.completions import CompletionRecord, completions_path, read_completions, save_completions
from lmray.evaluate.page import MAX_SHOWN_IMAGES, render_completions
from lmray.evaluate.review import write_sheet
from lmray.evaluate.thumbnails import MAX_SIDE, save_thumbnails
from lmray.job import EvaluateJob
from lmray.models.vision.image import read_image
from lmray.models.vision.inputs import ImageInputs
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.families import PROCESSORS, make_image_bytes, tiny_family_folder
from lmray.testing.jobs import write_jsonl
from tests.unit.evaluate.plain_vision import (
    CHOICES,
    IMAGES,
    QUESTION,
    PlainModel,
    list_digests,
    save_adapter,
    write_image_rows,
)

NUM_TOKENS = 6
SLOW_FAMILIES = [pytest.param(family, marks=pytest.mark.slow) for family in ("qwen3_5", "gemma3", "gemma4", "llava")]


@pytest.fixture(scope="module")
def vision_model(tmp_path_factory):
    return tiny_family_folder(tmp_path_factory.mktemp("model"), "idefics3")


@pytest.fixture
def job(tmp_path):
    sources = [{"source": str(write_image_rows(tmp_path))}]

    def make(model, *targets, tasks=("loss", "exact_match", "multiple_choice"), train=sources) -> EvaluateJob:
        tree = {
            "kind": "evaluate",
            "name": "images",
            "model": {"source": str(model), "dtype": "float32"},
            "data": {"train": train, "eval": {"sources": sources}, "max_length": 512},
            "targets": list(targets) or [{"label": "base"}],
            "evaluate": {"tasks": list(tasks), "max_new_tokens": NUM_TOKENS},
        }
        return decode(EvaluateJob, Document("test", tree))

    return make


def run(job, tmp_path):
    return program.evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"))


def list_embedded(html: str) -> list[PIL.Image.Image]:
    found = re.findall(r'<img alt="image [^"]*" src="data:image/\w+;base64,([^"]+)"', html)
    return [PIL.Image.open(BytesIO(base64.b64decode(text))) for text in found]


@pytest.mark.parametrize("family", ["idefics3", *SLOW_FAMILIES])
def test_results_equal_plain_transformers(family, job, tmp_path):
    model = tiny_family_folder(tmp_path / "model", family)
    adapter = save_adapter(model, tmp_path / "adapter")
    both = job(model, {"label": "base"}, {"label": "tuned", "adapter": str(adapter)})
    metrics, completions = run(both, tmp_path).details["targets"], read_completions(run_folder(both))
    for label, plain in {"base": PlainModel(model, tmp_path), "tuned": PlainModel(model, tmp_path, adapter)}.items():
        records = completions[label]
        assert [record.answer for record in records] == [plain.generate(names, NUM_TOKENS) for names in IMAGES]
        assert records[0].log_likelihoods != pytest.approx(records[1].log_likelihoods, abs=1e-3)
        for record, names in zip(records, IMAGES, strict=True):
            expected = {choice: sum(plain.score(names, choice)) for choice in CHOICES}
            assert record.log_likelihoods == pytest.approx(expected, abs=1e-4)
        logprobs = [value for names in IMAGES for value in plain.score(names, f"{CHOICES[0]}<|im_end|>")]
        assert metrics[label]["eval.loss"] == pytest.approx(-mean(logprobs), abs=1e-4)
    if family == "idefics3":  # the others' random weights may give two images the same greedy text
        assert completions["base"][0].answer != completions["base"][1].answer


def test_few_shot_examples_bring_their_images(vision_model, job, tmp_path):
    (tmp_path / "shots").mkdir()
    shots = [{"source": str(write_image_rows(tmp_path / "shots", [("2.png", "1.png"), ("2.png",)]))}]
    few_shot = job(vision_model, {"label": "base", "num_fewshot": 1}, tasks=["f1", "multiple_choice"], train=shots)
    run(few_shot, tmp_path)
    record, plain = read_completions(run_folder(few_shot))["base"][1], PlainModel(vision_model, tmp_path)
    assert record.answer == plain.generate(IMAGES[1], NUM_TOKENS, [("2.png",)])
    assert record.log_likelihoods["cat"] == pytest.approx(sum(plain.score(IMAGES[1], "cat", [("2.png",)])), abs=1e-4)


def test_tower_runs_once_per_image_and_pages_need_no_data(vision_model, job, tmp_path, monkeypatch):
    encode, encoded = ImageInputs._encode, []
    monkeypatch.setattr(ImageInputs, "_encode", lambda *args: encoded.append(args[-1]) or encode(*args))
    both = job(vision_model, {"label": "base"}, {"label": "same"})
    run(both, tmp_path)
    assert len(encoded) == 3
    folder, digests = run_folder(both), list_digests(tmp_path)
    records = read_completions(folder)["base"]
    assert [list(record.images) for record in records] == digests
    assert [record.prompt for record in records] == ["<image>" * len(names) + QUESTION for names in IMAGES]
    for path in tmp_path.glob("*.png"):
        path.unlink()
    write_sheet(folder, folder / "sheet.html")
    for name in ("comparison.html", "sheet.html"):
        html = (folder / name).read_text(encoding="utf-8")
        assert re.findall(r'alt="image \d, (\w+)"', html) == [digest[:12] for own in digests for digest in own]
        assert len(list_embedded(html)) == 4 and IMAGE_MARK not in html and "&lt;image&gt;what &lt;b&gt;" in html


def test_interrupted_evaluation_notices_a_replaced_image(vision_model, job, tmp_path, monkeypatch):
    choices = job(vision_model, tasks=["multiple_choice"])
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(program, "save_completions", lambda *_: 1 / 0)
        run(choices, tmp_path)
    (tmp_path / "1.png").write_bytes((tmp_path / "0.png").read_bytes())
    run(choices, tmp_path)
    first, second, *_ = read_completions(run_folder(choices))["base"]
    assert second.log_likelihoods == pytest.approx(first.log_likelihoods, abs=1e-4)


def test_text_model_is_refused_with_the_row(tiny_model, job):
    with pytest.raises(DataError, match=r"(?s)rows.jsonl:1.*vision-language"):
        program.prepare_evaluation(job(tiny_model))


def test_image_column_that_a_text_model_cannot_read_is_named(tiny_model, job, tmp_path, capsys):
    unmarked = job(tiny_model)
    write_jsonl(
        tmp_path / "rows.jsonl", [{"prompt": "what?", "completion": "cat", "choices": CHOICES, "image": "0.png"}]
    )
    program.prepare_evaluation(unmarked)
    assert "column `image` is unused" in capsys.readouterr().err


def test_target_with_another_processor_is_refused(vision_model, job, tmp_path):
    other = tiny_family_folder(tmp_path / "other", "idefics3")
    write_json(other / "preprocessor_config.json", PROCESSORS["idefics3"].image_settings | {"do_image_splitting": True})
    with pytest.raises(ArtifactError, match=r"(?s)process images.*processor_kwargs"):
        program.prepare_evaluation(job(vision_model, {"label": "base"}, {"label": "other", "model": str(other)}))


def test_review_refuses_targets_that_saw_different_images(tmp_path):
    for label in ("base", "tuned"):
        save_completions(
            [CompletionRecord("<image>", "cat", "cat", images=(label,))], completions_path(tmp_path, label)
        )
    with pytest.raises(ArtifactError, match="different prompts"):
        write_sheet(tmp_path, tmp_path / "sheet.html")


def test_thumbnails_are_small_and_few(tmp_path):
    sizes = [(1024, 512), *[(8, 8)] * MAX_SHOWN_IMAGES]
    images = tuple(read_image(make_image_bytes(seed, size, "BMP"), "test") for seed, size in enumerate(sizes))
    turns = [{"role": "user", "content": IMAGE_MARK * len(images), "images": images}]
    turns += [{"role": role, "content": "x"} for role in ("assistant", "user", "assistant")]
    example = Example(tuple(turns), "f:1")
    record = CompletionRecord.from_example(example)
    assert "no thumbnail" in render_completions(record, [], run=tmp_path)
    save_thumbnails([example], tmp_path)
    html = render_completions(record, [], run=tmp_path)
    large, small, *rest = list_embedded(html)
    assert large.size == (MAX_SIDE, MAX_SIDE // 2) and small.tobytes() == images[1].decode().tobytes()
    assert len(rest) == MAX_SHOWN_IMAGES - 2 and "and 1 more" in html and len(html) < 30_000


@pytest.mark.slow  # the tasks' own tests run them on a text model
@pytest.mark.parametrize("family", ["gemma3", "qwen3_5", "llava"])
def test_text_tasks_run_on_multimodal_checkpoints(family, job, tmp_path):
    tasks = [{"name": "decode_speed", "tokens": 8}, {"name": "refusals", "max_new_tokens": 8}]
    metrics = run(job(tiny_family_folder(tmp_path / "model", family), tasks=tasks), tmp_path).metrics
    assert metrics["eval.decode_tokens_per_s"] > 0 and metrics["eval.refusals"] == 0
