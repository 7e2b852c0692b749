"""`lmray new sweep` writes a sweep that loads, has the job as its baseline, and fits the budget."""

from __future__ import annotations

import pytest
import yaml

from lmray.config import dump_written
from lmray.errors import ConfigError
from lmray.job import load
from lmray.job.space import list_combinations
from lmray.new.sweep import scaffold_compression, scaffold_sweep
from lmray.sweep.baseline import is_baseline
from lmray.sweep.jobs import check_sweep
from lmray.sweep.record import Trial
from lmray.sweep.sampler import sample_next_values
from lmray.sweep.trial_jobs import make_trial_job
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan

PRUNE = {"name": "prune", "remaining": 1.0, "multiple_of": 8}


@pytest.fixture
def scaffold(tiny_model, tiny_data, tmp_path):
    def write(changes=None, *, prune=False, budget=None):
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes or {})
        (tmp_path / "my: job.yaml").write_text(yaml.safe_dump(dump_written(job)))
        text = scaffold_sweep(job, "my: job.yaml", name=None, prune=prune, budget=budget, time=lambda _: 1200).text
        (tmp_path / "sweep.yaml").write_text(text)
        return choose_values(load(tmp_path / "sweep.yaml"))

    return write


@pytest.mark.parametrize(
    ("lines", "expected"),
    [("", (True, 0)), ("preemptible: true\npriority: 5\n", (True, 5)), ("preemptible: false\n", (False, 0))],
)
def test_the_sweep_takes_over_the_jobs_terms_in_the_queue(tiny_model, tiny_data, tmp_path, lines, expected):
    tree = dump_written(tiny_job(tiny_model, tiny_data, tmp_path / "store", data__eval=None))
    del tree["preemptible"]
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(tree) + lines)
    job = load(tmp_path / "job.yaml")
    text = scaffold_sweep(job, "job.yaml", name=None, prune=False, budget=None, time=lambda _: 1200).text
    (tmp_path / "sweep.yaml").write_text(text)

    request = load(tmp_path / "sweep.yaml").request_resources()
    assert (request.is_preemptible, request.priority) == expected


@pytest.mark.parametrize(
    ("changes", "prune", "num_keys"), [({}, False, 3), ({"data__eval": None}, True, 5), ({"adapter": "full"}, False, 1)]
)
def test_the_job_is_the_baseline(scaffold, changes, prune, num_keys):
    sweep = scaffold(changes, prune=prune)
    assert (
        len(sweep.space) == num_keys and sweep.stops_early and sweep.job.data.eval and sweep.job.method.prunes == prune
    )
    assert is_baseline(sweep, Trial("001", sample_next_values(sweep, []), "unfinished"))


def test_the_budget_is_trials_or_time(scaffold):
    timed = scaffold(budget="2h")
    assert (timed.search.num_trials, timed.time_budget_s, scaffold(budget="5").search.num_trials) == (17, 7200, 5)
    for budget in ("soon", "1", "5m"):
        with pytest.raises(ConfigError, match="--budget"):
            scaffold(budget=budget)
    with pytest.raises(ConfigError, match="--prune"):
        scaffold({"model__quantization": "nf4"}, prune=True)


@pytest.mark.parametrize(("changes", "num_trials"), [({"method": PRUNE}, 12), ({"model__quantization": "nf4"}, 6)])
def test_compression_is_a_grid_of_score_against_bytes(tiny_model, tiny_data, tmp_path, changes, num_trials):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", evaluate__tasks=["loss", "f1"], **changes)
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump_written(job)))
    bases = [str(tiny_model_folder(tmp_path / "small", seed=1))]
    (tmp_path / "sweep.yaml").write_text(scaffold_compression(job, "job.yaml", name=None, bases=bases).text)
    sweep = choose_values(load(tmp_path / "sweep.yaml"))
    assert sweep.objectives == {"eval.f1": "max", "model.bytes": "min"} and sweep.num_trials == num_trials
    assert is_baseline(sweep, Trial("001", sample_next_values(sweep, []), "finished"))


def test_compression_leaves_out_the_schemes_that_a_model_cannot_have(tiny_model, tiny_data, tmp_path):
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store", model__quantization="nf4", evaluate__tasks=["f1"])
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump_written(job)))
    bases = [str(tiny_model_folder(tmp_path / "odd", intermediate_size=40))]
    scaffold = scaffold_compression(job, "job.yaml", name=None, bases=bases)
    (tmp_path / "sweep.yaml").write_text(scaffold.text)
    sweep = choose_values(load(tmp_path / "sweep.yaml"))
    assert list(sweep.space["output.quantize"].choice) == [None, "w8a8"]
    assert any("w4a16" in line and "40" in line for line in scaffold.findings)

    (tmp_path / "sweep.yaml").write_text(scaffold.text.replace("w8a8", "w4a16"))
    with pytest.raises(ConfigError, match=r"output.quantize=w4a16.*40"):
        check_sweep(load(tmp_path / "sweep.yaml").changed({"job.model.quantization": None}), tmp_path / "none")


def test_only_sizes_that_the_model_can_have_are_written(scaffold, tmp_path):
    sweep = scaffold(prune=True)
    assert 0.5 not in sweep.space["method.remaining"].choice
    check_sweep(sweep, tmp_path / "none")


def test_a_pruning_sweep_also_drops_layers_at_the_sizes_that_allow_it(scaffold, tmp_path):
    sweep = scaffold({"method": PRUNE | {"criterion": "taylor", "remaining": 0.4}}, prune=True)
    tried = [tuple(values.values()) for values in list_combinations(sweep.job, sweep.pruning_space)]
    # Of two layers, 0.4 leaves none, and 0.5 to 0.9 leave the same one.
    assert tried == [(0.4,), (0.5, "taylor"), (0.5, "depth"), (0.6,), (0.7,), (0.8,), (0.9,), (1.0,)]
    check_sweep(sweep, tmp_path / "none")


@pytest.mark.parametrize(
    "fields", [{"criterion": "depth"}, {"layers": 1, "remaining": 0.5}, {"recovery": "masked"}, {"name": "atp"}]
)
def test_the_criterion_stays_if_the_job_drops_layers_or_each_size_is_tuned(scaffold, fields):
    assert "method.criterion" not in scaffold({"method": PRUNE | fields}, prune=True).space


def test_the_criterion_stays_if_the_model_cannot_drop_layers(scaffold, tmp_path):
    biased = tiny_model_folder(tmp_path / "biased", mlp_bias=True)
    assert "method.criterion" not in scaffold({"model__source": str(biased)}, prune=True).space


def test_a_time_budget_pays_for_dropping_layers(scaffold):
    both = scaffold({"method": PRUNE}, prune=True, budget="2h")
    depth_only = scaffold({"method": PRUNE | {"criterion": "depth"}}, prune=True, budget="2h")
    assert both.search.num_trials < depth_only.search.num_trials


def test_the_objective_is_the_methods(scaffold):
    sweep = scaffold({"method": {"name": "raft", "rewards": ["exact_match"]}})
    assert sweep.objectives == {"eval.reward": "max"} and sweep.stops_early


def test_bases_with_other_tokens_are_compared_by_a_task(tiny_model, tiny_data, tmp_path):
    base = tiny_model_folder(tmp_path / "other")
    template = base / "chat_template.jinja"
    template.write_text("Hello. " + template.read_text())
    job = tiny_job(tiny_model, tiny_data, tmp_path / "store")
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(dump_written(job)))
    (tmp_path / "sweep.yaml").write_text(scaffold_compression(job, "job.yaml", name=None, bases=[str(base)]).text)
    sweep = choose_values(load(tmp_path / "sweep.yaml"))
    assert sweep.quality_metric == "eval.f1"
    check_sweep(sweep, tmp_path / "none")


@pytest.mark.parametrize(
    ("changes", "objective", "stops_early"),
    [
        ({}, "eval.exact_match", True),
        ({"evaluate__max_examples": 1}, "eval.loss", True),
        ({"evaluate__max_examples": 1, "train__metric_for_best_model": "exact_match"}, "eval.exact_match", True),
        ({"train__metric_for_best_model": "loss"}, "eval.loss", True),
        ({"method": {"name": "raft", "rewards": ["exact_match"]}}, "eval.reward", True),
        ({"resources__workers": 2, "sharding": "ddp"}, "eval.exact_match", True),
        ({"resources__workers": 2, "sharding": "fsdp2"}, "eval.exact_match", False),
        ({"resources__workers": 2, "sharding": "auto"}, "eval.exact_match", False),
    ],
)
def test_the_tasks_score_is_the_objective_or_stands_beside_it(scaffold, monkeypatch, changes, objective, stops_early):
    monkeypatch.setattr("lmray.train.sweep_planning.objective.MIN_ACCURACY_EXAMPLES", 2)
    sweep = scaffold({"evaluate__tasks": ["loss", "decode_speed", "exact_match"], **changes})
    assert (sweep.quality_metric, sweep.stops_early) == (objective, stops_early)
    assert [task.name for task in make_trial_job(sweep, {}, "001").evaluate.tasks] == ["exact_match"]


@pytest.mark.parametrize(("num_rows", "objective"), [(40, {"eval.log_loss": "min"}), (260, {"eval.accuracy": "max"})])
def test_few_decisions_are_ranked_by_their_log_loss(scaffold, tmp_path, num_rows, objective):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"text": str(row), "team": "ab"[row % 2]} for row in range(num_rows)])
    mapping = {"name": "decision", "input": "text", "label": "team", "instructions": "Team?", "choices": ["a", "b"]}
    source = {"source": str(data), "mapping": mapping | {"list_choices": False}}
    split = {"split": 0.9, "by": None}
    sweep = scaffold({"data__train": [source], "data__eval": split, "evaluate__tasks": ["loss", "decision"]})
    assert sweep.objectives == objective and sweep.stops_early and sweep.max_concurrent_trials == "auto"
    assert sweep.job.train.learning_rate == 0.01, "the job's other settings of `train` stay"


def test_a_threshold_for_the_loss_is_not_applied_to_a_score(scaffold, monkeypatch):
    monkeypatch.setattr("lmray.train.sweep_planning.objective.MIN_ACCURACY_EXAMPLES", 2)
    stopping = {"train__eval_steps": 2, "train__early_stopping_patience": 2, "train__early_stopping_threshold": 0.05}
    sweep = scaffold({"evaluate__tasks": ["exact_match"], **stopping})
    assert (sweep.job.best_metric, sweep.job.train.early_stopping_threshold) == ("eval.loss", 0.05)
    assert sweep.quality_metric == "eval.exact_match" and not sweep.stops_early


@pytest.mark.integration
@pytest.mark.parametrize(
    ("changes", "usual_rate"),
    [({"train__learning_rate": 1e-3}, 1e-3), ({"adapter": "full", "train__learning_rate": 2e-5}, 2e-5)],
)
def test_no_trial_of_a_job_with_the_usual_rate_is_warned_of_its_rate(scaffold, changes, usual_rate):
    sweep = scaffold(changes)
    lowest, highest = sweep.space["train.learning_rate"].corners
    assert lowest <= usual_rate / 4 and highest >= 4 * usual_rate
    trial = make_trial_job(sweep, {"train.learning_rate": highest}, "002")
    assert "learning_rate" not in str(make_plan(trial).warnings)


@pytest.mark.integration
def test_the_rates_of_a_dpo_sweep_reach_below_the_usual_rate(scaffold, tmp_path):
    rows = [{"prompt": f"{one}?", "chosen": "yes", "rejected": "no"} for one in range(16)]
    sources = [{"source": str(write_jsonl(tmp_path / "pairs.jsonl", rows))}]
    sweep = scaffold({"method": "dpo", "data__train": sources, "data__eval": None, "train__learning_rate": 5e-4})
    assert tuple(sweep.space["train.learning_rate"].corners) == (1e-4 / 8, 1e-3)


@pytest.mark.parametrize("tasks", [[], ["rouge"], [{"name": "retention", "max_sequences": 4}]])
def test_the_trials_of_a_pruning_sweep_measure_what_they_forget(scaffold, tasks):
    sweep = scaffold({"method": PRUNE, "evaluate__tasks": tasks}, prune=True)
    names = [task.name for task in make_trial_job(sweep, {}, "001").evaluate.tasks]
    assert names.count("retention") == 1
    assert ("rouge" in names) == (tasks == ["rouge"])


@pytest.mark.parametrize(("width", "prune", "is_few"), [(4096, True, True), (4096, False, True), (16, False, False)])
def test_a_mask_search_with_few_tokens_gets_all_rows_and_tokens(scaffold, tmp_path, width, prune, is_few):
    model = tiny_model_folder(tmp_path / "model", intermediate_size=width)
    sweep = scaffold({"model__source": str(model), "method": PRUNE | {"name": "atp", "remaining": 0.9}}, prune=prune)
    method = sweep.job.method
    assert (method.search_fraction, method.search_loss) == ((1, "all_tokens") if is_few else (0.1, "completion"))
    assert method.remaining == 0.9
