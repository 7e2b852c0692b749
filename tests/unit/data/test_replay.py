"""`data.replay` adds general data at its fraction of the supervised tokens, and changes nothing else."""

import pytest

from lmray.data.replay import describe_replay
from lmray.errors import ConfigError, DataError
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training

TEXTS = [{"text": f"Text {index} is about nothing much. " * 20} for index in range(20)]
CHATS = [{"prompt": f"What is {index}?", "completion": f"No. {index}"} for index in range(200)]


@pytest.fixture
def make_job(tiny_model, tmp_path):
    data = write_jsonl(tmp_path / "own.jsonl", tiny_rows(96))

    def make(rows=None, replay=(), **changes):
        if rows is not None:
            changes["data__replay"] = {"source": str(write_jsonl(tmp_path / "general.jsonl", rows)), **dict(replay)}
        return tiny_job(tiny_model, data, tmp_path / "store", **changes)

    return make


@pytest.mark.parametrize("rows", [TEXTS, CHATS], ids=["texts", "chats"])
@pytest.mark.parametrize("weight", [1.0, 2.5])
def test_replay_has_its_fraction_and_leaves_the_other_data_alone(make_job, rows, weight):
    changes = {"data__train__0__weight": weight}
    plain, job = prepare_training(make_job(**changes)), make_job(rows, {"fraction": 0.3}, **changes)
    mixed, count = prepare_training(job), len(plain.train.examples)
    assert list(mixed.eval.examples) == list(plain.eval.examples) and mixed.row_counts == plain.row_counts
    assert mixed.train.examples[:count] == list(plain.train.examples)
    added = mixed.train.examples[count:]
    assert len(added) > 3 and all("general.jsonl:" in example.where for example in added)
    fraction = sum(example.num_supervised for example in added) / mixed.train.examples.supervised.sum()
    assert fraction == pytest.approx(0.3, abs=0.03)
    plan = make_plan(job, mixed)
    assert plan.data.rows == count + len(added) and not any("EOS" in line for line in plan.warnings)
    assert plan.data.mixture[job.data.replay.source] == sum(map(len, added))
    assert f"{len(added)} examples per epoch" in plan.data.formats[-1] and f"{fraction:.1%}" in plan.data.formats[-1]


def test_the_digest_follows_the_sample(make_job):
    edited = [row | {"completion": "Yes. 1"} for row in CHATS]
    variants = [(None, 0), (CHATS, 0), (CHATS, 0), (edited, 0), (CHATS, 1)]
    digests = [prepare_training(make_job(rows, data__seed=seed)).digest for rows, seed in variants]
    assert digests[1] == digests[2] and len(set(digests)) == 4


def test_validation_prompts_are_not_replayed(make_job):
    prepared = prepare_training(make_job(tiny_rows(96), {"fraction": 0.4}))
    held_out = {example.columns["prompt"] for example in prepared.examples.eval}
    replayed = {tiny_rows(96)[int(example.where.rpartition(":")[2]) - 1]["prompt"] for example in prepared.replay.table}
    assert replayed and replayed.isdisjoint(held_out) and prepared.replay.facts["held_out_too"] >= 24
    assert describe_replay(prepared.replay.facts).endswith("unused column topic")


def test_only_the_first_rows_are_read_and_too_few_are_an_error(make_job):
    with pytest.raises(DataError, match=r"3 row\(s\)") as caught:
        prepare_training(make_job([*CHATS[:3], {"broken": 1}], {"max_rows": 3}))
    assert "data.replay.max_rows" in caught.value.hint


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"data__replay": 0.2}, "source: general.jsonl, fraction: 0.2"),
        ({"rows": CHATS, "replay": {"weight": 2.0}}, "no `weight`"),
        ({"rows": CHATS, "method": "dpo"}, "data.replay=null"),
    ],
)
def test_what_cannot_work_is_refused(make_job, changes, message):
    with pytest.raises(ConfigError, match=message):
        prepare_training(make_job(**changes))


def test_retention_is_not_measured_on_replayed_text(make_job, tmp_path):
    task = {"name": "retention", "source": str(write_jsonl(tmp_path / "copy.jsonl", TEXTS[:2]))}
    with pytest.raises(DataError, match="2 of its 2 rows"):
        prepare_training(make_job(TEXTS, evaluate__tasks=[task]))


@pytest.mark.parametrize("changes", [{"data__packing": True}, {"method": "pretrain"}])
def test_a_job_with_replay_trains(make_job, tmp_path, changes):
    assert run_here(make_job(TEXTS, {"fraction": 0.5}, train__max_steps=2, **changes), tmp_path).status == "succeeded"
