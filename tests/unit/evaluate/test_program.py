"""The evaluation program in this process, and the files that it writes."""

from __future__ import annotations

import json

import pytest

from lmray.api.location import Location
from lmray.api.results import JobResult
from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.evaluate import evaluator as measuring
from lmray.evaluate.completions import read_completions
from lmray.evaluate.prepare import prepare_evaluation
from lmray.evaluate.program import evaluate
from lmray.evaluate.result_cache import ResultCache
from lmray.job import EvaluateJob
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.audit.log import AuditLog
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from tests.support.owners import add_run


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    """An evaluation of `base` and an adapter with a dot in its label."""
    adapter = tiny_adapter_folder(tiny_model, tmp_path / "adapter", seed=3)

    def make(**changes) -> EvaluateJob:
        tree = {
            "kind": "evaluate",
            "name": "比較",
            "storage": str(tmp_path / "store"),
            "model": {"source": str(tiny_model), "dtype": "float32"},
            "data": {
                "train": [{"source": str(tiny_data)}],
                "eval": {"split": 0.25, "by_content": False},
                "max_length": 256,
            },
            "targets": [{"label": "base"}, {"label": "v1.0", "adapter": str(adapter)}],
            "evaluate": {"tasks": ["loss", "f1", "chrf"], "max_examples": 3, "max_new_tokens": 4},
        }
        return decode(EvaluateJob, Document("test", tree | changes))

    return make


def run(job, tmp_path):
    return evaluate(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch"))


def test_run_writes_completions_comparison_and_result(job, tmp_path):
    result = run(job(), tmp_path)
    folder = run_folder(job())
    names = {path.name for path in folder.iterdir()}
    assert {"job.yaml", "answers-base.jsonl", "answers-v1.0.jsonl", "comparison.html", "result.json"} <= names
    kept = json.loads((folder / "result.json").read_text(encoding="utf-8"))
    assert kept["details"] == json.loads(json.dumps(result.details))
    targets, deltas = result.details["targets"], result.details["deltas"]
    assert result.details["reference"] == "base" and set(deltas) == {"v1.0"}
    assert set(deltas["v1.0"]) == {"eval.loss", "eval.perplexity", "eval.f1", "eval.chrf"}
    loss = deltas["v1.0"]["eval.loss"]
    assert loss["delta"] == pytest.approx(targets["v1.0"]["eval.loss"] - targets["base"]["eval.loss"])
    assert loss["low"] <= loss["delta"] <= loss["high"] and loss["num_examples"] == 6
    assert deltas["v1.0"]["eval.f1"]["num_examples"] == 3
    assert result.metrics["eval.loss"] == targets["v1.0"]["eval.loss"]

    stored = JobResult.from_result(result, Location.here(job().storage))
    assert stored.read_errors().equals(stored.read_errors("v1.0"))
    for label, records in read_completions(folder).items():
        frame = stored.read_errors(label)
        assert sorted(frame["answer"]) == sorted(record.answer for record in records)
        assert frame["chrf"].is_monotonic_increasing and (folder / f"errors-{label}.csv").is_file()
    assert "From base to v1.0, by chrf" in (folder / "comparison.html").read_text(encoding="utf-8")


def test_a_sites_evaluation_copies_no_text_of_its_rows(job, tmp_path):
    site = job(targets=[{"label": "base"}], evaluate={"tasks": ["loss"]})
    evaluate(site, LocalContext(run_folder(site), scratch=tmp_path / "scratch", has_report=False))
    assert not [path.name for path in run_folder(site).iterdir() if b"say " in path.read_bytes()]


def test_decoded_job_is_saved(job, tmp_path):
    run(job(), tmp_path)
    text = (run_folder(job()) / "job.yaml").read_text(encoding="utf-8")
    assert "name: 比較" in text and "v1.0" in text


def test_base_model_is_evaluated_with_the_adapter_disabled(job, tmp_path):
    both = run(job(), tmp_path).details["targets"]
    alone = run(job(targets=[{"label": "base"}]), tmp_path)
    assert alone.metrics["eval.loss"] == pytest.approx(both["base"]["eval.loss"], abs=1e-6)
    assert alone.details["deltas"] == {}
    assert not (run_folder(job()) / "answers-v1.0.jsonl").exists(), "an earlier run's completions are gone"
    assert not list(run_folder(job()).glob("errors-v1.0.*"))


def test_full_model_is_evaluated_next_to_the_base_model(job, tiny_model, tmp_path):
    kept = Artifacts(open_store(str(tmp_path / "store")))
    other = tiny_model_folder(tmp_path / "other", seed=5)
    kept.register("whole", other, base={"source": str(tiny_model), "digest": "d"}, kind="model")
    targets = [{"label": "base"}, {"label": "whole", "model": "artifact:whole"}, {"label": "again"}]
    measured = run(job(targets=targets), tmp_path).details["targets"]
    assert list(measured) == ["base", "whole", "again"]
    assert measured["again"] == measured["base"] != measured["whole"]
    alone = run(job(model={"source": str(other), "dtype": "float32"}, targets=[{"label": "one"}]), tmp_path)
    assert alone.details["targets"]["one"] == measured["whole"]


def test_model_with_another_tokenizer_answers_as_it_does_alone(job, tmp_path):
    folder = tiny_model_folder(tmp_path / "other")
    tokenizer = json.loads((folder / "tokenizer.json").read_text(encoding="utf-8"))
    vocabulary = tokenizer["model"]["vocab"]
    plain = list(vocabulary)[3:]
    vocabulary.update(zip(plain, [vocabulary[token] for token in reversed(plain)], strict=True))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer), encoding="utf-8")

    args = {"tasks": ["f1"], "max_new_tokens": 4, "max_examples": 3}
    both = run(job(targets=[{"label": "base"}, {"label": "other", "model": str(folder)}], evaluate=args), tmp_path)
    beside = read_completions(run_folder(job()))
    run(job(model={"source": str(folder), "dtype": "float32"}, targets=[{"label": "other"}], evaluate=args), tmp_path)
    assert read_completions(run_folder(job()))["other"] == beside["other"] != beside["base"]
    assert "eval.f1" in both.details["deltas"]["other"]


def test_loss_over_another_tokenizer_is_rejected(job, tmp_path):
    folder = tiny_model_folder(tmp_path / "other")
    (folder / "chat_template.jinja").write_text("{{ messages }}", encoding="utf-8")
    with pytest.raises(ArtifactError, match="different tokenizer") as caught:
        prepare_evaluation(job(targets=[{"label": "other", "model": str(folder)}]))
    assert "as `model.source`" in str(caught.value.hint)


def test_adapter_without_valid_safetensors_is_rejected_and_never_unpickled(job, tmp_path):
    weights = tmp_path / "adapter" / "adapter_model.safetensors"
    content = weights.read_bytes()
    weights.write_bytes(content[:-9])
    with pytest.raises(ArtifactError, match="safetensors file"):
        prepare_evaluation(job())
    weights.rename(weights.with_suffix(".bin"))
    with pytest.raises(ArtifactError, match=r"has no adapter_model.safetensors, found .*adapter_model\.bin"):
        prepare_evaluation(job())


def test_several_workers_are_rejected(job):
    with pytest.raises(ConfigError, match=r"worker.*2"):
        job(resources={"workers": 2})


def test_adapter_of_another_model_is_rejected(job, tmp_path):
    other = tiny_model_folder(tmp_path / "wide", hidden_size=64)
    with pytest.raises(ArtifactError, match="does not match the model") as caught:
        run(job(model={"source": str(other), "dtype": "float32"}), tmp_path)
    assert "--model" in str(caught.value.hint)


def test_report_is_self_contained_and_escaped(job, tmp_path):
    rows = [{"prompt": f"<script>{n}</script> & 赤", "completion": f"<b>{n}</b>"} for n in range(8)]
    data = write_jsonl(tmp_path / "odd.jsonl", rows)
    run(job(data={"train": [{"source": str(data)}], "eval": {"split": 0.5}, "max_length": 256}), tmp_path)
    page = (run_folder(job()) / "comparison.html").read_text(encoding="utf-8")
    assert "<script" not in page and "&lt;script&gt;" in page and "&lt;b&gt;" in page and "赤" in page
    assert "http" not in page and "src=" not in page
    assert "比較" in page and "v1.0" in page and "95 % confidence interval" in page


def test_progress_is_written_during_the_run(job, tmp_path):
    run(job(), tmp_path)
    *_, last = json.loads((run_folder(job()) / "progress.json").read_text(encoding="utf-8"))
    assert (last["what"], last["done"], last["total"]) == ("v1.0: completions", 3, 3)


def test_interrupted_run_resumes_from_cached_outputs(job, tmp_path, monkeypatch):
    asked, generate, interrupted = [], measuring.generate_completions, [True]

    def once_interrupted(*args, adapter, **options):
        if adapter is not None and interrupted.pop():
            raise KeyboardInterrupt
        asked.append(adapter)
        return generate(*args, adapter=adapter, **options)

    monkeypatch.setattr(measuring, "generate_completions", once_interrupted)
    with pytest.raises(KeyboardInterrupt):
        run(job(), tmp_path)
    kept = {path.name for path in run_folder(job()).glob("measured-*")}
    assert kept == {"measured-base.json", "measured-v1.0.json"}
    interrupted.append(False)
    halved = run(job(), tmp_path)
    assert asked == [None, "target_1"], "the base model is not evaluated again"
    assert not [*run_folder(job()).glob("measured-*")]
    interrupted.append(False)
    whole = run(job(), tmp_path)
    assert asked[2:] == [None, "target_1"], "a finished run is rerun from scratch"
    assert whole.details == halved.details


def test_cache_of_a_different_job_is_not_reused(job, tmp_path):
    kept = ResultCache(tmp_path / "measured-a.json", ["one"])
    assert kept.get_or_compute("answers", lambda: ["赤"]) == ["赤"]
    assert ResultCache(tmp_path / "measured-a.json", ["one"]).get_or_compute("answers", lambda: ["other"]) == ["赤"]
    assert ResultCache(tmp_path / "measured-a.json", ["two"]).get_or_compute("answers", lambda: ["other"]) == ["other"]


def test_unsuitable_task_preserves_the_earlier_result(job, tmp_path):
    run(job(), tmp_path)
    with pytest.raises(DataError, match="column `choices`: is missing"):
        run(job(evaluate={"tasks": ["multiple_choice"]}), tmp_path)
    assert (run_folder(job()) / "result.json").is_file()


def test_duplicate_labels_are_rejected(job):
    with pytest.raises(ConfigError, match=r"targets.*`a`"):
        job(targets=[{"label": "a"}, {"label": "a", "num_fewshot": 1}])


def test_prequantized_weights_are_rejected(job, quantised_model):
    with pytest.raises(ConfigError, match=r"gptq"):
        prepare_evaluation(job(model={"source": str(quantised_model), "dtype": "float32"}, targets=[{"label": "base"}]))


def test_targets_with_the_same_weights_compute_their_loss_once(job, tmp_path, monkeypatch):
    calls = []
    example_losses = measuring.example_losses

    def count_call(*arguments, **options):
        calls.append(1)
        return example_losses(*arguments, **options)

    monkeypatch.setattr(measuring, "example_losses", count_call)
    tuned = {"label": "tuned", "adapter": job().targets[1].adapter}
    targets = [{"label": "base"}, tuned, {"label": "shots", "num_fewshot": 2}]
    scores = run(job(targets=targets, evaluate={"tasks": ["loss"]}), tmp_path).details["targets"]
    assert len(calls) == 2
    assert scores["shots"] == scores["base"] != scores["tuned"]


def test_replacing_a_colleagues_evaluation_is_told_and_audited(job, tmp_path, monkeypatch, caplog):
    job = job(targets=[{"label": "base"}], evaluate={"tasks": ["loss"]})
    for user in ("annette", "bob", "bob"):
        monkeypatch.setenv("LMRAY_ACTOR", user)
        run(job, tmp_path)

    (entry,) = AuditLog(open_store(job.storage)).read()
    assert (entry.action, entry.actor, entry.target) == ("run.replace", "bob", job.name)
    assert entry.details["owner"] == "annette" and "annette" in caplog.text


def test_a_colleagues_training_is_not_overwritten(job, tmp_path):
    job = job()
    add_run(open_store(job.storage), job.name, "annette")
    before = {path: path.read_bytes() for path in run_folder(job).iterdir()}

    with pytest.raises(ConfigError, match="--restart"):
        run(job, tmp_path)

    assert {path: path.read_bytes() for path in before} == before
