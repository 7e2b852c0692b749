"""The shortest evaluation and the shortest endpoint take what they leave out from the version and its data."""

from __future__ import annotations

import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

import lmray
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.engine import find_judge_model
from lmray.config import Document, dump, dump_written
from lmray.data.chat.template import render
from lmray.errors import ConfigError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.prepare import find_length_warning, prepare_evaluation
from lmray.evaluate.recheck import get_evaluation_statuses
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.evaluate.versions import make_version_job
from lmray.job import EvaluateJob, ServeJob, TrainJob, decode_job
from lmray.job.stored import read_stored_job
from lmray.models.call import ModelCall
from lmray.models.loading.source import find_model
from lmray.new.serve import scaffold_serve_job
from lmray.serve.first_promotion import initialize_stages
from lmray.serve.fleet.rolling_update import EndpointState, RollingUpdater
from lmray.serve.fleet.stages import StageFollower, record_last_served
from lmray.serve.prepare import prepare_models
from lmray.serve.summary import describe_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_adapter_folder, tiny_model_folder
from lmray.train.choices import complete_job
from lmray.train.planning.prepare import prepare_training
from tests.contracts.test_shortest_jobs import ROWS, THINKING_TEMPLATE, make_sums
from tests.pooling_models import add_head, save_model
from tests.support.in_process import run_in_process
from tests.unit.serve.deployments import FakeDeployments

BASE = {"label": "base"}
TUNED = {"label": "tuned", "adapter": "own"}
TABLE = [{"id": n, "question": f"What is {n} + 1?", "reply": str(n + 1)} for n in range(60)]


def make_long_row(prompt_tokens: int, completion_tokens: int) -> dict[str, str]:
    """The tiny tokenizer has a token for each of the three bytes."""
    return {"prompt": "長" * (prompt_tokens // 3), "completion": "長" * (completion_tokens // 3)}


@pytest.fixture
def make_evaluation(tiny_model, tmp_path):
    def make(rows, *targets, model=tiny_model, data=None, **fields):
        source = str(write_jsonl(tmp_path / "rows.jsonl", rows))
        data = {"train": source, **(data or {})}
        return EvaluateJob(name="scores", model=str(model), data=data, targets=targets or [BASE], **fields)

    return make


@pytest.fixture
def register(tiny_model, tmp_path):
    """Registers the next version of the adapter `own`, which records `call`."""
    seeds = iter(range(1, 100))

    def add(call: ModelCall, model=tiny_model):
        seed = next(seeds)
        folder = tiny_adapter_folder(model, tmp_path / f"adapter-{seed}", seed=seed)
        call.save(folder)
        base = {"source": str(model), "digest": find_model(str(model)).digest}
        return Artifacts(open_store()).register("own", folder, base=base)

    return add


@pytest.fixture
def long_model(tmp_path):
    folder = tiny_model_folder(tmp_path / "long")
    config = folder / "config.json"
    config.write_text(config.read_text().replace('"max_position_embeddings": 1024', '"max_position_embeddings": 4096'))
    return folder


@pytest.fixture
def thinker(tmp_path):
    folder = tiny_model_folder(tmp_path / "thinker")
    (folder / "chat_template.jinja").write_text(THINKING_TEMPLATE)
    return folder


def list_tasks(job):
    return [task.name for task in job.evaluate.tasks]


@pytest.mark.parametrize(
    ("rows", "tasks"),
    [
        ("30 sums", ["loss", "exact_match"]),
        ("sentences", ["loss", "rouge"]),
        ("json", ["loss", "json_match"]),
        ("labels", ["loss", "decision"]),
        ("text", ["loss"]),
        ("pairs", ["loss"]),
        ("queries", ["retrieval"]),
    ],
)
def test_a_test_file_is_scored_whole_by_the_kind_of_its_answers(make_evaluation, tiny_model, tmp_path, rows, tasks):
    model = save_model(tmp_path / "embedder", "encoder") if rows == "queries" else tiny_model
    prepared = prepare_evaluation(make_evaluation(ROWS[rows], model=model))

    assert list_tasks(prepared.job) == tasks
    assert len(prepared.held_out.examples) == len(ROWS[rows])
    assert find_length_warning(prepared) is None


def test_a_job_and_the_command_choose_alike(make_evaluation, tiny_model):
    job = make_evaluation(TABLE)
    command = make_job(EvaluateCommand(["base"], "", [job.data.train[0].source], str(tiny_model)))
    ours = dump(prepare_evaluation(job).job)
    theirs = dump(prepare_evaluation(command).job)
    assert (ours["data"], ours["evaluate"]) == (theirs["data"], theirs["evaluate"])


@pytest.mark.parametrize(("rows", "kind"), [("pairs", "pairs"), ("votes", "unpaired"), ("30 sums", "answers")])
def test_preferences_are_read_as_such(make_evaluation, rows, kind):
    assert choose_scored_rows(make_evaluation(ROWS[rows])).data_kind == kind


@pytest.mark.integration
def test_the_check_of_an_evaluation_reads_pairs(make_evaluation):
    assert "chosen     data_kind: pairs" in str(lmray.check(make_evaluation(ROWS["pairs"])))


@pytest.mark.integration
def test_a_table_that_has_grown_is_still_split_as_it_was_trained(make_evaluation, tiny_model):
    source = make_evaluation(make_sums(60)).data.train[0].source
    job = TrainJob(name="own", model=str(tiny_model), data=source, train={"max_steps": 1}, evaluate={"tasks": []})
    run_in_process(complete_job(job))

    result = run_in_process(make_evaluation(make_sums(600), TUNED, evaluate={"tasks": ["loss"]}))
    assert result.details["seen_rows"] == {"tuned": 0}

    benchmark = choose_scored_rows(make_evaluation(make_sums(600)[45:], TUNED))  # it shares a few of those rows
    assert benchmark.data.eval.split is None


@pytest.mark.integration
def test_a_batch_of_data_refuses_a_decision_model(tiny_model, tmp_path):
    source = str(write_jsonl(tmp_path / "rows.jsonl", ROWS["labels"][:30]))
    run_in_process(complete_job(TrainJob(name="own", model=str(tiny_model), data=source, train={"max_steps": 1})))
    with pytest.raises(ConfigError, match="is a decision model"):
        lmray.check({"kind": "generate", "name": "labels", "model": str(tiny_model), "adapter": "own", "data": source})


@pytest.mark.integration
def test_training_data_is_split_and_read_as_its_version_was_trained(make_evaluation, tiny_model):
    evaluation = make_evaluation(TABLE, BASE, TUNED)
    source = {"source": evaluation.data.train[0].source, "mapping": {"prompt": "reply", "completion": "question"}}
    data = {"train": source, "eval": {"split": 0.3, "seed": 5}}
    training = TrainJob(name="own", model=str(tiny_model), data=data, train={"max_steps": 1}, evaluate={"tasks": []})
    run_in_process(training)

    prepared = prepare_evaluation(evaluation)
    validated = prepare_training(complete_job(training)).examples.eval
    assert [one.messages for one in prepared.held_out.examples] == [one.messages for one in validated]
    assert prepared.seen_rows == {"tuned": 0}

    new_rows = [{"question": f"Is {n} odd?", "reply": f"number {n}"} for n in range(9)]
    assert len(prepare_evaluation(make_evaluation(new_rows, TUNED)).held_out.examples) == 9


def test_limits_follow_the_rows_up_to_the_context(make_evaluation, long_model):
    rows = [*make_sums(5), make_long_row(2400, 300)]
    prepared = prepare_evaluation(make_evaluation(rows, model=long_model, evaluate={"engine": "native"}))
    args = prepared.job.evaluate

    assert sum(map(len, prepared.held_out.rows)) == len(rows)
    assert 600 <= args.max_new_tokens < 700
    assert 2400 + args.max_new_tokens < args.engine.max_length <= 4096

    written = make_evaluation(rows, model=long_model, data={"max_length": 1024}, evaluate={"max_new_tokens": 16})
    prepared = prepare_evaluation(written)
    assert sum(map(len, prepared.held_out.rows)) == len(rows) - 1
    assert "is 16" in find_length_warning(prepared)


def test_a_row_beyond_the_context_stops_the_plan_until_its_hint_is_followed(make_evaluation):
    job = make_evaluation([*make_sums(5), make_long_row(2400, 3)])
    with pytest.raises(DataError, match=r"rows\.jsonl:6") as caught:
        prepare_evaluation(job)

    key, value = caught.value.hint.split("`")[1].split("=")
    assert sum(map(len, prepare_evaluation(job.changed({key: value})).held_out.rows)) == 5


@pytest.mark.integration
def test_choices_are_printed_and_stored_and_another_version_gets_the_same(make_evaluation, register):
    call = ModelCall(system_message="Add.", max_answer_tokens=150)
    earlier = register(replace(call, system_message="Sum.", max_answer_tokens=300))
    register(call)
    job = make_evaluation(make_sums(2), TUNED, tolerances={"eval.loss": 100})

    assert "chosen     evaluate.max_new_tokens: 160" in str(lmray.check(job))
    assert prepare_evaluation(job).held_out.examples[0].messages[0] == {"role": "system", "content": "Add."}
    digests = run_in_process(job).details["score_digests"]["tuned"]
    stored = read_stored_job(run_folder(job))
    assert stored.has_chosen(("evaluate", "max_new_tokens"), 160)
    assert get_evaluation_statuses(job, now=2**40)[0].last is not None

    # A gate has only the job as it was written.
    again = make_version_job(job, job.targets[0], earlier).model_copy(update={"name": "earlier"})
    assert run_in_process(again).details["score_digests"]["tuned"] == digests


def thinks(tokenizer) -> bool:
    return "</think>" not in render(tokenizer, [{"role": "user", "content": "1 + 1?"}], as_prompt=True)


def test_an_untuned_model_thinks_only_for_rows_with_reasoning(make_evaluation, thinker):
    rows = make_sums(3)
    assert not thinks(prepare_evaluation(make_evaluation(rows, model=thinker)).tokenizer)

    other = make_evaluation(rows, BASE, {"label": "other", "model": str(thinker)})
    prepared = prepare_evaluation(other)
    assert not thinks(prepared.for_target("other").tokenizer)
    assert list_tasks(prepared.job) == ["exact_match"]

    written = make_evaluation(rows, model=thinker).changed({"model.chat_template_kwargs": {}})
    assert thinks(prepare_evaluation(written).tokenizer)
    reasoned = [row | {"completion": f"<think>\nAdd one.\n</think>\n\n{row['completion']}"} for row in rows]
    assert thinks(prepare_evaluation(make_evaluation(reasoned, model=thinker)).tokenizer)


def test_a_version_that_was_trained_with_thinking_keeps_it(make_evaluation, register, thinker):
    register(ModelCall(), thinker)
    assert thinks(prepare_evaluation(make_evaluation(make_sums(3), BASE, TUNED, model=thinker)).tokenizer)


def test_a_judge_does_not_think(thinker):
    assert not thinks(find_judge_model(JudgeConfig(model=str(thinker)), None).tokenizer)


def start(job: ServeJob, **options) -> EndpointState:
    initialize_stages(job)
    plans = prepare_models(job, is_running=True, **options)
    serving = EndpointState(job, plans, dict.fromkeys(plans, 1))
    record_last_served(serving)
    return serving


@pytest.mark.parametrize(
    ("engine", "length"),
    [(None, 4096), ("native", 3072), ({"name": "native", "max_length": 2048}, 2048)],
)
def test_an_endpoint_holds_the_rows_of_its_version(register, long_model, engine, length):
    register(ModelCall(max_row_tokens=2500, max_answer_tokens=100), long_model)
    job = ServeJob(name="app", model="artifact:own", engine=engine)
    (group,) = start(job).list_groups()

    assert group.plan.max_length == group.job.engine.max_length == length
    assert list(group.plan.adapters) == ["own"]
    assert (f"chosen     engine.max_length: {length}" in str(describe_model(job, group.plan))) == (length != 2048)


@pytest.fixture
def promote_embedder(tmp_path):
    seeds = iter(range(100))

    def promote(*, has_head: bool = False) -> str:
        seed = next(seeds)
        folder = save_model(tmp_path / f"embedder-{seed}", "encoder", seed=seed)
        artifacts = Artifacts(open_store())
        version = artifacts.register("own", add_head(folder) if has_head else folder, base={}, kind="model")
        artifacts.promote(version.ref, "production")
        return f"artifact:{version.ref}"

    return promote


def poll(serving: EndpointState) -> list[str]:
    """The versions that the endpoint's driver would roll out."""
    planned = []

    def plan(job, running, name, source):
        planned.append(source)
        return running

    rollout = RollingUpdater(FakeDeployments(), serving, ended=lambda: False)
    rollout.start()
    StageFollower(rollout, threading.Event(), plan=plan).poll()
    return planned


@pytest.mark.parametrize(
    ("source", "has_head", "follows"),
    [("artifact:own", False, False), ("artifact:own@production", False, True), ("artifact:own", True, True)],
)
@pytest.mark.parametrize("is_listed", [False, True])
def test_a_search_model_changes_only_if_its_job_asks(promote_embedder, source, has_head, follows, is_listed):
    first = promote_embedder(has_head=has_head)
    written = ServeJob(
        name="app", **({"models": [{"name": "own", "model": source}]} if is_listed else {"model": source})
    )
    job = decode_job(Document("sent", dump_written(decode_job(Document("stored", dump(written))))))
    serving = start(job)
    second = promote_embedder(has_head=has_head)
    assert poll(serving) == ([second] if follows else [])

    updated = start(job.changed({"engine.max_batch_size": 3}), previous=(job, serving.plans))
    for state in (updated, start(job, is_resumed=True), start(job)):
        assert state.list_groups()[0].plan.source == (second if follows else first)


def test_a_search_model_without_any_stage_stays_at_a_restart(promote_embedder):
    first = promote_embedder()
    job = ServeJob(name="app", model="artifact:own", adapters=[])
    start(job)
    promote_embedder()
    assert start(job).list_groups()[0].plan.source == first


def test_a_search_model_from_the_hub_stays_at_its_commit(tmp_path, monkeypatch):
    folders = {commit: save_model(tmp_path / commit, "encoder", seed=seed) for seed, commit in enumerate("ab")}
    branches = {"main": "a"}

    def download(source, revision, **_):
        commit = branches.get(revision or "main", revision)
        return SimpleNamespace(folder=folders[commit], commit=commit, digests={}, skipped={})

    monkeypatch.setattr("lmray.models.loading.source.download_model", download)
    job = ServeJob(name="app", model="someone/search")
    start(job)
    branches["main"] = "b"
    assert start(job).list_groups()[0].plan.revision == "a"
    assert start(job.changed({"model.revision": "main"})).list_groups()[0].plan.revision == "b"


def test_a_generated_endpoint_keeps_a_stage_that_was_named_for_a_search_model(promote_embedder):
    promote_embedder()
    assert "@production" not in scaffold_serve_job(["own"], name="app").text
    assert "own@production" in scaffold_serve_job(["own@production"], name="app").text
