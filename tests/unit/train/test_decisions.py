"""Decisions from a table to OpenAI's client, on a tiny model."""

from __future__ import annotations

import asyncio
import math

import httpx
import openai
import pytest
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from lmray.data.question import PosedQuestion, Question, get_fold
from lmray.data.tokenization.decisions import pose_question
from lmray.errors import ArtifactError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.completions import read_completions
from lmray.job import EvaluateJob, ServeJob
from lmray.models.exporting.export import export
from lmray.models.loading.source import find_model
from lmray.serve.replica.live import LiveEngine
from lmray.serve.replica.start import start_engine
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import run_here, tiny_job, write_jsonl
from lmray.train.planning.plan import make_plan
from tests.support.decisions import compute_probabilities
from tests.support.in_process import run_in_process
from tests.support.serving import build_gateway_app, prepare_endpoint

TEAMS = ("card arrival", "card lost", "payroll")
MAPPING = {"name": "decision", "input": "ticket", "label": "team", "instructions": "Team?", "choices": TEAMS}


@pytest.fixture
def job(tiny_model, tmp_path):
    rows = [{"ticket": f"{index} " + "xyz"[index % 3] * 12, "team": TEAMS[index % 3]} for index in range(48)]
    data = write_jsonl(tmp_path / "tickets.jsonl", rows)
    section = {
        "train": [{"source": str(data), "mapping": MAPPING | {"list_choices": False}}],
        "eval": {"split": 0.3, "by": None},
    }
    changes = {"train": {"max_steps": 30, "learning_rate": 0.02}, "evaluate": {"tasks": ["decision"]}}
    return tiny_job(tiny_model, data, open_store().location, output={"artifact": "router"}, **changes).changed(
        {"data": section}
    )


def ask(source: str, name: str | None, text: str, question=None) -> list[float]:
    """The probabilities from an endpoint on `native`, of the adapter `name` or else of its model."""
    fields = {
        "name": "e",
        "model": {"source": source, "dtype": "float32"},
        "engine": {"name": "native", "max_length": 256},
    }
    job = ServeJob.model_validate(fields | {"adapters": [{"artifact": name}] if name else []})
    plan = prepare_endpoint(job)

    async def run() -> list[float]:
        live = LiveEngine(start_engine(plan, job.engine, dtype="float32", num_cpus=1, num_gpus=0), plan)
        await live.start()
        transport = httpx.ASGITransport(build_gateway_app(plan, live, {}, max_length=256, max_concurrent=4))
        client = openai.AsyncOpenAI(
            base_url="http://127.0.0.1/v1", api_key="none", http_client=httpx.AsyncClient(transport=transport)
        )
        try:
            model = name or plan.model_name
            questions = [question or (await client.models.retrieve(model)).question]
            (answer,) = (await client.decisions.create(model=model, input=text, questions=questions)).answers
        finally:
            await live.engine.close()
        return [item.probability for item in answer.probabilities]

    return asyncio.run(run())


def test_a_trained_model_is_evaluated_and_served_with_the_probabilities_of_transformers(
    job, tiny_model, tmp_path, monkeypatch
):
    # So few rows would leave the temperature at 1, where an endpoint that ignores it could not be told apart.
    monkeypatch.setattr("lmray.evaluate.decisions.PRIOR_CALIBRATED", 0.0)
    result = run_here(job, tmp_path / "scratch")
    assert result.metrics["eval.accuracy"] > 0.9 > result.metrics["base.accuracy"]
    assert result.details["deltas"]["tuned"]["eval.log_loss"]["high"] < 0
    report = (run_folder(job) / "report.html").read_text(encoding="utf-8")
    assert "Thresholds" in report and "Confusion matrix: tuned" in report

    artifacts = Artifacts(open_store())
    folder = artifacts.checkout(artifacts.find("router"))
    trained = PosedQuestion.from_folder(folder)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tiny_model), folder)
    record = read_completions(run_folder(job))["tuned"][0]
    text = record.prompt
    held_out = trained.calibration.fold_temperatures[get_fold(text)]
    evaluated = [math.exp(value) for value in record.log_likelihoods.values()]
    assert evaluated == pytest.approx(
        compute_probabilities(model, tokenizer, trained, text, temperature=held_out), abs=1e-5
    )

    raw_confidence = max(compute_probabilities(model, tokenizer, trained, text))
    assert record.raw_confidence == pytest.approx(raw_confidence, abs=1e-5)

    temperature = trained.calibration.temperature
    expected = pytest.approx(compute_probabilities(model, tokenizer, trained, text, temperature=temperature), abs=1e-5)
    assert temperature != 1.0 and ask(str(tiny_model), "router", text) == expected

    export(artifacts, artifacts.find("router"), tmp_path / "merged")
    assert ask(str(tmp_path / "merged"), None, text) == expected
    assert ask("artifact:router", None, text) == expected


def test_an_untuned_model_is_served_with_the_probabilities_of_transformers(tiny_model):
    tokenizer = AutoTokenizer.from_pretrained(tiny_model)
    posed = pose_question(tokenizer, Question("Team?", TEAMS))
    expected = compute_probabilities(AutoModelForCausalLM.from_pretrained(tiny_model), tokenizer, posed, "hi")
    assert ask(str(tiny_model), None, "hi", posed.to_request()) == pytest.approx(expected, abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("engine", [None, "native:max_length=256"])
def test_lmray_evaluate_repeats_the_figures_of_the_run(job, tmp_path, engine):
    trained = run_here(job, tmp_path / "scratch").metrics
    command = EvaluateCommand(["base", "router"], "decision", [job.data.train[0].source], split=0.3, engine=engine)
    targets = run_in_process(make_job(command).changed({"model.dtype": "float32"})).details["targets"]
    for name in ("accuracy", "calibration_error", "log_loss"):
        assert targets["router"][f"eval.{name}"] == pytest.approx(trained[f"eval.{name}"], abs=1e-5)
        assert targets["base"][f"eval.{name}"] == pytest.approx(trained[f"base.{name}"], abs=1e-5)


@pytest.mark.slow
def test_the_question_survives_gguf_in_the_registry_and_is_not_exported_without_it(job, tmp_path):
    run_here(job.changed({"output.quantize": "f32"}), tmp_path / "scratch")
    trained = PosedQuestion.from_folder(run_folder(job) / "quantized")
    assert trained is not None and PosedQuestion.from_folder(find_model("artifact:router").folder) == trained

    artifacts = Artifacts(open_store())
    for format in ("hf", "gguf"):
        with pytest.raises(ArtifactError, match="lmray artifacts export router-unquantized"):
            export(artifacts, artifacts.find("router"), tmp_path / "out", format)


@pytest.mark.slow
def test_a_model_that_is_trained_further_keeps_no_old_temperature(job, tiny_data, tmp_path):
    first = run_here(job.changed({"output.quantize": "merged"}), tmp_path / "scratch")
    assert PosedQuestion.from_folder(run_folder(job) / "quantized").calibration is not None

    artifacts = Artifacts(open_store())
    further = job.changed({"model.source": f"artifact:{first.artifact}", "train.max_steps": 1, "evaluate.tasks": []})
    for name, changes in {"same": {}, "other": {"data.train": [{"source": str(tiny_data)}]}}.items():
        run_here(further.changed({"name": name, "output.artifact": name, **changes}), tmp_path / "scratch")
        export(artifacts, artifacts.find(name), tmp_path / name)
    assert PosedQuestion.from_folder(tmp_path / "same").calibration is None
    assert PosedQuestion.from_folder(tmp_path / "other") is None


@pytest.mark.slow
def test_lmray_evaluate_names_an_unknown_label_in_the_first_row(job, tmp_path):
    run_here(job.changed({"train.max_steps": 1, "evaluate.tasks": []}), tmp_path / "scratch")
    rows = [{"ticket": "x", "team": "legal"}, {"ticket": "y", "team": "payroll"}]
    command = EvaluateCommand(["router"], "decision", [str(write_jsonl(tmp_path / "new.jsonl", rows))])
    with pytest.raises(DataError, match="`legal` is not a choice"):
        run_in_process(make_job(command))


@pytest.mark.integration
def test_an_input_beyond_the_context_is_refused_before_it_is_scored(job, tmp_path):
    rows = [{"ticket": "x" * length, "team": TEAMS[0]} for length in (5, 5000)]
    mapping = MAPPING | {"list_choices": False}
    sources = [{"source": str(write_jsonl(tmp_path / "long.jsonl", rows)), "mapping": mapping}]
    long = job.changed({"data.eval.split": None, "data.eval.sources": sources})
    found = r"long.jsonl:2.*1 row\(s\) are too long"
    with pytest.raises(DataError, match=found):
        make_plan(long)

    fields = long.model_dump(mode="json", include={"model", "data", "evaluate"})
    with pytest.raises(DataError, match=found):
        run_in_process(EvaluateJob.model_validate(fields | {"name": "long", "targets": [{"label": "base"}]}))
