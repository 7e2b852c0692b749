"""The training job that `lmray new` derives from the data and the machine."""

from __future__ import annotations

import pytest
import yaml

from lmray.config import is_name
from lmray.data.choose import choose_eval_split
from lmray.job import load
from lmray.new.train import derive_name, scaffold_train_job
from lmray.testing.jobs import write_jsonl
from lmray.train.choices import choose_values
from lmray.train.planning.plan import make_plan


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("faq.csv", "faq"),
        ("data/My FAQ (v1.2) [final].jsonl.gz", "My-FAQ-v1.2-final"),
        ("./chats/*.jsonl", "chats"),
        ("質問/", "質問"),
        ("hf:OWNER/NAME:train", "NAME-train"),
        ("data/dataset_info.json:dolly", "dolly"),
        ("-_.csv", "own-data"),
        ("a" * 100 + ".csv", "a" * 64),
        ("😀.csv", "own-data"),
        ("cafe\u0301.csv", "café"),
    ],
)
def test_name_is_derived_from_the_source(source, name):
    assert derive_name(source) == name and is_name(name)


@pytest.mark.parametrize(("num", "share"), [(1, None), (2, 0.2), (199, 0.2), (200, 0.1), (5000, 0.1), (100_000, 0.005)])
def test_validation_fraction_shrinks_with_dataset_size(num, share):
    assert choose_eval_split(num) == share


def test_the_file_has_only_what_is_the_users(tmp_path, tiny_model):
    data = str(write_jsonl(tmp_path / "faq.jsonl", [{"Frage": f"{one}?", "Antwort": str(one)} for one in range(9)]))
    scaffold = scaffold_train_job([data], model=str(tiny_model), name="faq", overrides=["adapter.r=4"])

    source = {"source": data, "mapping": {"prompt": "Frage", "completion": "Antwort"}}
    own = {"model": str(tiny_model), "data": {"train": [source]}, "adapter": {"r": 4}}
    assert yaml.safe_load(scaffold.text) == {"kind": "train", "name": "faq", **own}


@pytest.mark.parametrize(("count", "packing"), [(40, False), (1200, True)])
def test_small_datasets_are_unpacked_and_get_enough_steps(tmp_path, tiny_model, count, packing):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"{one}?", "completion": "1"} for one in range(count)])
    path = tmp_path / "job.yaml"
    path.write_text(scaffold_train_job([str(data)], model=str(tiny_model), name="few").text, encoding="utf-8")
    job = choose_values(load(path))
    assert job.data.packing == packing and make_plan(job).steps >= 30


def test_single_example_has_no_validation_set(tmp_path, tiny_model):
    data = write_jsonl(tmp_path / "one.jsonl", [{"prompt": "one?", "completion": "1"}])
    path = tmp_path / "job.yaml"
    path.write_text(scaffold_train_job([str(data)], model=str(tiny_model), name="one").text, encoding="utf-8")
    job = choose_values(load(path))
    assert job.data.eval is None and make_plan(job).steps == 2
    assert job.request_resources().is_preemptible


@pytest.mark.integration
@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([], (1e-3, 8, True)),
        (["adapter=full"], (2e-5, 8, True)),
        (["method=dpo"], (1e-4, 8, True)),
        (["method={name: grpo, rewards: [exact_match], max_completion_length: 8}"], (1e-5, 32, False)),
        (["train={global_batch_size: 16, save_interval_s: null}"], (1e-3, 16, False)),
    ],
)
def test_overrides_reach_the_rule(tmp_path, tiny_model, overrides, expected):
    rows = [{"prompt": f"{one}?", "chosen": "yes", "rejected": "no " * 30} for one in range(80)]
    data = write_jsonl(tmp_path / "rows.jsonl", rows)
    scaffold = scaffold_train_job([str(data)], model=str(tiny_model), name="rule", overrides=overrides)
    (path := tmp_path / "job.yaml").write_text(scaffold.text, encoding="utf-8")
    job = choose_values(load(path))
    plan = make_plan(job)

    saves_by_time = job.save_steps is None or job.save_steps > max(50, plan.steps)
    assert (job.train.learning_rate, plan.rows_per_step, saves_by_time) == expected
    assert plan.data.dropped == 0, "`max_length` covers the longer side of a pair"
    assert "learning_rate" not in str(plan.warnings)
    assert job.method.name != "grpo" or not (job.train.early_stopping_patience or job.train.load_best_model_at_end)


@pytest.mark.integration
def test_plain_text_takes_an_override_of_its_own_method(tmp_path, tiny_model):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"text": f"text number {one}"} for one in range(20)])
    overrides = ["method.cross_document_attention=true"]
    scaffold = scaffold_train_job([str(data)], model=str(tiny_model), name="text", overrides=overrides)
    assert yaml.safe_load(scaffold.text)["method"] == {"name": "pretrain", "cross_document_attention": True}


@pytest.mark.integration
def test_an_online_method_has_room_for_its_completions(tmp_path, tiny_model):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": f"{one}?", "completion": "4"} for one in range(20)])
    overrides = ["method={name: grpo, rewards: [exact_match], max_completion_length: 100}"]
    scaffold = scaffold_train_job([str(data)], model=str(tiny_model), name="online", overrides=overrides)
    (path := tmp_path / "job.yaml").write_text(scaffold.text, encoding="utf-8")
    job = choose_values(load(path))
    assert job.data.max_length >= make_plan(job).data.tokens_max + 100
    assert job.evaluate.max_new_tokens == 100
