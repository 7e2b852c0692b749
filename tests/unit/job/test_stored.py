"""A run records which fields the user wrote, and keeps the values that lmray chose."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import pytest
import yaml

from lmray.components.adapters.lora import Lora
from lmray.config import Document, dump, dump_written
from lmray.errors import ArtifactError, ConfigError, RunConflictError
from lmray.job import DataSpec, TrainArgs, decode_job, load
from lmray.job.changes import list_changes
from lmray.job.stored import StoredJob, keep_chosen_values, read_stored_job, write_stored_job
from lmray.store.runs.index import RunIndex
from lmray.store.storage.files import write_atomic
from lmray.store.storage.store import open_store, run_folder
from lmray.sweep.jobs import make_best_job
from lmray.sweep.record import Trial
from lmray.sweep.trial_jobs import make_trial_job
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.support.defaults import changed_default

TRAIN = {"kind": "train", "name": "one", "model": {"source": "m"}, "data": {"train": [{"source": "rows.jsonl"}]}}
GRPO = {"name": "grpo", "rewards": ["exact_match"]}
SWEEP = {"kind": "sweep", "name": "rates", "job": TRAIN, "space": {"train.learning_rate": {"choice": [0.1, 0.2]}}}


def make(tree=TRAIN, **sections):
    return decode_job(Document("job", tree | sections))


def with_other_values(job, **values):
    """The record of `job` from a release with other defaults; `__` stands for a dot."""
    other = job.changed({key.replace("__", "."): value for key, value in values.items()})
    return StoredJob(dump(other), StoredJob.from_job(job).written)


def test_a_record_has_all_values_and_names_the_written_ones(tmp_path):
    write_stored_job(tmp_path, make(adapter={"r": 4}, train={"seed": 0}))
    record = yaml.safe_load((tmp_path / "job.yaml").read_text())
    assert record["written"] == ["kind", "name", "model.source", "data.train.0.source", "adapter.r", "train.seed"]
    assert record["format"] == 1 and record["train"]["learning_rate"] == 2e-4


def test_a_copy_and_a_sent_job_know_what_was_written():
    job = make(method=GRPO).changed({"adapter.r": 4, "train.optim.beta1": 0.8})
    assert dump_written(job)["train"] == {"optim": {"name": "adamw_torch", "beta1": 0.8}}
    assert dump_written(make(dump_written(job))) == dump_written(job)
    assert job.changed({"adapter": "full"}).train.learning_rate == 1e-6  # the method's default is still open


def test_chosen_values_are_kept_at_every_depth():
    job = make(SWEEP)
    other = {"job__adapter__r": 64, "job__data__train__0__weight": 2.0, "job__data__eval": {"split": 0.2}}
    stored = with_other_values(job, **other, job__train__lr_scheduler_type={"name": "linear"}, search__num_trials=3)
    assert len(list_changes(stored.values, job)) >= 5

    kept = keep_chosen_values(job, stored)
    assert dump(kept) == stored.values
    assert StoredJob.from_job(kept, stored).written == stored.written


def test_a_written_value_wins_and_its_removal_is_a_change():
    stored = StoredJob.from_job(make(train={"learning_rate": 0.01}))
    assert list_changes(stored.values, keep_chosen_values(make(), stored)) == ["train.learning_rate"]

    stored = with_other_values(make(), adapter__r=64)
    assert keep_chosen_values(make(adapter={"r": 4}), stored).adapter.r == 4


def test_hardware_and_trust_are_never_kept():
    job = make()
    stored = with_other_values(job, resources__gpus_per_worker=1, model__trust_remote_code=True)
    assert keep_chosen_values(job, stored) is job


def test_the_defaults_of_another_component_are_not_kept():
    stored = with_other_values(make(method="dpo"), method__beta=0.7)
    assert keep_chosen_values(make(method="kto"), stored).method.beta != 0.7


def test_a_field_that_came_later_is_a_change_only_if_it_is_written():
    values = dump(make())
    del values["train"]["warmup_ratio"]
    assert not list_changes(values, make())
    assert list_changes(values, make(train={"warmup_ratio": 0.5})) == ["train.warmup_ratio"]
    assert list_changes(values, make(adapter={"rank_pattern": {"q_proj": 2}})) == ["adapter.rank_pattern.q_proj"]


def test_a_stored_file_gives_the_job_that_ran(tmp_path):
    job = make(method=GRPO)
    stored = with_other_values(job, adapter__r=64)
    path = tmp_path / "job.yaml"
    path.write_text(stored.to_yaml())
    assert dump(load(path)) == stored.values
    assert dump_written(load(path)) == dump_written(job.changed({"adapter.r": 64}))

    (tmp_path / "next.yaml").write_text("extends: job.yaml\nname: next\n")
    assert dump(load(tmp_path / "next.yaml", "train.seed=1")) == dump(load(path, "name=next", "train.seed=1"))


@pytest.mark.parametrize(
    ("edit", "expected"),
    [(("seed: 0\n", "seed: 5\n"), "'seed': 5"), (("  train:\n", "  train:\n  - source: more.jsonl\n"), "more.jsonl")],
)
def test_an_edit_of_a_stored_file_counts(tmp_path, edit, expected):
    write_stored_job(tmp_path, make())
    path = tmp_path / "job.yaml"
    path.write_text(path.read_text().replace(*edit))
    assert expected in str(dump(load(path)))

    path.write_text(path.read_text().replace("warmup_ratio", "warmup_ration"))
    with pytest.raises(ConfigError, match=r"job\.yaml:\d+: train\.warmup_ration: unknown key"):
        load(path)


def test_the_best_job_has_the_values_of_its_trial(tmp_path):
    space = {"adapter": {"choice": ["lora", "ia3"]}}
    sweep = make(SWEEP, job=TRAIN | {"adapter": "ia3"}, space=space, storage=str(tmp_path))
    values = {"adapter": "lora"}
    stored = with_other_values(make_trial_job(sweep, values, "001"), adapter__r=64)
    write_atomic(run_folder(sweep) / "trials/001/job.yaml", stored.to_yaml())
    assert make_best_job(sweep, Trial("001", values, "finished", {})).adapter.r == 64


def test_the_console_lists_settings_and_no_key_of_the_record(tmp_path):
    write_stored_job(tmp_path / "runs/one", make())
    settings = RunIndex(open_store(str(tmp_path))).read_run("one").settings
    assert "train.seed" in settings and not {"format", "written"} & settings.keys()


def test_a_newer_format_is_refused(tmp_path):
    (tmp_path / "job.yaml").write_text(StoredJob.from_job(make()).to_yaml().replace("format: 1", "format: 99", 1))
    with pytest.raises(ArtifactError, match="format 99"):
        read_stored_job(tmp_path)


@pytest.mark.integration
def test_a_run_resumes_with_its_curve_after_defaults_have_changed(tiny_model, tiny_data, tmp_path):
    job = partial(tiny_job, tiny_model, tiny_data, tmp_path / "store")
    undisturbed = job(name="undisturbed")
    run_here(undisturbed, tmp_path)
    assert run_here(job(), tmp_path, stop_at=3).status == "stopped"

    with ExitStack() as stack:
        stack.enter_context(changed_default(TrainArgs, "warmup_ratio", 0.9))
        stack.enter_context(changed_default(Lora, "use_rslora", True))
        stack.enter_context(changed_default(DataSpec, "packing", True))
        assert run_here(job(), tmp_path).status == "succeeded"
        assert curve(job()) == pytest.approx(curve(undisturbed), abs=1e-6)
        assert run_here(job(), tmp_path).status == "already-done"
        assert run_here(load(run_folder(job()) / "job.yaml"), tmp_path).status == "already-done"
        with pytest.raises(RunConflictError, match=r"train\.warmup_ratio: 0\.05 -> 0\.9"):
            run_here(job(train__warmup_ratio=0.9), tmp_path)

        fresh = job(name="fresh")  # the control: a new run takes the new defaults
        run_here(fresh, tmp_path)
        assert curve(fresh) != pytest.approx(curve(undisturbed), abs=1e-3)
