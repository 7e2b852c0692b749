"""Nothing after the last step costs the training: the ending fails, is corrected and runs again alone."""

import json
import shutil

import pytest
from fastapi.responses import JSONResponse
from safetensors.torch import load_file, save_file

from lmray.api.runner.scored_run import find_scored_run
from lmray.common.heartbeat import HEARTBEAT
from lmray.errors import ArtifactError, LmrayError, RemoteError, RunConflictError
from lmray.evaluate.review import count_votes, write_sheet
from lmray.launcher.early_check import find_remaining_request
from lmray.launcher.preamble import TrainPreamble
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, write_jsonl
from lmray.testing.listening import free_port
from lmray.train import program
from lmray.train.ending import final_evaluation, result, stages
from lmray.train.planning import identity
from lmray.train.planning.plan import make_plan
from tests.unit.components.tasks.judge_server import judge, running_judge  # noqa: F401

# ruff: noqa: F811

OUTPUT = {"artifact": "router"}
EVALUATE = {"tasks": ["loss", "f1"], "max_new_tokens": 4}
BEST = {"train__eval_steps": 2, "train__load_best_model_at_end": True}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(store="store", **changes):
        return tiny_job(tiny_model, tiny_data, tmp_path / store, **{"output": OUTPUT, "evaluate": EVALUATE, **changes})

    return make


@pytest.fixture
def run(tmp_path):
    return lambda job, **options: run_here(job, tmp_path / "scratch", **options)


@pytest.fixture
def forbid_training(monkeypatch):
    """After its call, a run may build no trainer, and has no checkpoint from which one could resume."""

    def forbid(job):
        monkeypatch.setattr(program, "_make_trainer", lambda *args, **options: pytest.fail("a trainer was built"))
        for checkpoint in run_folder(job).glob("checkpoint-*"):
            shutil.rmtree(checkpoint)

    return forbid


def get_scores(outcome):
    return {name: value for name, value in outcome.metrics.items() if name.startswith(("eval.", "base.", "model."))}


def fail(*args, **options):
    raise LmrayError("somewhere", "has failed", hint="mend it")


@pytest.mark.parametrize(
    ("owner", "part"),
    [
        (result, "verify_model"),
        (final_evaluation.QuantizedResult, "write"),
        (final_evaluation, "evaluate_model"),
        (result, "register_model"),
        (result, "write_report"),
    ],
    ids=["verifying", "converting", "scoring", "registering", "reporting"],
)
def test_each_part_can_fail_without_costing_a_step(job, run, forbid_training, monkeypatch, owner, part):
    output = OUTPUT | {"quantize": "merged"}
    undisturbed = run(job("undisturbed", output=output))

    wrong = job(evaluate={"tasks": ["exact_match"], "max_new_tokens": 2}, output=output, train__save_steps=1)
    with monkeypatch.context() as patch, pytest.raises(LmrayError, match="has failed") as caught:
        patch.setattr(owner, part, fail)
        run(wrong)
    assert caught.value.hint.startswith("mend it; the training is safe")
    assert caught.value.hint.count(str(run_folder(wrong) / "adapter")) == 1

    forbid_training(wrong)
    corrected = run(job(output=output))
    assert (corrected.status, corrected.artifact) == ("succeeded", undisturbed.artifact)
    assert get_scores(corrected) == pytest.approx(get_scores(undisturbed), abs=1e-5)
    assert curve(wrong) == curve(job("undisturbed"))
    assert run(job(output=output)).status == "already-done"


def test_judge_that_rejects_a_parameter_after_the_last_step(job, run, forbid_training, judge):
    def judged(store, **server):
        return job(store, evaluate={"tasks": [judge.settings(server)], "max_new_tokens": 4})

    def reply(sections):
        is_trained = (run_folder(judged("store")) / "trained.json").is_file()
        if is_trained and "max_tokens" in judge.requests[-1]:
            return JSONResponse({"error": {"message": "`max_tokens` is too large"}}, 400)
        return "Score: 4"

    judge.reply = reply
    mended = {"extra_body": {"max_tokens": None}}
    undisturbed = run(judged("undisturbed", **mended))
    with pytest.raises(LmrayError, match=r"(?s)max_tokens.*the training is safe"):
        run(judged("store"))

    forbid_training(judged("store"))
    corrected = run(judged("store", **mended))
    assert corrected.artifact == undisturbed.artifact
    assert get_scores(corrected) == pytest.approx(get_scores(undisturbed))


def test_error_of_foreign_code_says_that_the_training_is_safe(job, run, monkeypatch):
    monkeypatch.setattr(final_evaluation, "evaluate_model", lambda *args, **options: 1 / 0)
    with pytest.raises(ZeroDivisionError) as caught:
        run(job())
    assert "the training is safe" in caught.value.__notes__[0]


def test_unfinished_run_resumes_with_every_setting_that_leaves_its_weights_alone(job, run):
    changes = {"evaluate": {"tasks": ["exact_match"], "max_new_tokens": 2}, "output": {"artifact": "other"}}
    changes |= {"train__save_steps": 5, "train__eval_steps": 3}
    assert run(job(), stop_at=3).status == "stopped"

    resumed = run(job(**changes))
    assert resumed.artifact == run(job("undisturbed", **changes)).artifact
    fields = json.loads((run_folder(job()) / "plan.json").read_bytes())["fields"]
    assert (fields["evaluate.max_new_tokens"], fields["train.save_steps"]) == (2, 5)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"train__eval_steps": 3}, "train.eval_steps"),
        ({"evaluate": EVALUATE | {"max_new_tokens": 2}}, "evaluate.max_new_tokens"),
        ({"evaluate": EVALUATE | {"max_examples": 2}}, "evaluate.max_examples"),
        ({"evaluate": EVALUATE | {"tasks": ["loss", "f1", "exact_match"], "batch_size": 2}}, None),
    ],
)
def test_setting_that_selects_the_best_step_cannot_change(job, run, change, named):
    selected = BEST | {"train__metric_for_best_model": "f1"}
    run(job(**selected), stop_at=3)
    if named is None:
        assert run(job(**selected | change)).status == "succeeded"
        return
    with pytest.raises(RunConflictError, match=named):
        run(job(**selected | change))


def test_repeated_ending_keeps_its_version_and_its_place_and_stores_the_new_scores(job, run, forbid_training):
    first = run(job())
    newer = run(job(name="newer", train__learning_rate=0.02))
    store = open_store(job().storage)

    forbid_training(job())
    rescored = job(evaluate=EVALUATE | {"tasks": ["loss", "f1", "chrf"]})
    again = run(rescored)
    assert (again.status, again.artifact) == ("succeeded", first.artifact)
    assert Artifacts(store).find("router").ref == newer.artifact
    assert "eval.chrf" not in Artifacts(store).find(first.artifact).metrics

    (evaluation,) = Evaluations(store).history("router")
    assert (evaluation.version, evaluation.metrics["eval.chrf"]) == (first.artifact, again.metrics["eval.chrf"])
    assert evaluation.digests == again.details["origin"]["score_digests"]
    assert run(rescored).status == "already-done"


def test_finished_run_registers_under_a_new_name_and_drops_scores_that_are_no_longer_asked_for(
    job, run, forbid_training
):
    assert run(job(output=None)).artifact is None
    forbid_training(job())
    again = run(job(evaluate={"tasks": []}))
    assert Artifacts(open_store(job().storage)).find("router").ref == again.artifact
    assert "eval.f1" not in again.metrics
    assert not list(run_folder(job()).glob("answers-*"))
    assert run(job(evaluate={"tasks": []}, output=None, train__save_steps=1)).status == "already-done"


@pytest.mark.parametrize("changes", [{}, BEST, {"adapter": "full", "train__learning_rate": 1e-3}], ids=str)
def test_run_of_an_earlier_release_keeps_its_key_and_ends_again(job, run, forbid_training, monkeypatch, changes):
    with (
        monkeypatch.context() as patch
    ):  # its key covered all fields, and it recorded neither its training nor its call
        patch.setattr(identity, "_select_key_fields", lambda fields, *rest: dict(fields))
        patch.setattr(stages, "describe_call", lambda *args, **options: None)
        first = run(job(**changes))
    (run_folder(job()) / "trained.json").unlink()
    assert first.details["run_key"] != make_plan(job(**changes)).run_key
    assert run(job(**changes)).status == "already-done"

    forbid_training(job())
    again = run(job(**changes, evaluate=EVALUATE | {"batch_size": 2}))
    assert (again.status, again.artifact) == ("succeeded", first.artifact)
    assert get_scores(again) == pytest.approx(get_scores(first), abs=1e-5)
    assert again.metrics["train.best_step"] == first.metrics["train.best_step"]


def test_edited_file_of_a_task_repeats_the_ending(job, run, forbid_training, tmp_path):
    texts = write_jsonl(tmp_path / "texts.jsonl", [{"text": "The quick brown fox jumps over the lazy dog."}])
    retained = job(evaluate={"tasks": [{"name": "retention", "source": str(texts)}]})
    first = run(retained)
    assert run(retained).status == "already-done"

    forbid_training(retained)
    write_jsonl(texts, [{"text": "Pack my box with five dozen liquor jugs."}])
    again = run(retained)
    assert again.artifact == first.artifact
    assert get_scores(again) != pytest.approx(get_scores(first), abs=1e-5)


def test_finished_run_without_its_model_does_not_train_again(job, run):
    first = run(job())
    shutil.rmtree(run_folder(job()) / "adapter")
    with pytest.raises(ArtifactError, match="--restart"):
        run(job(output={"artifact": "other"}))
    assert run(job()).metrics == first.metrics


def test_human_review_outlasts_a_repeated_ending(job, run, tmp_path):
    run(job())
    folder = run_folder(job())
    write_sheet(folder, tmp_path / "sheet.html")
    sheet = json.loads((folder / "review-key.json").read_bytes())["sheet"]
    votes = tmp_path / "votes.json"
    votes.write_text(json.dumps({"sheet": sheet, "votes": [{"question": 1, "choice": "left"}]}))
    review = count_votes(folder, votes)

    run(job(output={"artifact": "other"}))
    earlier = json.loads((folder / "earlier-result.json").read_bytes())
    assert earlier["metrics"]["eval.human_win_rate"] == review.win_rate
    assert count_votes(folder, votes) == review


def test_trained_run_asks_for_the_workers_of_its_ending(job, run):
    run(job())
    wide = job(
        sharding="ddp", resources={"workers": 4}, train__per_device_train_batch_size=4, output={"artifact": "other"}
    )
    assert find_remaining_request(job()).workers == 0
    assert find_remaining_request(job(evaluate={"tasks": ["chrf"]})).workers == 1
    assert find_remaining_request(wide).workers == 1
    assert find_remaining_request(wide.changed({"name": "new"})) is None

    preamble = TrainPreamble(wide)
    assert preamble.narrow_to_remaining_work(wide).resources.workers.max == 1

    plan = preamble.make_plan(wide)
    assert plan.model.ending["workers"] == 1
    assert 0 < plan.model.ending["memory_bytes"] < plan.memory_bytes["total"]
    assert "ending     1 worker" in preamble.describe(plan)
    assert run(wide).artifact.startswith("other@")


def test_watchdog_covers_the_ending_and_sees_its_progress(job, run, monkeypatch):
    watch = stages.watch_for_hangs
    evaluate = final_evaluation.evaluate_model
    timeouts = []
    beats = []

    def evaluate_and_count(*args, **options):
        before = HEARTBEAT.num_beats
        outcome = evaluate(*args, **options)
        beats.append(HEARTBEAT.num_beats - before)
        return outcome

    monkeypatch.setattr(stages, "watch_for_hangs", lambda ctx, limit: timeouts.append(limit) or watch(ctx, limit))
    monkeypatch.setattr(final_evaluation, "evaluate_model", evaluate_and_count)
    run(job(evaluate={"tasks": ["f1"], "max_new_tokens": 2}, resources={"step_timeout_s": 7200}))
    assert set(timeouts) == {7200}
    assert len(beats) == 2 and all(beats)


def test_another_machine_repeats_the_ending_from_a_bucket(job, run, bucket, forbid_training, monkeypatch, tmp_path):
    undisturbed = run(job("undisturbed"))
    remote = job().changed({"storage": bucket})
    with monkeypatch.context() as patch, pytest.raises(LmrayError, match="has failed"):
        patch.setenv("LMRAY_CACHE", str(tmp_path / "first machine"))
        patch.setattr(final_evaluation, "evaluate_model", fail)
        run(remote)

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "second machine"))
    forbid_training(remote)
    assert TrainPreamble(remote).is_trained
    corrected = run(remote)
    assert corrected.artifact == undisturbed.artifact
    assert get_scores(corrected) == pytest.approx(get_scores(undisturbed), abs=1e-5)

    monkeypatch.setenv("LMRAY_CACHE", str(tmp_path / "third machine"))
    renamed = remote.changed({"output.artifact": "other"})
    assert run(renamed).artifact == corrected.artifact.replace("router", "other")
    assert run(renamed).status == "already-done"


def test_another_run_with_the_same_files_stores_its_scores_beside_the_version(job, run):
    first = run(job())
    second = run(job(name="second", evaluate=EVALUATE | {"tasks": ["loss", "f1", "chrf"]}))
    (evaluation,) = Evaluations(open_store(job().storage)).history("router")
    assert (second.artifact, evaluation.metrics["eval.chrf"]) == (first.artifact, second.metrics["eval.chrf"])


def test_ending_that_failed_after_registering_does_not_pass_a_newer_version(job, run, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(LmrayError, match="has failed"):
        patch.setattr(result, "write_report", fail)
        run(job())
    newer = run(job(name="newer", train__learning_rate=0.02))
    run(job())
    assert Artifacts(open_store(job().storage)).find("router").ref == newer.artifact


def test_same_weights_with_another_call_take_the_place_of_the_runs_earlier_version(job, run):
    artifacts = Artifacts(open_store(job().storage))
    sampling = job(evaluate=EVALUATE | {"tasks": ["chrf"], "temperature": 0.7})
    greedy = job(evaluate=EVALUATE | {"tasks": ["exact_match"]})
    first = run(sampling).artifact
    assert run(greedy).artifact == artifacts.find("router").ref != first
    assert run(sampling).artifact == artifacts.find("router").ref == first

    newer = run(job(name="newer", train__learning_rate=0.02)).artifact
    labeled = run(job(evaluate=EVALUATE | {"tasks": ["accuracy"]})).artifact
    assert [version.ref for version in artifacts.list_by_registration("router")][-3:] == [first, labeled, newer]


def test_failed_repetition_loses_no_result_and_never_leads_to_a_new_training(job, run, forbid_training, monkeypatch):
    first = run(job())
    folder = run_folder(job())
    completions = (folder / "answers-tuned.jsonl").read_bytes()
    with monkeypatch.context() as patch, pytest.raises(LmrayError, match="has failed"):
        patch.setattr(final_evaluation, "evaluate_model", fail)
        run(job(evaluate=EVALUATE | {"max_new_tokens": 2}))
    assert json.loads((folder / "earlier-result.json").read_bytes())["metrics"] == first.metrics
    assert (folder / "earlier-answers-tuned.jsonl").read_bytes() == completions
    assert list_foreign_files([path.name for path in folder.iterdir() if path.is_file()]) == []

    forbid_training(job())
    shutil.rmtree(folder / "adapter")
    with pytest.raises(ArtifactError, match="is gone"):
        run(job())


def test_unreachable_judge_leaves_a_finished_run_finished(job, run, judge):
    run(job())
    unreachable = judge.settings({"url": f"http://127.0.0.1:{free_port()}/v1"})
    with pytest.raises(RemoteError):
        run(job(evaluate=EVALUATE | {"tasks": [unreachable]}))
    assert run(job()).status == "already-done"


def test_giving_a_task_a_source_or_taking_it_away_repeats_the_ending(job, run, tmp_path):
    texts = write_jsonl(tmp_path / "texts.jsonl", [{"text": "The quick brown fox jumps over the lazy dog."}])
    moved = shutil.copy(texts, tmp_path / "moved.jsonl")
    task = {"name": "retention", "max_length": 32, "max_sequences": 2}
    tasks = [task, task | {"source": str(texts)}, task | {"source": str(moved)}, task]
    statuses = [run(job(evaluate={"tasks": [one]})).status for one in tasks]
    assert statuses == ["succeeded", "succeeded", "already-done", "succeeded"]


def test_version_keeps_its_scored_run_after_that_is_registered_under_another_name(job, run):
    first = run(job())
    run(job(output={"artifact": "other"}))
    store = open_store(job().storage)
    assert find_scored_run(store, Artifacts(store).find(first.artifact)).place == "runs/tiny"


def test_damaged_model_of_a_finished_run_is_saved_again_from_its_checkpoint(job, run):
    run(job(output=None))
    path = run_folder(job()) / "adapter" / "adapter_model.safetensors"
    save_file({name: 0 * tensor for name, tensor in load_file(path).items()}, path)
    with pytest.raises(ArtifactError, match="safe in its last checkpoint"):
        run(job())
    assert run(job()).artifact == run(job("undisturbed")).artifact
