"""A sweep over base models gives each model its own settings, ranks them by a score, and says how sure that is."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from lmray.config import dump_written
from lmray.errors import CapacityError, ConfigError
from lmray.job import SweepJob, TrainJob, load
from lmray.job.space import with_values
from lmray.new.sweep import scaffold_base_models
from lmray.pipeline.rescoring import make_evaluation, score_version
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.base_models import choose_section
from lmray.sweep.baseline import is_baseline
from lmray.sweep.jobs import check_sweep, make_timing_job
from lmray.sweep.overview import describe_sweep
from lmray.sweep.record import Trial
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.staged import RATE
from lmray.sweep.summary import summarize_sweep
from lmray.sweep.trial_jobs import make_trial_job
from lmray.testing.families import tiny_family_folder
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import CHATML, tiny_model_folder
from lmray.train.choices import choose_values
from lmray.train.planning.prepare import prepare_training
from tests.support.in_process import run_in_process
from tests.support.sweeps import SerialEngine


@pytest.fixture(scope="module")
def other(tmp_path_factory) -> Path:
    """A model of another family than `tiny_model`. Its tokenizer merges bytes, and has no chat template."""
    folder = tiny_family_folder(tmp_path_factory.mktemp("other"), "qwen3")
    merges = [("s", "a"), ("sa", "y"), ("r", "e"), ("e", "n")]
    tokens = ["<pad>", "<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    tokenizer = Tokenizer(models.BPE(vocab={token: index for index, token in enumerate(tokens)}, merges=merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    (folder / "chat_template.jinja").unlink()
    (folder / "tokenizer_config.json").unlink()
    special = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    return folder


@pytest.fixture
def scaffold(tiny_model, tiny_data, other, tmp_path):
    def write(changes=None, *, bases=(other,), budget=None, time=lambda job: 600.0):
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes or {})
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump_written(job)))
        found = scaffold_base_models(job, "job.yaml", name=None, bases=[*map(str, bases)], budget=budget, time=time)
        (tmp_path / "sweep.yaml").write_text(found.text)
        sweep = choose_values(load(tmp_path / "sweep.yaml"))
        return sweep, sweep.choices.lines

    return write


def propose_all(sweep) -> list[Trial]:
    trials = list[Trial]()
    for number in range(1, sweep.num_trials + 1):
        metrics = {sweep.quality_metric: 0.5, "model.parameters": 1}
        trials.append(Trial(f"{number:03d}", sample_next_values(sweep, trials), "finished", metrics))
    return trials


@pytest.mark.integration
def test_each_model_gets_its_own_rate_and_an_equal_share_of_the_trials(scaffold, tiny_model, other, tmp_path):
    sweep, _ = scaffold()
    check_sweep(sweep, tmp_path / "none")
    assert sweep.quality_metric == "eval.exact_match", "the job has only the loss"
    assert not sweep.stops_early

    trials = propose_all(sweep)
    assert is_baseline(sweep, trials[0]) and not any(is_baseline(sweep, trial) for trial in trials[1:])
    rates = {str(tiny_model): [], str(other): []}
    for trial in trials:
        rates[trial.values["model"]["source"]].append(trial.values[RATE])
    assert rates == {str(tiny_model): [0.01, 0.02, 0.005], str(other): [0.001, 0.002, 0.0005]}


def test_the_search_stays_at_a_models_own_rate_while_its_first_trial_runs(make, tiny_model):
    sections = [{"source": str(tiny_model)}, {"source": "other/model"}]
    space = {"model": {"choice": sections, "grid": True}, RATE: {"loguniform": [1e-5, 1e-1]}}
    sweep = make(space=space, search="staged")
    own = [Trial(str(rate), {"model": sections[0], RATE: rate}, "unfinished") for rate in (0.01, 0.02)]
    running = Trial("003", {"model": sections[1], RATE: 1e-4}, "unfinished")
    assert sample_next_values(sweep, [*own, running]) == {"model": sections[1], RATE: 2e-4}


def test_a_sweep_over_the_source_alone_starts_every_model_at_the_jobs_rate(make, tiny_model, monkeypatch):
    monkeypatch.setattr("lmray.train.sweep_planning.space.find_usual_rate", lambda job: 1e-4)
    sources = {"choice": [str(tiny_model), "other/model"], "grid": True}
    sweep = make(space={"model.source": sources, RATE: {"loguniform": [1e-5, 1e-1]}}, search="staged")
    first = Trial("001", sample_next_values(sweep, []), "unfinished")
    assert sample_next_values(sweep, [first]) == {"model.source": "other/model", RATE: sweep.job.train.learning_rate}


@pytest.mark.integration
def test_another_model_inherits_nothing_that_belongs_to_the_jobs_model(tiny_data, other, tmp_path):
    thinker = tiny_model_folder(tmp_path / "thinker")
    (thinker / "chat_template.jinja").write_text(CHATML + "{% if enable_thinking %}{% endif %}")
    own = {"chat_template_kwargs": {"enable_thinking": False}, "add_tokens": ["<|own|>"], "trust_remote_code": True}
    job = tiny_job(thinker, tiny_data, tmp_path / "store").changed({"model": own})

    section = choose_section(job, str(other))
    trial = with_values(job, {"model": section})
    assert (trial.model.chat_template_kwargs, trial.model.trust_remote_code) == ({}, False)
    assert "<|own|>" not in trial.model.add_tokens and trial.model.dtype == "float32"
    assert prepare_training(trial).tokenizer.chat_template, "it has none of its own"

    twin = tiny_model_folder(tmp_path / "twin", seed=1)
    (twin / "chat_template.jinja").write_text((thinker / "chat_template.jinja").read_text())
    trial = with_values(job, {"model": choose_section(job, str(twin))})
    assert trial.model.chat_template_kwargs == {"enable_thinking": False}


@pytest.mark.integration
def test_another_model_does_not_get_the_revision_of_the_jobs_model(tiny_model, tiny_data, other, tmp_path, monkeypatch):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    prepared = prepare_training(job)
    monkeypatch.setattr("lmray.sweep.base_models.prepare_training", lambda job: prepared)  # there is no Hub here
    job = job.changed({"model.source": "owner/name", "model.revision": "v2"})
    assert with_values(job, {"model": choose_section(job, str(other))}).model.revision is None


@pytest.mark.integration
def test_a_tokenizer_with_more_tokens_loses_no_row_and_no_end_of_an_answer(tiny_model, other, tmp_path):
    rows = [{"prompt": f"{index}", "completion": "say" * 20 + str(index), "topic": index % 6} for index in range(24)]
    data = [{"source": str(write_jsonl(tmp_path / "long.jsonl", rows))}]
    rows += [{"prompt": "short", "completion": "a", "topic": topic} for topic in range(6)]
    write_jsonl(tmp_path / "long.jsonl", rows)

    job = TrainJob(name="own", model=str(other), data={"train": data, "eval": 0.25})
    sweep = choose_values(SweepJob(name="bases", job=job, space={"model": [str(other), str(tiny_model)]}))
    trial = make_trial_job(sweep, {"model": sweep.space["model"].choice[1]}, "002")
    assert prepare_training(trial).train.num_dropped == 0
    assert trial.evaluate.max_new_tokens > 62


@pytest.mark.integration
def test_the_jobs_own_model_is_named_if_it_loses_more_rows(scaffold, tiny_model, tmp_path):
    rows = [{"prompt": f"{n}", "completion": "say" * (30 if n % 2 else 1), "topic": n // 4} for n in range(24)]
    data = [{"source": str(write_jsonl(tmp_path / "long.jsonl", rows))}]
    _, findings = scaffold({"data__train": data, "data__max_length": 96})
    (warning,) = (line for line in findings if "disadvantage" in line)
    assert str(tiny_model) in warning


@pytest.mark.integration
def test_enough_rows_are_scored_to_tell_the_models_apart(tiny_model, other, tmp_path):
    rows = [{"prompt": f"Room {n}?", "completion": f"Room {n} is free " + "and clean " * 6} for n in range(500)]
    data = {"train": str(write_jsonl(tmp_path / "rooms.jsonl", rows)), "eval": 0.5}
    job = TrainJob(name="own", model=str(tiny_model), data=data)
    sweep = choose_values(SweepJob(name="bases", job=job, space={"model": [str(tiny_model), str(other)]}))
    assert sweep.job.evaluate.max_examples == 200
    assert not any(line.startswith("warning") for line in sweep.choices.lines)


@pytest.mark.integration
def test_the_budget_is_shared_equally(scaffold):
    assert scaffold(budget="5")[0].num_trials == 4
    assert scaffold(budget="40m")[0].num_trials == 8, "two at a time, of ten minutes each"
    with pytest.raises(ConfigError, match="--budget 2"):
        scaffold(budget="5m")


@pytest.mark.integration
def test_a_model_that_does_not_fit_here_gets_the_usual_trials(scaffold, other):
    def time(job):
        if job.model.source == str(other):
            raise CapacityError("the model", "needs 140 GiB")
        return 1.0

    sweep, _ = scaffold(budget="2h", time=time)
    assert (sweep.num_trials, sweep.time_budget_s) == (6, 7200)


@pytest.mark.integration
def test_plain_text_and_a_single_model_are_refused(scaffold, tiny_model, tmp_path):
    rows = [{"text": f"some text {index}", "topic": index % 6} for index in range(24)]
    data = [{"source": str(write_jsonl(tmp_path / "text.jsonl", rows))}]
    with pytest.raises(ConfigError, match="no score") as caught:
        scaffold({"method": "pretrain", "data__train": data})
    assert "leave out `--base`" in caught.value.hint
    with pytest.raises(ConfigError, match="only the job's own"):
        scaffold(bases=[tiny_model])


@pytest.fixture
def three_models(make, tiny_model):
    sections = [{"source": str(tiny_model)}, {"source": "b/large", "revision": None}, {"source": "c/broken"}]
    space = {"model": {"choice": sections, "grid": True}, RATE: {"loguniform": [1e-5, 1e-1]}}
    objectives = {"eval.f1": "max", "model.parameters": "min"}
    return make(job={"evaluate__tasks": ["f1", "decode_speed"]}, space=space, objectives=objectives, pick="tied")


@pytest.mark.parametrize(
    ("interval", "verdict"), [((-0.3, -0.1), "significantly better than"), ((-0.5, 0.1), "not shown to be better than")]
)
def test_the_summary_has_the_best_trial_of_each_model(three_models, tiny_model, interval, verdict):
    own, large, broken = three_models.space["model"].choice

    def finish(name, section, rate, score, parameters, **fields):
        metrics = {"eval.f1": score, "model.parameters": parameters}
        return Trial(name, {"model": section, RATE: rate}, "finished", metrics, num_examples=50, **fields)

    trials = [
        finish("001", own, 0.01, 0.5, 1e6, interval=(-0.6, -0.2)),
        finish("002", large, 0.001, 0.9, 8e9, interval=(0.0, 0.0), own_interval=(0.8, 0.95), seconds=120),
        Trial("003", {"model": broken, RATE: 0.001}, "oom"),
        finish("004", own, 0.02, 0.7, 1e6, interval=interval),
    ]
    summary = summarize_sweep(three_models, trials)
    assert [row[:2] for row in summary.rows] == [["b/large", "002"], [str(tiny_model), "004"], ["c/broken", "003"]]
    assert (
        summary.rows[0][3] == "0.9 (0.8 to 0.95)"
        and summary.rows[0][5].startswith("8")
        and "2 min" in summary.rows[0][6]
    )
    assert summary.rows[1][4].startswith(f"-0.2 ({interval[0]} to") and "oom" in summary.rows[2]
    assert summary.sentence.startswith("b/large wins") and f"{verdict} {tiny_model}" in summary.sentence
    assert "No trial of c/broken" in summary.sentence


def test_an_adapter_is_timed_on_the_base_model_of_its_trial(three_models):
    sweep = three_models.changed({"objectives": {"eval.decode_tokens_per_s": "max"}})
    trial = Trial("002", {"model": {"source": "b/large"}}, "finished", details={"kind": "adapter", "adapter": "folder"})
    assert make_timing_job(sweep, trial).model.source == "b/large"


@pytest.mark.integration
def test_the_winner_is_registered_with_its_own_base_model(scaffold, tiny_model, other):
    changes = {
        "output": {"artifact": "best"},
        "train__max_steps": 2,
        "evaluate": {"tasks": ["chrf"], "max_examples": 4},
    }
    sweep, _ = scaffold(changes, budget="2")
    # Random models have no order of quality, so a constraint decides that the job's own model loses.
    sweep = sweep.changed({"constraints": {"model.parameters": "> 33000"}})
    result = SerialEngine(sweep).run()

    base = Artifacts(open_store(sweep.storage)).find(result.artifact).base
    assert base["source"] == str(other)
    assert load(run_folder(sweep) / "best.yaml").model.source == str(other)

    rows = describe_sweep(run_folder(sweep))["summary"]["rows"]
    assert [row[0] for row in rows] == [str(other), str(tiny_model)]
    trials = json.loads((run_folder(sweep) / "sweep.json").read_text())["trials"]
    assert all(trial["interval"] is not None for trial in trials), "other tokens, but the same rows"

    # A pipeline's gate scores the winner again, and a version in production that has the winner's base model.
    version = Artifacts(open_store(sweep.storage)).find(result.artifact)
    again = score_version(make_evaluation(sweep, version.ref), version, run_in_process, role="candidate")
    assert again.metrics["eval.chrf"] == pytest.approx(result.metrics["eval.chrf"])
