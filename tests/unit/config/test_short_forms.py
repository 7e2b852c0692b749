"""A short form means its long form: in a file, in Python, in an override, and over a parent file."""

from __future__ import annotations

import jsonschema
import pandas as pd
import pytest
import yaml

import lmray
from lmray.api.jobs import read_job
from lmray.config import Document, dump, dump_written
from lmray.config.writer import expand_overrides
from lmray.errors import ConfigError
from lmray.federate.flower.error_codes import PolicyError
from lmray.federate.flower.inbound import InboundFilter
from lmray.job import KINDS, TrainJob, decode_job

TRAIN = {"kind": "train", "name": "router", "model": "org/base", "data": "a.csv"}
A = {"source": "a.csv"}
B = {"source": "b.csv"}
SWEEP = {"kind": "sweep", "name": "s", "job": TRAIN | {"data": {"train": "a.csv", "eval": 0.1}}}
SERVE = {"kind": "serve", "name": "e", "model": "org/base"}
GENERATE = {"kind": "generate", "name": "g", "model": "org/base"}


def load(path, tree, *overrides):
    path.parent.mkdir(exist_ok=True)
    path.write_text(yaml.safe_dump(tree))
    return lmray.load(path, *overrides)


@pytest.mark.parametrize(
    ("job", "key", "short", "long"),
    [
        (TRAIN, "model", "org/base", {"source": "org/base"}),
        (TRAIN, "data", "a.csv", {"train": [A]}),
        (TRAIN, "data", ["a.csv", B], {"train": [A, B]}),
        (TRAIN, "data", {"train": A, "eval": 0.2}, {"train": [A], "eval": {"split": 0.2}}),
        (TRAIN, "data", {"train": "a.csv", "eval": "b.csv"}, {"train": [A], "eval": {"sources": [B]}}),
        (TRAIN, "data", {"train": ["a.csv"], "replay": "b.csv"}, {"train": [A], "replay": B}),
        (TRAIN, "output", "faq", {"artifact": "faq"}),
        (SWEEP, "space", {"adapter.r": [4, 16]}, {"adapter.r": {"choice": [4, 16]}}),
        (SWEEP, "space", {"model": ["o/a", "o/b"]}, {"model": {"choice": [{"source": "o/a"}, {"source": "o/b"}]}}),
        (SERVE, "adapters", "faq", [{"artifact": "faq"}]),
        (SERVE, "adapters", ["faq@production"], [{"artifact": "faq", "stage": "production"}]),
        (SERVE, "fine_tuning", {"job": {"model": "o/a"}}, {"job": {"model": {"source": "o/a"}}}),
        (GENERATE, "data", "a.csv", {"sources": [A]}),
    ],
)
def test_a_short_form_is_its_long_form(tmp_path, job, key, short, long):
    from_file = load(tmp_path / "job.yaml", job | {key: short})

    assert dump_written(from_file)[key] == long
    assert from_file == KINDS[job["kind"]](**job | {key: short})
    assert dump(from_file) == dump(decode_job(Document("long", job | {key: long})))


def test_the_json_schema_takes_short_forms():
    check = jsonschema.Draft202012Validator(TrainJob.model_json_schema())

    assert check.is_valid(TRAIN | {"output": "faq", "data": {"train": "a.csv", "eval": 0.1}})
    assert not check.is_valid(TRAIN | {"model": ["org/base"]})


LONG = TRAIN | {
    "model": {"source": "org/base", "dtype": "float32"},
    "data": {"train": [A], "eval": {"split": 0.1, "by": "customer"}, "max_length": 64},
}
CHANGES = [
    (TRAIN, "model.dtype", "float16", "model", {"source": "org/base", "dtype": "float16"}),
    (TRAIN, "data.eval", 0.2, "data", {"train": [A], "eval": {"split": 0.2}}),
    (LONG, "model", "org/other", "model", {"source": "org/other", "dtype": "float32"}),
    (LONG, "data", "b.csv", "data", LONG["data"] | {"train": [B]}),
    (LONG, "data.eval", 0.2, "data", LONG["data"] | {"eval": {"split": 0.2, "by": "customer"}}),
    (LONG, "data.eval", "b.csv", "data", LONG["data"] | {"eval": {"sources": [B]}}),
]


@pytest.mark.parametrize(("job", "key", "value", "section", "expected"), CHANGES)
def test_a_change_keeps_the_rest_of_its_section(tmp_path, job, key, value, section, expected):
    parent = load(tmp_path / "parent.yaml", job)
    nested = value
    for name in reversed(key.split(".")):
        nested = {name: nested}
    step = {"job": "parent.yaml", "changes": {key: value}}
    pipeline = {"kind": "pipeline", "name": "p", "steps": {"first": step, "second": dict(step)}}
    load(tmp_path / "plain.yaml", pipeline | {"steps": {"first": {"job": job}}})

    changed = [
        lmray.load(tmp_path / "parent.yaml", f"{key}={value}"),
        parent.changed({key: value}),
        load(tmp_path / "child.yaml", {"extends": "parent.yaml", **nested}),
        load(tmp_path / "steps.yaml", pipeline).steps["second"].job,
        load(tmp_path / "over.yaml", {"extends": "plain.yaml", "steps": {"first": {"job": nested}}}).steps["first"].job,
    ]
    assert [dump_written(one)[section] for one in changed] == [expected] * len(changed)


def test_a_pipelines_graph_and_a_federation_see_short_forms(tmp_path):
    steps = {
        "train": {"job": TRAIN | {"output": "faq"}},
        "promote": {"promote": {"artifact": "${steps.train.artifact}"}},
    }
    pipeline = load(tmp_path / "a.yaml", {"kind": "pipeline", "name": "p", "steps": steps})
    assert pipeline.steps["train"].job.output.artifact == "faq"

    federation = {"kind": "federate", "name": "f", "job": TRAIN | {"data": {"eval": 0.1}}}
    federation |= {"sites": [{"name": "a"}, {"name": "b"}], "superlink": {"address": "localhost:9093"}}
    assert load(tmp_path / "b.yaml", federation).job.data.eval.split == 0.1


def test_an_override_reaches_into_a_short_source(tmp_path):
    job = load(tmp_path / "job.yaml", TRAIN, "data.train.0.mapping={prompt: q, completion: a}")

    (source,) = job.data.train
    assert (source.source, source.mapping.prompt) == ("a.csv", "q")


def test_a_short_path_lies_beside_the_file_that_names_it(tmp_path):
    load(tmp_path / "base" / "parent.yaml", TRAIN)
    for folder in ("base", "other"):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "a.csv").touch()

    job = load(tmp_path / "other" / "child.yaml", {"extends": "../base/parent.yaml", "data": {"max_length": 64}})

    assert job.data.train[0].source == str(tmp_path / "other/../base/a.csv")


def test_a_table_stands_for_a_source_in_python(tmp_path):
    table = pd.DataFrame({"prompt": ["a"], "completion": ["b"]})
    job = read_job(TRAIN | {"data": table, "storage": tmp_path})

    assert job.data.train[0].source == lmray.dataset(table, store=tmp_path)


def test_the_overrides_of_a_generated_job_get_their_long_keys():
    overrides = ["model=org/base", "data.eval=0.2", "output=faq", "data.train.0.sheet=x", "train.seed=1"]

    expanded = expand_overrides(TrainJob, overrides)

    assert expanded == ["model.source=org/base", "data.eval.split=0.2", "output.artifact=faq", *overrides[3:]]


@pytest.mark.parametrize(
    "job",
    [
        {"model": "org/other"},
        {"data": "/etc/rows.csv"},
        {"data": [A]},
        {"data": {"eval": "b.csv"}},
        {"data": {"replay": "b"}},
    ],
)
def test_a_short_form_does_not_pass_the_allowlist_of_a_site(job):
    with pytest.raises(PolicyError):
        InboundFilter("site", {"models": (), "sources": ()}).filter_job({"job": job})


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"model": ["a"]}, "allowed: `OWNER/NAME`, or `{source: OWNER/NAME"),
        ({"data": {"source": "a.csv"}}, "it belongs under `train`, like `train: {source: ...}`"),
        ({"data": {"train": "a.csv", "eval": 100}}, "less than 1"),
        ({"train": "fast"}, "allowed: a mapping, like `{per_device_train_batch_size: 8"),
        ({"evaluate": {"tasks": "loss"}}, "allowed: a list, like `[loss]`"),
        ({"train": {"lr": 1}}, "did you mean `learning_rate`?"),
        ({"train": {"epochs": 1}}, "did you mean `num_train_epochs`?"),
        ({"adapter": {"rank": 4}}, "did you mean `r`?"),
        ({"learning_rate": 1}, "it belongs under `train`"),
        ({"method": {"remaining": 0.5}}, "`prune`"),
        ({"train": {"zzz": 1}}, "docs/reference.md"),
    ],
)
def test_an_error_shows_the_right_form(tmp_path, change, expected):
    with pytest.raises(ConfigError) as caught:
        load(tmp_path / "job.yaml", TRAIN | change)

    assert expected in str(caught.value)
    assert "gradient_checkpointing" not in str(caught.value)
