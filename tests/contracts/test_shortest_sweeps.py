"""A sweep that names only its job and its space plans the values that `lmray new sweep` once wrote out."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from transformers import Qwen2Config, Qwen2ForCausalLM

from lmray.config import dump
from lmray.config.tree import get_value
from lmray.job import SweepJob, load
from lmray.job.stored import read_stored_job, write_stored_job
from lmray.new.sweep import scaffold_base_models, scaffold_sweep
from lmray.store.storage.store import run_folder
from lmray.sweep.jobs import check_sweep
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import CHATML, tiny_model_folder, tiny_tokenizer
from lmray.train.choices import choose_values, complete_job
from tests.pooling_models import make_decisions, save_model

pytestmark = pytest.mark.integration


def make_sums(count):
    return [{"prompt": f"{number} + 1?", "completion": str(number + 1)} for number in range(count)]


ROWS = {
    "few sums": make_sums(30),
    "sums": make_sums(200),
    "many sums": make_sums(500),
    "labels": make_decisions(150),
    "many labels": make_decisions(500),
    "text": [{"text": f"Room {n} is free. " * 20} for n in range(150)],
    "pairs": [{"prompt": f"{n} + 1?", "chosen": str(n + 1), "rejected": str(n)} for n in range(200)],
}
NO_THINKING = {"enable_thinking": False}
RATE = "train.learning_rate"
RATES = {RATE: {"loguniform": [0.000125, 0.004]}}
LORA = RATES | {"adapter.r": [4, 8, 16, 32, 64, 128], "adapter.lora_alpha": [16, 32, 64]}
SIZES = LORA | {"method.remaining": [0.5, 0.6, 0.7, 0.8, 0.9, 1.0]}
SCHEMES = {"output.quantize": {"choice": [None, "w8a8"], "grid": True}}
PRUNE = {"method": {"name": "prune", "multiple_of": 8}}
HALF = {"data": {"eval": 0.5}}

USUAL = {
    "objectives": {"eval.loss": "min"},
    "extra_metrics": [],
    "pick.tied": True,
    "search.name": "staged",
    "search.num_trials": 8,
    "scheduler.name": "asha",
    "prune_after_tuning": False,
    "max_concurrent_trials": "auto",
    "preemptible": True,
}
SHOWN = {"extra_metrics": ["eval.exact_match"]}
BY_LOG_LOSS = {"objectives": {"eval.log_loss": "min"}, "extra_metrics": ["eval.accuracy"]}
PRUNED = {
    "objectives": {"eval.loss": "min", "model.parameters": "min"},
    "extra_metrics": ["eval.exact_match", "eval.retention_loss"],
    "job.evaluate.tasks.2.name": "retention",
    "job.method.keep_heads": False,
    "pick.tied": False,
    "search.num_trials": 5,
    "prune_after_tuning": True,
}
CASES = {
    # The model, the rows, the job's written fields and the space; then the values that differ from USUAL.
    "few scored rows": ("chat", "sums", {}, LORA, SHOWN | {"scheduler.grace_steps": 30}),
    "many scored rows": (
        *("chat", "many sums", HALF, LORA),
        {"objectives": {"eval.exact_match": "max"}, "job.train.metric_for_best_model": "eval.exact_match"},
    ),
    "few labels": ("chat", "labels", {}, LORA, BY_LOG_LOSS),
    "many labels": ("chat", "many labels", HALF, LORA, {"objectives": {"eval.accuracy": "max"}}),
    "text": ("chat", "text", {}, LORA, {"scheduler.grace_steps": 24}),
    "dpo": ("chat", "pairs", {"method": "dpo"}, RATES, {"objectives": {"eval.preference_loss": "min"}}),
    "grpo": (
        *("chat", "sums", {"method": {"name": "grpo", "rewards": ["exact_match"], "max_completion_length": 16}}, RATES),
        SHOWN | {"objectives": {"eval.reward": "max"}, "scheduler.grace_steps": 34},
    ),
    "embedder": ("embedder", "labels", {}, RATES, BY_LOG_LOSS | {"job.train.metric_for_best_model": "eval.log_loss"}),
    "sizes": ("chat", "sums", PRUNE, SIZES, PRUNED),
    "sizes of qwen2": ("qwen2", "sums", PRUNE, SIZES, PRUNED | {"job.method.keep_heads": True}),
    "mask search": (
        *("wide", "few sums", {"method": {"name": "atp", "multiple_of": 8}}, SIZES),
        PRUNED
        | {"search.num_trials": 12, "prune_after_tuning": False}
        | {"job.method.search_fraction": 1, "job.method.search_loss": "all_tokens"},
    ),
    "compression": (
        *("chat", "sums", PRUNE, SCHEMES | {"method.remaining": {"choice": [1.0, 0.8, 0.6], "grid": True}}),
        {"objectives": {"eval.exact_match": "max", "model.bytes": "min"}}
        | {"scheduler.name": "none", "search.name": "optuna"},
    ),
}


@pytest.fixture
def find_model(tiny_model, tmp_path):
    def find(kind: str) -> str:
        folder = tmp_path / kind
        if kind == "embedder":
            save_model(folder, "encoder")
        elif kind == "wide":
            tiny_model_folder(folder, intermediate_size=4096)
        elif kind == "thinker":
            template = tiny_model_folder(folder) / "chat_template.jinja"
            template.write_text(CHATML + "{% if enable_thinking %}{% endif %}")
        elif kind == "qwen2":
            sizes = {"hidden_size": 32, "intermediate_size": 256, "num_attention_heads": 4, "num_key_value_heads": 2}
            config = Qwen2Config.from_dict(sizes | {"num_hidden_layers": 2, "vocab_size": 264})
            Qwen2ForCausalLM(config).save_pretrained(folder)
            tiny_tokenizer().save_pretrained(folder)
        else:
            return str(tiny_model)
        return str(folder)

    return find


@pytest.fixture
def make_sweep(tiny_model, tmp_path):
    def make(rows="sums", job=None, model=tiny_model, **fields) -> SweepJob:
        job = job or {}
        data = {"train": str(write_jsonl(tmp_path / "rows.jsonl", ROWS[rows])), **job.get("data", {})}
        training = {"kind": "train", "name": "own", "model": str(model), **job, "data": data}
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(training))
        tree = {"kind": "sweep", "name": "search", "job": {"extends": "job.yaml"}, **fields}
        (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
        return load(tmp_path / "sweep.yaml")

    return make


def read(sweep, keys):
    return {key: get_value(dump(sweep), key.split(".")) for key in keys}


def store(sweep: SweepJob) -> SweepJob:
    begun = complete_job(sweep)
    run_folder(sweep).mkdir(parents=True)
    write_stored_job(run_folder(sweep), begun)
    return begun


@pytest.mark.parametrize("case", CASES)
def test_the_shortest_sweep_gets_the_generated_values(make_sweep, find_model, case):
    kind, rows, job, space, values = CASES[case]
    sweep = choose_values(make_sweep(rows, job, find_model(kind), space=space))

    assert read(sweep, USUAL | values) == USUAL | values
    assert sweep.stops_early == (sweep.scheduler.name == "asha")
    assert any(line.startswith("chosen     objectives") for line in sweep.choices.lines)


def test_a_search_on_a_sample_gets_the_generated_values(make_sweep):
    space = {RATE: {"choice": [0.0005, 0.001, 0.002], "grid": True}}
    values = USUAL | SHOWN | {"scheduler.name": "none", "search.name": "optuna", "pick.tied": False}
    assert read(choose_values(make_sweep(space=space, search_fraction=0.2)), values) == values


@pytest.mark.parametrize(
    ("kinds", "own", "other"), [(("chat", "thinker"), {}, NO_THINKING), (("thinker", "chat"), NO_THINKING, {})]
)
def test_each_base_model_gets_what_it_needs_and_keeps_it(make_sweep, find_model, tmp_path, kinds, own, other):
    first, second = map(find_model, kinds)
    given = make_sweep(model=first, space={"model": [first, second], **RATES})
    sweep = store(given)

    values = USUAL | {"objectives": {"eval.exact_match": "max", "model.parameters": "min"}}
    values |= {"search.num_trials": 6, "scheduler.name": "none", "space.model.grid": True}
    values |= {"job.model.chat_template_kwargs": own}
    values |= {"space.model.choice": [{"source": first}, {"source": second, "chat_template_kwargs": other}]}
    assert read(sweep, values) == values
    assert any(line.startswith("warning") and "21 scored rows" in line for line in sweep.choices.lines)

    # A model that joins the sweep later is set up like the others, which are not read again.
    third = str(Path(second).copy(tmp_path / "third"))
    extended = complete_job(make_sweep(model=first, space={"model": [first, second, third], **RATES}))
    assert extended.space["model"].choice[2] == {"source": third, "chat_template_kwargs": other}
    assert dump(complete_job(given)) == dump(sweep)


def test_a_sweep_without_a_space_gets_the_generated_space(make_sweep):
    given = make_sweep()
    sweep = store(given)
    assert dump(sweep) == dump(choose_values(make_sweep(space=LORA))) == dump(complete_job(given))

    full = choose_values(make_sweep(job={"adapter": "full"}))
    assert {key: space.loguniform for key, space in full.space.items()} == {RATE: (2.5e-6, 8e-5)}


def test_the_generator_writes_only_the_space_and_what_was_passed(make_sweep, find_model, tmp_path):
    make_sweep()
    job = load(tmp_path / "job.yaml")
    shortest = {"kind": "sweep", "name": "s", "job": {"extends": "job.yaml"}}

    text = scaffold_sweep(job, "job.yaml", name="s", prune=False, budget="4", time=lambda _: 1).text
    assert yaml.safe_load(text) == shortest | {"space": LORA, "search": {"num_trials": 4}}

    thinker = find_model("thinker")
    text = scaffold_base_models(job, "job.yaml", name="s", bases=[thinker], budget=None, time=lambda _: 1).text
    assert yaml.safe_load(text) == shortest | {"space": {"model": [job.model.source, thinker], **RATES}}


def test_a_written_value_wins(make_sweep, find_model):
    job = {"method": PRUNE["method"] | {"keep_heads": False}, "evaluate": {"tasks": ["exact_match"]}}
    written = {"objectives": {"eval.loss": "min"}, "extra_metrics": [], "prune_after_tuning": False}
    given = make_sweep(
        "sums", job, find_model("qwen2"), space=SIZES, search={"name": "random", "num_trials": 3}, **written
    )
    sweep = choose_values(given)

    assert read(sweep, written) == written
    assert (sweep.search, sweep.job.method) == (given.search, given.job.method)
    assert sweep.job.evaluate.tasks == given.job.evaluate.tasks


def test_a_written_score_is_measured_at_the_rungs_unless_the_job_forbids_it(make_sweep):
    fields = {"space": RATES, "objectives": {"eval.exact_match": "max"}}
    assert choose_values(make_sweep(**fields)).stops_early
    assert not choose_values(make_sweep(job={"train": {"metric_for_best_model": None}}, **fields)).stops_early


def test_the_hardware_changes_no_choice(make_sweep):
    one = choose_values(make_sweep(job={"resources": {"gpus_per_worker": 0}}, max_concurrent_trials=1))
    many = choose_values(make_sweep(job={"resources": {"gpus_per_worker": 1, "workers": 4}}))
    placement = {"job.resources": dump(one.job.resources), "max_concurrent_trials": 1}
    assert dump(many.changed(placement)) == dump(one)


def test_a_sweep_resumes_with_its_own_values_unless_others_are_written(make_sweep, monkeypatch):
    given = make_sweep("sums", PRUNE, space=SIZES)
    begun = store(given)
    assert not any(key.startswith(("objectives", "search")) for key in read_stored_job(run_folder(given)).written)

    monkeypatch.setattr("lmray.train.sweep_planning.objective.MIN_ACCURACY_EXAMPLES", 2)
    monkeypatch.setattr("lmray.train.sweep_planning.rule.NUM_DENSE_TRIALS", 2)
    assert dump(complete_job(given)) == dump(begun)

    extended = complete_job(given.changed({"search.num_trials": 9}))
    assert dump(extended) == dump(begun.changed({"search.num_trials": 9}))
    check_sweep(extended, run_folder(given))


def test_a_written_knee_replaces_the_stored_pick(make_sweep):
    assert store(make_sweep(space=RATES)).pick.tied
    assert not complete_job(make_sweep(space=RATES, pick="knee")).pick.tied
    assert complete_job(make_sweep(space=RATES, pick={"within": 0.05})).pick.within == 0.05
