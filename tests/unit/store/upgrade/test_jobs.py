"""Jobs, plans and steps of format 0, and the digests of their scores."""

from __future__ import annotations

import copy

import pytest
import yaml

from lmray.config import Document, dump, dump_for_run_key, dump_written
from lmray.data.spec import DataSpec, EvalData
from lmray.errors import ConfigError
from lmray.job import decode_job, load
from lmray.job.changes import list_changes
from lmray.job.stored import keep_chosen_values, parse_stored_job
from lmray.store.upgrade.jobs import is_job_record, rename_fields, upgrade_job
from lmray.store.upgrade.pipelines import upgrade_step
from lmray.store.upgrade.plans import upgrade_plan
from lmray.store.upgrade.sections import to_digest_form
from tests.support.defaults import changed_default

# A run's job.yaml as the first release wrote it, without some fields of its inner sections.
FIRST = yaml.safe_load("""
kind: train
name: half
storage: null
model: {source: m, revision: null, dtype: float32}
data:
  train: [{source: rows.jsonl, mapping: null, weight: 1.0}]
  eval: {split: 0.25, by: null, sources: [], seed: 0}
  max_length: 1024
method: {name: grpo, rewards: [{name: exact_match}], num_questions: 4}
adapter: {name: lora, r: 4, lora_dropout: 0.0}
sharding: {name: auto}
train: {per_device_train_batch_size: 8, gradient_accumulation_steps: 1, learning_rate: 0.0002,
  lr_scheduler_type: {name: cosine}, gradient_checkpointing: false}
evaluate: {tasks: [], base: true}
resources: {workers: 1, gpus_per_worker: 0, cpus_per_worker: null, max_failures: 3, on_oom: fail,
  async_checkpoints: false, step_timeout_s: 1800.0, price_per_worker_hour: null}
output: null
report_to: []
""")
USERS = {
    "kind": "train",
    "name": "half",
    "model": {"source": "m", "dtype": "float32"},
    "data": {"train": [{"source": "rows.jsonl"}], "eval": {"split": 0.25}},
    "method": {"name": "grpo", "rewards": ["exact_match"], "num_prompts": 4},
    "adapter": {"r": 4},
}


def resume(tree, record):
    stored = parse_stored_job(yaml.safe_dump(record), "job.yaml")
    job = keep_chosen_values(decode_job(Document("job", tree)), stored)
    return job, list_changes(stored.values, job, ignore=["resources", "job.resources", "max_concurrent_trials"])


def test_a_value_is_chosen_if_it_equals_its_old_default():
    before = copy.deepcopy(FIRST)
    job, changes = resume(USERS, FIRST)
    assert not changes and before == FIRST
    assert (job.train.learning_rate, job.train.lr_scheduler_type.name) == (2e-4, "cosine")  # not today's for GRPO

    assert resume(USERS | {"adapter": "lora"}, FIRST)[1] == ["adapter.r"]


def test_every_default_that_a_job_relied_on_is_written_out(tmp_path):
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(FIRST))
    with changed_default(EvalData, "by_content", True, within=[DataSpec]):
        job, changes = resume(USERS, FIRST)
        assert not changes and not job.data.eval.by_content
        assert dump_written(load(tmp_path / "job.yaml"))["data"]["eval"] == {"split": 0.25, "by_content": False}


def test_what_was_left_to_the_method_or_the_plan_stays_so():
    record = FIRST | {"train": {}, "adapter": {"name": "full"}}
    values, written = upgrade_job(record, "job.yaml")
    assert values["train"]["learning_rate"] == 1e-6 and not any(key.startswith("train") for key in written)

    values, _ = upgrade_job(FIRST | {"method": {"name": "prune"}}, "job.yaml")
    assert "calibration_rows" not in values["method"] and values["method"]["reconstruct"] is True


def test_a_batch_size_that_was_left_to_grpo_is_written_out(tmp_path):
    record = FIRST | {"method": FIRST["method"] | {"num_questions": 16}, "train": {}}
    users = USERS | {"method": USERS["method"] | {"num_prompts": 16}}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(record))
    assert load(tmp_path / "job.yaml").global_batch_size == decode_job(Document("job", users)).global_batch_size == 32
    assert not resume(users, record)[1]


def test_a_plan_does_not_know_what_a_reward_function_got():
    rewards = [{"name": "python", "function": "a:b"}, {"name": "python", "function": "a:c", "conversational": False}]
    plan = upgrade_plan({"fields": {"method.name": "grpo", "method.rewards": rewards}, "model": {}}, "plan.json")
    assert ["conversational" in reward for reward in plan["fields"]["method.rewards"]] == [False, True]


def test_a_sweep_keeps_its_calibration_and_its_default_objective():
    space = {"adapter.r": {"choice": [4, 8]}}
    sweep = {"kind": "sweep", "name": "ranks", "space": space}
    job, changes = resume(sweep | {"job": USERS}, sweep | {"job": FIRST, "objectives": {"eval.loss": "min"}})
    assert not changes and job.objectives == {"eval.loss": "min"}

    pruning = FIRST | {"method": {"name": "prune", "calibration_rows": 32}}
    job, _ = resume(sweep | {"job": USERS | {"method": "prune"}}, sweep | {"job": pruning})
    assert not job.job.method.counts_calibration_tokens


def test_old_names_are_renamed_only_where_they_named_a_field():
    old = {
        "protect": {"detour": 0.1},
        "plan": {"off_by": 0.3, "raise_rate": False},
        "job": {"resources": {"answer_workers": 1}, "data": {"filter": {"detour": "x"}}},
        "space": {"method.num_questions": {"choice": [1]}, "method": {"choice": [{"num_questions": 2}]}},
    }
    assert rename_fields(old) == {
        "protect": {"max_loss_increase": 0.1},
        "plan": {"replan_threshold": 0.3, "scale_learning_rate": False},
        "job": {"resources": {"rollout_workers": 1}, "data": {"filter": {"detour": "x"}}},
        "space": {"method.num_prompts": {"choice": [1]}, "method": {"choice": [{"num_prompts": 2}]}},
    }


def test_a_users_file_is_no_record_and_an_old_name_in_it_is_unknown(tmp_path):
    assert is_job_record(FIRST, "job.yaml") and is_job_record(FIRST, "best.yaml")
    assert not is_job_record(dump(decode_job(Document("job", USERS))), "job.yaml")  # what `lmray show` prints
    own = USERS | {"storage": "store", "resources": FIRST["resources"], "method": FIRST["method"]}
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(own))
    with pytest.raises(ConfigError, match=r"method\.num_questions: unknown key"):
        load(tmp_path / "job.yaml")


def test_a_plan_gets_the_fields_that_its_key_left_out():
    fields = {"method.name": "grpo", "method.num_questions": 4, "data.train": [{"source": "a"}], "data.eval.split": 0.1}
    plan = upgrade_plan({"fields": fields | {"model.source": "m"}, "model": {}}, "plan.json")
    assert plan["fields"]["method.num_prompts"] == 4 and plan["fields"]["data.eval.by_content"] is False
    assert plan["fields"]["data.train"][0]["image_files"] is True and plan["model"] == {"target_rule": "peft"}
    assert plan["fields"]["model.vision.freeze_tower"] is True

    batch = upgrade_plan({"fields": {"engine.name": "native", "model.source": "m"}, "model": {}}, "plan.json")
    assert batch["fields"]["model.vision"]["freeze_tower"] is True and batch["model"] == {}


@pytest.mark.parametrize(("facts", "expected"), [({}, 32), ({"calibration_rows": 7}, 7)])
def test_a_pruning_plan_has_its_calibration_rows_among_its_facts(facts, expected):
    plan = upgrade_plan({"fields": {"method.name": "prune", "method.calibration_rows": 32}, "model": facts}, "plan")
    assert plan["model"]["calibration_rows"] == expected and "method.calibration_rows" not in plan["fields"]


def test_a_step_needs_the_steps_that_began_before_it():
    def step(began, job, **more):
        return {"state": "succeeded", "key": f"key{began}", "began": began, "verdicts": [], "job": job, **more}

    export = {"artifact": "a", "folder": None, "format": "gguf"}
    steps = {"train": step(1, FIRST), "export": step(2, export, settings="digest", inputs={}), "again": step(3, None)}
    upgraded = upgrade_step(steps["export"], steps, "export.json")
    assert upgraded["needs"] == {"train": "key1"} and upgraded["inputs"] == {} and "settings" not in upgraded
    assert upgraded["job"] == export | {"trust_remote_code": False} and upgraded["written"] == ["artifact", "format"]
    assert upgrade_step(steps["train"], steps, "train.json")["inputs"] is None


def test_a_scores_digest_covers_what_it_always_did_and_any_other_value():
    def form(task):
        job = decode_job(Document("job", USERS | {"evaluate": {"tasks": [task]}}))
        return to_digest_form("tasks", dump_for_run_key(job.evaluate.tasks[0])), dump(job.evaluate.tasks[0])

    reduced, whole = form("bleu")
    assert whole.keys() - reduced.keys() == {"effective_order", "decimal_separator"} & whole.keys() != set()
    assert form({"name": "bleu", "effective_order": True})[0]["effective_order"] is True
