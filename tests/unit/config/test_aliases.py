"""Renamed job fields: both spellings decode to one job, and the stored keys stay."""

import json
from functools import partial

import pytest

from lmray.components.methods._teacher import OnPolicy
from lmray.components.methods.grpo import Grpo
from lmray.components.methods.sft import Sft
from lmray.config import Document, dump, dump_for_run_key, with_overrides
from lmray.config.tree import merge
from lmray.errors import ConfigError
from lmray.federate.flower.policy import SiteLimits
from lmray.job import KINDS, decode_job
from lmray.job.federate import Planning, Protection
from lmray.job.space import value_of, with_values
from lmray.scheduling.resources.spec import Resources

BASE = {"kind": "train", "name": "a", "model": {"source": "m"}, "data": {"train": [{"source": "d.jsonl"}]}}
BASE |= {"adapter": "lora", "sharding": "auto"}
GRPO = {"name": "grpo", "rewards": ["exact_match"]}
SPELLINGS = [("num_questions", "num_prompts"), ("num_prompts", "num_questions")]


def decode(*overrides, **method):
    return decode_job(with_overrides(Document("job", BASE | {"method": GRPO | method}), overrides))


def test_both_spellings_give_one_job_with_the_stored_key():
    assert decode(num_prompts=7) == decode(num_questions=7) != decode()
    assert dump(decode(num_prompts=7))["method"]["num_questions"] == 7
    assert dump(decode("resources.rollout_workers=2"))["resources"]["answer_workers"] == 2


@pytest.mark.parametrize(("written", "other"), SPELLINGS)
def test_overrides_parents_and_trials_replace_the_other_spelling(written, other):
    assert decode(f"method.{other}=9", **{written: 7}).method.num_prompts == 9
    assert decode(f"method={{{other}: 9}}", **{written: 7}).method.num_prompts == 9
    assert merge({written: 7}, {other: 9}) == {other: 9}
    job = decode(**{written: 7})
    assert with_values(job, {f"method.{other}": 9}).method.num_prompts == 9
    assert value_of(job, f"method.{other}", {}) == 7


def test_both_spellings_in_one_section_are_refused():
    with pytest.raises(ConfigError, match=r"(?s)num_prompts.*num_questions.*hint"):
        decode(num_prompts=7, num_questions=8)


@pytest.mark.parametrize("written", SPELLINGS[0])
def test_an_error_names_the_key_as_written(written):
    with pytest.raises(ConfigError, match=rf"method\.{written}: found -1"):
        decode(**{written: -1})


def test_a_typo_is_pointed_to_the_new_name():
    with pytest.raises(ConfigError, match="did you mean `num_prompts`"):
        decode(num_prompt=7)


def test_the_schema_has_both_and_deprecates_the_old():
    properties = json.loads(json.dumps(KINDS["federate"].model_json_schema()))["$defs"]["Protection"]["properties"]
    assert properties["detour"] == properties["max_loss_increase"] | {"deprecated": True}


@pytest.mark.parametrize(
    ("cls", "name", "key", "value"),
    [
        (OnPolicy, "num_prompts", "num_questions", 3),
        (Resources, "rollout_workers", "answer_workers", 3),
        (Protection, "max_loss_increase", "detour", 0.5),
        (Planning, "scale_learning_rate", "raise_rate", False),
        (Planning, "replan_threshold", "off_by", 0.5),
        (SiteLimits, "require_secure_aggregation", "only_in_sums", True),
    ],
)
def test_python_has_the_documented_name_and_still_takes_the_stored_key(cls, name, key, value):
    cls = partial(cls, models=["m"]) if cls is SiteLimits else cls
    config = cls(**{name: value})
    assert getattr(config, name) == dump(config)[key] == dump_for_run_key(config)[key] == value
    assert name not in dump(config)
    assert config == cls(**{key: value}) == cls().model_copy(update={key: value})
    with pytest.warns(DeprecationWarning, match=name):
        assert getattr(config, key) == value


def test_a_default_that_releases_did_not_hash_stays_out_of_the_run_key():
    assert not {"answer_workers", "rollout_workers"} & set(dump_for_run_key(Resources()))


def test_a_subclass_may_redefine_the_field_under_its_old_name():
    class Few(Grpo):
        num_questions: int = 4

    assert Few(rewards=["exact_match"]).rollout_config.num_prompts == 4
    assert dump(Few(rewards=["exact_match"], num_questions=6))["num_questions"] == 6


def test_a_subclass_keeps_the_key_of_an_unrelated_field_with_such_a_name():
    class Own(Sft):
        num_prompts: int = 4

    assert dump(Own())["num_prompts"] == 4
