"""Batch inference with images, against plain `transformers`."""

from __future__ import annotations

import pyarrow.parquet as pq
import pytest

from lmray.errors import ConfigError, DataError
from lmray.generate.plan import make_plan, output_folder, prepare_generation
from lmray.store.storage.files import write_json
from lmray.testing.families import PROCESSORS, make_image_bytes, tiny_family_folder
from lmray.testing.jobs import tiny_generate_job
from lmray.testing.listening import listening
from tests.unit.evaluate.plain_vision import IMAGES, PlainModel, list_digests, save_adapter, write_image_rows
from tests.unit.generate.conftest import parts, rows_of, texts_of
from tests.unit.inference.engines.vllm_server import NAME, VllmServer


@pytest.mark.parametrize("family", ["idefics3", pytest.param("qwen3_vl", marks=pytest.mark.slow)])
def test_each_row_gets_the_completion_for_its_images_and_adapter(family, run, tmp_path):
    model = tiny_family_folder(tmp_path / "model", family)
    adapter = save_adapter(model, tmp_path / "adapter")
    images, adapters = (*IMAGES, IMAGES[0], ()), [None, None, None, str(adapter), str(adapter), None]
    changes = {"data__adapter": "lora", "output__format": "both", "output__shard_size": 5}
    job = tiny_generate_job(model, write_image_rows(tmp_path, images, lora=adapters), tmp_path / "store", **changes)
    run(job)
    plain = {None: PlainModel(model, tmp_path), str(adapter): PlainModel(model, tmp_path, adapter)}
    tables = [pq.read_table(path) for path in sorted(output_folder(job).glob("*.parquet"))]
    rows = [row for table in tables for row in table.to_pylist()]
    texts = [row["choices"][0]["text"] for row in rows]
    assert texts == [plain[name].generate(names, 8) for name, names in zip(adapters, images, strict=True)]
    assert len({texts[0], texts[1], texts[4]}) == 3
    assert [row["images"] for row in rows] == list_digests(tmp_path, images) and tables[0].schema == tables[1].schema


def test_resume_needs_the_same_images_and_processor(run, tmp_path):
    model = tiny_family_folder(tmp_path / "model", "idefics3")
    job = tiny_generate_job(model, write_image_rows(tmp_path), tmp_path / "store", output__shard_size=1)
    run(job)
    before = parts(job)
    (output_folder(job) / "part-000001.jsonl").unlink()
    run(job)
    assert parts(job) == before and len(set(texts_of(job))) == len(IMAGES)
    assert [row["images"] for row in rows_of(job)] == list_digests(tmp_path)
    (tmp_path / "1.png").write_bytes(make_image_bytes(9))
    with pytest.raises(ConfigError, match="--restart"):
        run(job)
    key = make_plan(job, prepare_generation(job)).run_key
    write_json(model / "preprocessor_config.json", PROCESSORS["idefics3"].image_settings | {"do_normalize": False})
    assert make_plan(job, prepare_generation(job)).run_key != key


def test_plan_refuses_images_for_a_text_model(job, tmp_path):
    with pytest.raises(DataError, match=r"(?s)rows.jsonl:2.*vision-language"):
        prepare_generation(job(data=write_image_rows(tmp_path, [(), ("0.png",)])))


def test_server_gets_the_images_unless_it_takes_only_text(run, tmp_path):
    model, data = tiny_family_folder(tmp_path / "model", "idefics3"), write_image_rows(tmp_path)
    with listening(VllmServer(model, (2,)).app()) as url:
        engine = {"name": "openai", "url": url, "model": NAME, "max_length": 128}
        with pytest.raises(ConfigError, match=r"`openai` does not take images.*rows.jsonl:1"):
            run(tiny_generate_job(model, data, tmp_path / "store", engine=engine | {"tokens": "text"}))
        run(job := tiny_generate_job(model, data, tmp_path / "store", engine=engine))
    plain = PlainModel(model, tmp_path)
    assert texts_of(job) == [plain.generate(names, 8) for names in IMAGES]
