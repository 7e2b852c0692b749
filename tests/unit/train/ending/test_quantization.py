"""`output.quantize` without llm-compressor: GGUF, a quantizer that dies or does harm, refusals, and shared training."""

from __future__ import annotations

import json
import shutil
import sys

import pytest
from safetensors.torch import load_file, save_file
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from lmray.api.runner.export import find_gguf_sequences
from lmray.config import Document, decode, dump
from lmray.context import LocalContext
from lmray.errors import ArtifactError, CapacityError, ConfigError
from lmray.job import SweepJob
from lmray.models.exporting import export as export_module
from lmray.models.exporting.compressed_tensors import PYTHON_VARIABLE, write_compressed
from lmray.models.exporting.export import export
from lmray.models.exporting.gguf_writer import write_gguf
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_events
from lmray.store.metrics.progress_state import ignore_progress
from lmray.store.storage.files import write_json
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.record import read_trials
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.search import SearchState
from lmray.sweep.step import advance_trial
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.ending import quantization
from lmray.train.ending.quantization import export_quantized
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from lmray.train.program import train
from lmray.train.step.policy import Policy

PRUNE = {"name": "prune", "remaining": 0.8, "multiple_of": 32, "calibration_rows": 4}


@pytest.fixture
def job(tiny_model, tmp_path):
    rows = write_jsonl(tmp_path / "rows.jsonl", tiny_rows())

    def make(scheme, model=tiny_model, **changes):
        output = {"artifact": "small", "quantize": scheme}
        return tiny_job(model, rows, tmp_path / "store", output=output, train__max_steps=2, **changes)

    return make


@pytest.fixture
def dying_quantizer(tmp_path, monkeypatch):
    (script := tmp_path / "python").write_text("#!/bin/sh\necho no more memory\nkill -9 $$\n")
    script.chmod(0o755)
    monkeypatch.setenv(PYTHON_VARIABLE, str(script))


def test_a_finished_run_is_quantized_and_evaluated_as_saved(job, tmp_path):
    plain = run_here(job(None), tmp_path / "scratch")
    losses = curve(job(None))
    result = run_here(job("q8_0"), tmp_path / "scratch")
    assert curve(job("q8_0")) == losses and result.metrics["train.unquantized_loss"] == plain.metrics["eval.loss"]
    assert 1e-6 < abs(result.metrics["eval.loss"] - plain.metrics["eval.loss"]) < 0.1
    artifacts = Artifacts(open_store(job(None).storage))
    artifact, parent = artifacts.find("small"), artifacts.find("small-unquantized")
    assert (artifact.ref, artifact.parents, parent.kind) == (result.artifact, (parent.ref,), "adapter")
    export(artifacts, artifact, tmp_path / "out", "gguf")
    assert (tmp_path / "out" / "model.gguf").read_bytes()[:4] == b"GGUF" and (tmp_path / "out" / "Modelfile").is_file()
    assert run_here(job("q8_0"), tmp_path / "scratch").status == "already-done"
    merged = run_here(job("merged"), tmp_path / "scratch").metrics
    assert merged["eval.loss"] == pytest.approx(plain.metrics["eval.loss"], abs=1e-5)
    assert merged["model.bytes"] > result.metrics["model.bytes"]


def test_the_trained_model_outlives_a_quantizer_that_dies(job, tmp_path, dying_quantizer):
    with pytest.raises(ArtifactError, match="no more memory") as caught:
        run_here(job("w8a8"), tmp_path / "scratch")
    folder, losses = run_folder(job(None)), curve(job(None))
    assert str(folder / "adapter") in str(caught.value.hint) and (folder / "adapter" / "adapter_config.json").is_file()
    assert not list(folder.glob("*quantized*"))
    assert run_here(job(None), tmp_path / "scratch").artifact and curve(job(None)) == losses


def write_harmed_gguf(source, target, **options):
    """`write_gguf` as a quantizer that has rescaled a norm, but not the layers that it feeds."""
    harmed = shutil.copytree(source, target.parent / "harmed")
    weights = load_file(harmed / "model.safetensors")
    weights["model.layers.0.post_attention_layernorm.weight"][::2] *= 3
    save_file(weights, harmed / "model.safetensors", {"format": "pt"})
    write_gguf(harmed, target, **options)
    shutil.rmtree(harmed)


def test_a_harmed_model_is_refused_and_what_was_trained_is_kept(job, tmp_path, monkeypatch):
    artifacts = Artifacts(open_store(job(None).storage))
    with monkeypatch.context() as patch, pytest.raises(ArtifactError, match="relative KL") as caught:
        patch.setattr(quantization, "write_gguf", write_harmed_gguf)
        run_here(job("q8_0"), tmp_path / "scratch")
    kept = artifacts.find("small-unquantized")
    assert artifacts.names() == ["small-unquantized"] and kept.ref in str(caught.value.hint)
    assert not list(run_folder(job(None)).glob("*quantized*"))

    losses = curve(job(None))
    run_here(job("q8_0"), tmp_path / "again")
    assert artifacts.find("small").parents == (kept.ref,) and curve(job(None)) == losses

    monkeypatch.setattr(export_module, "write_gguf", write_harmed_gguf)
    with pytest.raises(ArtifactError, match="--no-compare"):
        export(artifacts, kept, tmp_path / "out", "gguf", gguf_type="q8_0")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("is_harmed", [False, True])
def test_a_run_that_is_killed_in_the_comparison_repeats_only_that(job, tmp_path, monkeypatch, is_harmed):
    def kill(*_, **__):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(quantization, "write_gguf", write_harmed_gguf if is_harmed else write_gguf)
        patch.setattr(quantization, "check_fidelity", kill)
        run_here(job("q8_0"), tmp_path / "scratch")

    monkeypatch.setattr(quantization, "write_gguf", lambda *_, **__: pytest.fail("it quantizes again"))
    if is_harmed:
        with pytest.raises(ArtifactError, match="relative KL"):
            run_here(job("q8_0"), tmp_path / "again")
    else:
        assert run_here(job("q8_0"), tmp_path / "again").artifact
        manifest = json.loads((run_folder(job(None)) / "quantized" / "manifest.json").read_text())
        assert manifest["fidelity"]["num_tokens"] == sum(map(len, prepare_training(job(None)).eval.examples))


def test_an_export_is_compared_on_the_rows_of_its_run_and_has_every_other_file(job, tiny_model, tmp_path, caplog):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = {"default": tokenizer.chat_template, "tool_use": "tools: " + tokenizer.chat_template}
    tokenizer.save_pretrained(model)
    one = job("q8_0", model)
    run_here(one, tmp_path / "scratch")
    artifacts = Artifacts(open_store(one.storage))
    trained = artifacts.find("small-unquantized")

    sequences = find_gguf_sequences(artifacts, trained, "q8_0", compare=True)
    assert sorted(sequences) == sorted(row.input_ids.tolist() for row in prepare_training(one).eval.examples)
    fidelity = export(artifacts, trained, tmp_path / "out", "gguf", gguf_type="q8_0", sequences=sequences)
    assert fidelity.num_tokens == sum(map(len, sequences))
    for folder in (tmp_path / "out", artifacts.checkout(artifacts.find("small"))):
        assert AutoTokenizer.from_pretrained(folder).chat_template == tokenizer.chat_template

    (tmp_path / "rows.jsonl").unlink()
    assert find_gguf_sequences(artifacts, trained, "q8_0", compare=True) == [] and "general texts" in caplog.text


def test_smoothing_that_changes_the_logits_is_given_up(tiny_model, tmp_path, monkeypatch, caplog):
    config = json.dumps({"quantization_config": {"quant_method": "compressed-tensors"}})
    script = tmp_path / "python"
    script.write_text(
        f"""#!/bin/sh\n[ "$7" = smooth ] && exit 3\ncp -r "$2" "$3"\necho '{config}' > "$3/config.json"\n"""
    )
    script.chmod(0o755)
    monkeypatch.setenv(PYTHON_VARIABLE, str(script))
    write_compressed(tiny_model, tmp_path / "out", "w8a8", [[5, 6]])
    assert "GPTQ alone" in caplog.text and (tmp_path / "out" / "model.safetensors").is_file()


@pytest.mark.parametrize("task", ["embed", "rerank"])
def test_a_model_that_generates_no_text_is_not_quantized(tiny_model, tmp_path, dying_quantizer, task):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    if task == "embed":
        modules = [{"type": f"sentence_transformers.models.{name}"} for name in ("Transformer", "Pooling")]
        write_json(model / "modules.json", modules)
    else:
        AutoModelForSequenceClassification.from_pretrained(tiny_model, num_labels=1).save_pretrained(model)
    artifacts = Artifacts(open_store(str(tmp_path / "store")))
    artifact = artifacts.register("scorer", model, base={}, kind="model")
    with pytest.raises(ArtifactError, match="generates no text"):
        export_quantized(artifacts, artifact, tmp_path / "out", "fp8", job=None, compare=True, progress=ignore_progress)


def test_what_gguf_cannot_hold_is_refused_before_training(job, tiny_model, tmp_path):
    with pytest.raises(ConfigError, match="dynamic"):
        make_plan(job("q8_0", model__rope_scaling={"rope_type": "dynamic", "factor": 2.0}))

    model = shutil.copytree(tiny_model, tmp_path / "model")
    spec = json.loads((model / "tokenizer.json").read_text())
    spec["model"]["byte_fallback"] = True  # as in Llama 2 and Mistral 7B
    (model / "tokenizer.json").write_text(json.dumps(spec))
    with pytest.raises(ConfigError, match="byte-level BPE"):
        make_plan(job("q8_0", model))


def test_an_environment_without_the_library_or_the_model_is_refused_before_training(job, tmp_path, monkeypatch):
    packages = tmp_path / "packages"
    script = tmp_path / "python"
    script.write_text(f'#!/bin/sh\nPYTHONPATH={packages} exec {sys.executable} -S "$@"\n')
    script.chmod(0o755)
    monkeypatch.setenv(PYTHON_VARIABLE, str(script))
    with pytest.raises(CapacityError, match="is not installed"):
        make_plan(job("fp8"))
    for name in ("llmcompressor", "transformers/models"):
        (packages / name).mkdir(parents=True)
        (packages / name.partition("/")[0] / "__init__.py").touch()
    with pytest.raises(ConfigError, match="does not have `llama`"):
        make_plan(job("fp8"))
    (packages / "transformers/models/llama").mkdir()
    assert "SmoothQuant" in make_plan(job("w8a8")).reasons["result"]


def test_what_cannot_be_quantized_is_refused_before_training(job, tmp_path, dying_quantizer, monkeypatch):
    wide = tiny_model_folder(tmp_path / "wide", hidden_size=128, intermediate_size=256, head_dim=32)
    assert "in groups of 128" in make_plan(job("w4a16", wide)).reasons["result"]
    assert "at least 32" in make_plan(job("w4a16", wide, method=PRUNE)).reasons["result"]
    with pytest.raises(ConfigError, match="may have 8") as caught:
        make_plan(job("w4a16", wide, method={**PRUNE, "multiple_of": 8}))
    assert "`method.multiple_of=128`" in str(caught.value.hint)
    with pytest.raises(ConfigError, match="different widths"):
        make_plan(job("fp8", method={**PRUNE, "shape": "hetero"}))
    with pytest.raises(ConfigError, match="no language model"):
        job("fp8", adapter="prompt_tuning")
    monkeypatch.setenv(PYTHON_VARIABLE, str(tmp_path / "missing"))
    with pytest.raises(CapacityError, match="is not on this node"):
        make_plan(job("fp8"))


@pytest.mark.parametrize("method", ["sft", PRUNE], ids=["sft", "prune"])
def test_trials_that_differ_in_quantization_share_one_training(job, tmp_path, monkeypatch, method):
    space = {"output.quantize": [None, "q8_0"], "adapter.r": [2, 4]}
    tree = {"name": "sizes", "storage": job(None).storage, "job": dump(job(None, method=method)), "scheduler": "none"}
    tree |= {"space": {key: {"choice": values, "grid": True} for key, values in space.items()}}
    sweep = decode(SweepJob, Document("sweep", tree | {"objectives": {"eval.loss": "min", "model.bytes": "min"}}))
    steps, take_step = [], Policy.step
    monkeypatch.setattr(Policy, "step", lambda *args, **kwargs: steps.append(1) or take_step(*args, **kwargs))

    def run(trial_job, place, until):
        train(trial_job, LocalContext(tmp_path / "store" / place, scratch=tmp_path / place, has_report=False))

    search = SearchState(sweep, lambda trials: sample_next_values(sweep, trials), log=print, on_change=len)
    while running := list(iter(search.next_trial, None)):
        assert len({trial.values["adapter.r"] for trial in running}) == len(running) == 2
        for trial in running:
            search.record_report(trial.id, advance_trial(sweep, trial.id, 0, run))
    trials = {tuple(trial.values.values()): trial for trial in read_trials(run_folder(sweep))}
    assert len(steps) == 4 and [trial.state for trial in trials.values()] == ["finished"] * 4
    merged, small = trials[None, 2], trials["q8_0", 2]
    assert merged.metrics["model.bytes"] > small.metrics["model.bytes"] and merged.details["kind"] == "model"
    assert small.metrics["train.unquantized_loss"] == pytest.approx(merged.metrics["eval.loss"], abs=1e-5)
    assert len(read_events(run_folder(sweep) / "trials" / small.id / "events.jsonl")) == 2
    assert not Artifacts(open_store(sweep.storage)).names()
