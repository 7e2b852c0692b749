"""Batch inference on Ray Data: a killed worker, and errors before Ray starts."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file

from lmray.context import Result
from lmray.errors import ArtifactError, ConfigError, Problem
from lmray.generate.plan import make_plan, output_folder, prepare_generation
from lmray.generate.program import generate as generate_program
from lmray.generate.program import generate_in_process
from lmray.on_ray.jobs.absolute_paths import make_paths_absolute
from lmray.on_ray.programs import generate as on_ray
from lmray.on_ray.programs.generate import generate
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import tiny_generate_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.unit.generate.teacher import make_job, read_rows


@pytest.fixture
def job(tiny_model, tmp_path):
    """Makes a job of twelve rows, two to a shard."""
    data = write_jsonl(tmp_path / "質問.jsonl", tiny_rows(12))
    small = {"output__shard_size": 2, "sampling__temperature": 1.0}
    return lambda **changes: tiny_generate_job(tiny_model, data, tmp_path / "store", **{**small, **changes})


def parts(job) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in sorted(output_folder(job).glob("part-*"))}


def kill_a_worker(job, killed: list[int]) -> None:
    """Kills a worker once it has started a shard."""

    def kill() -> bool:
        for path in (run_folder(job) / "shards").glob("*.attempts"):
            with suppress(FileNotFoundError):  # already finished; try another
                _, pid = path.read_text(encoding="utf-8").split()
                os.kill(int(pid), signal.SIGKILL)
                killed.append(int(pid))
                return True
        return False

    wait_until(kill, "a shard that is begun")


@pytest.mark.slow  # tests/unit/generate covers the shards
def test_shards_of_a_killed_worker_are_retried(ray_cluster, job, capfd):
    long = {"sampling__max_tokens": 100, "engine__max_length": 256}
    reference, two = job(name="whole", **long), job(name="two", resources__workers=2, **long)
    generate_program(reference, make_plan(reference, prepare_generation(reference)), generate_in_process)
    killed: list[int] = []
    killer = threading.Thread(target=kill_a_worker, args=(two, killed))
    killer.start()
    result = generate(two)
    killer.join()
    assert killed, "else the test proves nothing"
    assert result.status == "succeeded" and result.metrics["generate.rows"] == 12
    assert parts(two) == parts(reference)
    output = capfd.readouterr()
    assert "rows 12/12" in output.err and "tokens/s" in output.err and "Traceback" not in output.err
    again = generate(two)
    assert again.status == "already-done" and again.metrics == result.metrics
    assert again.details == {"answers": str(output_folder(two)), "digest": result.details["digest"]}


@pytest.mark.slow  # test_cluster covers unwrapping
def test_worker_error_reaches_the_driver(ray_cluster, job, tmp_path, capfd):
    model = tiny_model_folder(tmp_path / "model")
    weights = model / "model.safetensors"
    save_file({**load_file(weights), "model.norm.weight": torch.zeros(7)}, weights, metadata={"format": "pt"})
    with pytest.raises(ArtifactError, match="cannot be loaded") as raised:
        generate(job(name="corrupt", model__source=str(model)), progress=False)
    assert str(model) in raised.value.where and raised.value.hint == "download or convert it again"
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.slow
def test_a_worker_error_keeps_its_class_and_all_its_problems(job, monkeypatch):
    class PluginError(ConfigError):
        pass

    problems = (Problem("engine.a", "is wrong"), Problem("engine.b", "is wrong too", hint="remove it"))
    marker = mock.Mock(check=mock.Mock(side_effect=PluginError.of(problems)))
    plan = mock.Mock()
    batch = on_ray._GenerateActor(job(), plan, os.getcwd(), "attempt", marker)({"shard": [0]})

    indices = mock.Mock(**{"map_batches.return_value.iter_batches.return_value": [batch]})
    monkeypatch.setattr(on_ray.ray.data, "from_items", lambda *_, **__: indices)
    monkeypatch.setattr(on_ray, "offer_workers", lambda *_: nullcontext())
    monkeypatch.setattr(on_ray, "make_data_context", on_ray.DataContext)
    monkeypatch.setattr(on_ray.ray, "init", lambda *_, **__: pytest.fail("Ray started"))
    with pytest.raises(ConfigError) as raised:
        next(on_ray._run_shards(job(), plan, [0], attempt="attempt", marker=marker))
    assert raised.value.problems == problems


def test_preamble_errors_precede_ray_startup(job, monkeypatch):
    monkeypatch.setattr("lmray.on_ray.programs.generate.connect_ray", lambda: pytest.fail("Ray started"))
    one = job(name="one", resources__workers=2)
    generate_program(one, make_plan(one, prepare_generation(one)), generate_in_process)
    assert isinstance(generate(one), Result)
    with pytest.raises(ConfigError, match=r"sampling\.seed: 0 -> 1"):
        generate(job(name="one", sampling__seed=1))


def test_relative_paths_become_absolute(job, tiny_model, tmp_path):
    (tmp_path / "rows.jsonl").touch()
    (tmp_path / "adapter").mkdir()
    relative = {"data__sources": [{"source": "rows.jsonl"}], "adapter": "adapter", "output__folder": "made"}
    moved = make_paths_absolute(job(**relative), folder=tmp_path)
    assert moved.data.sources[0].source == str(tmp_path / "rows.jsonl") and moved.adapter == str(tmp_path / "adapter")
    assert Path(moved.output.folder).is_absolute()
    with pytest.raises(ConfigError, match=r"data\.sources\.0\.source: relative path `gone.jsonl`"):
        make_paths_absolute(job(data__sources=[{"source": "gone.jsonl"}]), folder=tmp_path)


@pytest.mark.slow  # tests/unit/generate covers recipes and filters
def test_synthesis_on_two_workers_gives_the_rows_of_one_process(ray_cluster, tiny_model, tmp_path):
    prompts = {"source": str(write_jsonl(tmp_path / "rows.jsonl", tiny_rows(6)))}
    sampling = {"max_tokens": 50, "temperature": 2.0, "stop": list("aeiou0123456789")}
    sections = {"recipe": {"name": "label", "unlabeled": [prompts], "min_confidence": 1e-6}, "sampling": sampling}
    one, two = (make_job(tiny_model, tmp_path / store, None, sections) for store in ("one", "two"))
    expected = generate_program(one, make_plan(one, prepare_generation(one)), generate_in_process)
    result = generate(two.changed({"resources.workers": 2}), progress=False)
    rows = [read_rows(run) for run in (result, expected)]
    actual, wanted = ([row["provenance"].pop("confidence") for row in part] for part in rows)
    assert rows[0] and rows[0] == rows[1]
    assert actual == pytest.approx(wanted, rel=1e-5)  # float32 logits depend on what else is in the batch
