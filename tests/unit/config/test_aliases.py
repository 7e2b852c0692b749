"""Renamed job fields: both spellings decode to one job, and the stored keys stay."""

import json

import pytest

from lmray.config import Document, dump, with_overrides
from lmray.config.tree import merge
from lmray.errors import ConfigError
from lmray.job import KINDS, decode_job
from lmray.job.space import value_of, with_values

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
    assert decode(f"method.{other}=9", **{written: 7}).method.num_questions == 9
    assert decode(f"method={{{other}: 9}}", **{written: 7}).method.num_questions == 9
    assert merge({written: 7}, {other: 9}) == {other: 9}
    job = decode(**{written: 7})
    assert with_values(job, {f"method.{other}": 9}).method.num_questions == 9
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
