import json
import shutil
import weakref

import pytest

from lmray.errors import ArtifactError, CapacityError, CheckpointError, ConfigError, DataError
from lmray.evaluate import evaluator as measuring
from lmray.models.loading.load import load_model
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.runs import checkpoints
from lmray.store.storage.store import open_store, run_folder
from lmray.testing.jobs import curve, run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train import program
from lmray.train.ending import final_evaluation
from lmray.train.planning.plan import make_plan


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


@pytest.mark.draws
def test_run_writes_its_folder_and_registers_its_artifact(job, tmp_path):
    one = job(name="実験", output={"artifact": "関数"}, evaluate={"tasks": ["json_match", "loss"], "max_new_tokens": 8})
    result = run_here(one, tmp_path / "scratch")
    folder = run_folder(one)
    names = {path.name for path in folder.iterdir()}
    assert {"job.yaml", "plan.json", "events.jsonl", "report.html", "loss.png", "result.json", "adapter"} <= names
    assert {"answers-base.jsonl", "answers-tuned.jsonl"} <= names
    report = (folder / "report.html").read_text(encoding="utf-8")
    assert "実験" in report and "data:image/png;base64," in report and 'src="http' not in report
    artifact = Artifacts(open_store(one.storage)).find("関数")
    assert artifact.ref == result.artifact and artifact.metrics["eval.loss"] == result.metrics["eval.loss"]
    assert {"adapter_config.json", "adapter_model.safetensors", "tokenizer.json", "chat_template.jinja"} <= set(
        artifact.files
    )
    events = read_events(folder / "events.jsonl")
    assert [event["step"] for event in events] == [1, 2, 3, 4, 5, 6]
    assert result.metrics["base.json_match"] == 0.0
    assert len((folder / "answers-tuned.jsonl").read_text(encoding="utf-8").splitlines()) == result_examples(one)


def result_examples(job) -> int:
    return make_plan(job).data.eval_examples


def test_a_finished_run_is_not_run_again(job, tmp_path):
    first = run_here(job(), tmp_path / "scratch")
    events = (run_folder(job()) / "events.jsonl").read_bytes()
    again = run_here(job(), tmp_path / "scratch")
    assert (first.status, again.status) == ("succeeded", "already-done")
    assert again.metrics == first.metrics
    assert (run_folder(job()) / "events.jsonl").read_bytes() == events


def test_same_name_with_other_content_is_rejected_naming_the_fields(job, tmp_path, tiny_data):
    run_here(job(), tmp_path / "scratch")
    with pytest.raises(ConfigError, match=r"adapter\.r: 4 -> 8") as caught:
        run_here(job(adapter__r=8), tmp_path / "scratch")
    assert "another `name`" in str(caught.value)
    write_jsonl(tiny_data, tiny_rows(30))
    with pytest.raises(ConfigError, match="different data"):
        run_here(job(), tmp_path / "scratch")


def test_run_resumes_after_its_data_and_model_have_moved(job, tiny_model, tiny_data, tmp_path):
    run_here(job(), tmp_path / "scratch", stop_at=3)
    elsewhere = tmp_path / "elsewhere"
    shutil.copytree(tiny_model, elsewhere / "model")
    shutil.move(tiny_data, elsewhere / "rows.jsonl")
    sources = [{"source": str(elsewhere / "rows.jsonl")}]
    moved = job(model__source=str(elsewhere / "model"), data__train=sources)
    assert run_here(moved, tmp_path / "scratch").status == "succeeded"
    assert len(curve(moved)) == moved.train.max_steps and len(read_attempts(run_folder(moved))) == 2


def test_resources_are_not_in_the_run_key(job, tmp_path):
    placed = {"cpus_per_worker": 3, "async_checkpoints": True}
    keys = {make_plan(one).run_key for one in (job(), job(resources=placed), job(name="other"))}
    assert len(keys) == 1
    assert make_plan(job(train__seed=1)).run_key not in keys


def test_plan_counts_the_trainable_parameters(job):
    plan = make_plan(job())
    run_text = "\n".join(plan.lines())
    assert plan.steps == 6 and plan.rows_per_step == 4 and plan.dtype == "float32"
    # four attention and three MLP matrices, two layers, rank 4: r * (in + out) each
    expected = 2 * 4 * ((32 + 32) + 2 * (32 + 16) + (32 + 32) + 3 * (32 + 64))
    assert plan.model.trainable_parameters == expected
    assert json.loads(json.dumps(plan.to_json()))["run_key"] == plan.run_key
    assert "single" in run_text and "held out" in run_text
    head = plan.summary_lines()
    assert len(head) == 5 and head[0] in run_text and head[-1].startswith("memory ")


@pytest.mark.parametrize(("damage", "beside"), [("lost", False), ("cut off", False), ("cut off", True)])
def test_missing_or_truncated_manifest_falls_back_to_the_previous_checkpoint(job, tmp_path, capfd, damage, beside):
    straight, broken = job(name="straight"), job(name="broken", resources={"async_checkpoints": beside})
    run_here(straight, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    manifest = run_folder(broken) / "checkpoint-00000003" / "manifest.json"
    manifest.unlink() if damage == "lost" else manifest.write_bytes(manifest.read_bytes()[:40])
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    found = f"{manifest.parent}: has no manifest" if damage == "lost" else f"{manifest}: unreadable manifest"
    said = capfd.readouterr().err
    assert found in said and "rejected checkpoint-00000003, resuming from checkpoint-00000002" in said
    assert curve(broken) == curve(straight)


def corrupt(checkpoint):
    path = checkpoint / "weights.safetensors"
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    return path


@pytest.mark.parametrize("beside", [False, True])
def test_corrupt_checkpoint_falls_back_to_the_previous_one(job, tmp_path, capfd, beside):
    straight, broken = job(name="straight"), job(name="broken", resources={"async_checkpoints": beside})
    run_here(straight, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    path = corrupt(run_folder(broken) / "checkpoint-00000003")
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    warning = f"warning: {path}: is missing or does not match its manifest; rejected checkpoint-00000003, resuming"
    assert f"{warning} from checkpoint-00000002" in capfd.readouterr().err
    assert curve(broken) == curve(straight)
    assert not list(run_folder(broken).glob("rejected-*")), "kept only until the run is past it"


def test_run_without_an_intact_checkpoint_fails_and_changes_none(job, tmp_path):
    run_here(job(), tmp_path / "scratch", stop_at=3)
    there = sorted(run_folder(job()).glob("checkpoint-*"))
    path = [corrupt(checkpoint) for checkpoint in there][-1]
    with pytest.raises(CheckpointError, match="no valid checkpoint") as caught:
        run_here(job(), tmp_path / "scratch")
    assert caught.value.where == str(path) and "start from scratch" in str(caught.value)
    assert len(there) == 2 and sorted(run_folder(job()).glob("checkpoint-*")) == there


def test_checkpoint_of_another_run_is_rejected(job, tmp_path):
    run_here(job(), tmp_path / "scratch", stop_at=3)
    (run_folder(job()) / "plan.json").unlink()
    with pytest.raises(CheckpointError, match="another run"):
        run_here(job(train__seed=5), tmp_path / "scratch")


@pytest.mark.parametrize("content", ['{"run_key": "a', "[]", "{}"])
def test_corrupt_plan_is_named_and_the_run_resumes_once_it_is_removed(job, tmp_path, content):
    straight, broken = job(name="straight"), job(name="broken")
    run_here(straight, tmp_path / "scratch")
    run_here(broken, tmp_path / "scratch", stop_at=3)
    plan = run_folder(broken) / "plan.json"
    plan.write_text(content, encoding="utf-8")
    with pytest.raises(ArtifactError, match="is corrupt") as caught:
        run_here(broken, tmp_path / "scratch")
    assert caught.value.where == str(plan) and "resumes from its last checkpoint" in str(caught.value.hint)
    plan.unlink()
    run_here(broken, tmp_path / "scratch")
    assert curve(broken) == curve(straight)


def test_corrupt_result_is_named_and_the_run_finishes_again_once_it_is_removed(job, tmp_path):
    first = run_here(job(evaluate={"tasks": ["loss"]}), tmp_path / "scratch")
    result = run_folder(job()) / "result.json"
    result.write_text(result.read_text(encoding="utf-8")[:20], encoding="utf-8")
    with pytest.raises(ArtifactError, match="is corrupt") as caught:
        run_here(job(evaluate={"tasks": ["loss"]}), tmp_path / "scratch")
    assert caught.value.where == str(result) and caught.value.exit_code == 2
    result.unlink()
    again = run_here(job(evaluate={"tasks": ["loss"]}), tmp_path / "scratch")
    assert again.status == "succeeded" and again.metrics["eval.loss"] == first.metrics["eval.loss"]


def contents(folder) -> dict:
    return {path: path.read_bytes() for path in folder.glob("checkpoint-*/*")}


@pytest.mark.parametrize("other", ["model", "adapter"])
def test_checkpoint_of_another_model_or_adapter_is_rejected_and_preserved(job, tiny_model, tmp_path, other):
    """Even if its manifest has this run's key."""
    changes: dict = {"adapter__r": 8}
    if other == "model":
        changes = {"model__source": str(tiny_model_folder(tmp_path / "wide", hidden_size=64))}
    stranger, one = job(name="stranger", **changes), job()
    for run in (stranger, one):
        run_here(run, tmp_path / "scratch", stop_at=3)
    theirs, mine = (run_folder(run) / "checkpoint-00000003" for run in (stranger, one))
    shutil.rmtree(mine)
    shutil.copytree(theirs, mine)
    before = contents(run_folder(one))
    with pytest.raises(CheckpointError, match="belongs to another run") as caught:
        run_here(one, tmp_path / "scratch")
    assert contents(run_folder(one)) == before and caught.value.exit_code == 1
    manifest = json.loads((mine / "manifest.json").read_text(encoding="utf-8"))
    (mine / "manifest.json").write_text(json.dumps(manifest | {"run_key": make_plan(one).run_key}), encoding="utf-8")
    before = contents(run_folder(one))
    with pytest.raises(
        CheckpointError, match=r"checkpoint-00000003.*does not match the job's adapter, first at .*lora_"
    ):
        run_here(one, tmp_path / "scratch")
    assert contents(run_folder(one)) == before


def test_checkpoint_with_a_mismatched_adapter_is_rejected(job, tiny_model, tmp_path):
    one, other = job(), job(adapter__r=2)
    model = one.adapter.attach(load_model(tiny_model, "float32"), seed=0)
    other.adapter.save(other.adapter.attach(load_model(tiny_model, "float32"), seed=0), tmp_path / "adapter")
    with pytest.raises(CheckpointError, match="does not match the job's adapter"):
        one.adapter.load(model, tmp_path / "adapter")


def test_unknown_target_modules_are_found_before_anything_is_written(job, tmp_path):
    with pytest.raises(ConfigError, match="nope"):
        run_here(job(adapter__target_modules=["nope"]), tmp_path / "scratch")
    assert not (run_folder(job()) / "plan.json").exists()


def test_more_workers_than_the_strategy_supports_are_rejected(job):
    with pytest.raises(CapacityError, match="one worker"):
        make_plan(job(resources={"workers": 2}))


def test_data_without_supervised_tokens_fails_before_anything_is_written(job, tmp_path):
    with pytest.raises(DataError, match="no supervised token"):
        run_here(job(data__max_length=8), tmp_path / "scratch")
    assert not (run_folder(job()) / "plan.json").exists()


def test_stop_after_the_last_step_defers_the_evaluation(job, tmp_path):
    assert run_here(job(), tmp_path / "scratch", stop_at=7).status == "stopped"
    assert [path.name for path in checkpoints.list_committed(run_folder(job()))][-1] == "checkpoint-00000006"
    assert not (run_folder(job()) / "result.json").exists()
    result = run_here(job(), tmp_path / "scratch")
    assert result.status == "succeeded" and "eval.loss" in result.metrics and len(curve(job())) == 6


def test_stop_during_the_evaluation_caches_finished_results(job, tmp_path, monkeypatch):
    losses, example_losses = [], measuring.example_losses
    monkeypatch.setattr(measuring, "example_losses", lambda *a, **k: losses.append(1) or example_losses(*a, **k))
    one = job(evaluate={"tasks": ["loss", "json_match"], "max_new_tokens": 4})
    # 6 steps, the base model's losses, its completions
    assert run_here(one, tmp_path / "scratch", stop_at=10).status == "stopped"
    assert (run_folder(one) / "measured-base.json").is_file() and len(losses) == 1
    result = run_here(one, tmp_path / "scratch")
    assert result.status == "succeeded" and len(losses) == 1, "nothing is measured again, nor what the last step was"
    assert not [*run_folder(one).glob("measured-*")]
    same = run_here(one.model_copy(update={"name": "same"}), tmp_path / "scratch")
    assert same.details["deltas"] == result.details["deltas"]


def test_epochs_and_evaluation_steps(job, tmp_path):
    one = job(train__max_steps=None, train__num_train_epochs=1.5, train__eval_steps=2)
    plan = make_plan(one)
    rows = plan.data.rows
    assert plan.samples == round(1.5 * rows) and plan.steps == -(-plan.samples // 4)
    run_here(one, tmp_path / "scratch")
    events = read_events(run_folder(one) / "events.jsonl")
    assert events[-1]["train.epoch"] == pytest.approx(1.5, abs=0.05)
    assert [event["step"] for event in events if "eval.loss" in event] == [*range(2, plan.steps, 2), plan.steps]


def test_a_kill_after_a_commit_leaves_no_gap_in_the_events(job, tmp_path, monkeypatch):
    """test_checkpoint_writer.py tries kills around every commit, without a model."""

    class Killed(BaseException):
        pass

    commit = checkpoints.replace_folder

    def dying(source, target):
        commit(source, target)
        if target.name.endswith("3"):
            raise Killed

    one = job(train__max_steps=4, train__save_steps=1)
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(checkpoints, "replace_folder", dying)
        run_here(one, tmp_path / "scratch")
    assert run_here(one, tmp_path / "scratch").status == "succeeded"
    assert [event["step"] for event in read_events(run_folder(one) / "events.jsonl")] == [1, 2, 3, 4]


@pytest.mark.parametrize("adapter", [{"name": "full"}, {"name": "lora", "init_lora_weights": "pissa"}])
def test_trained_model_is_freed_before_the_base_model_is_reloaded(job, tmp_path, monkeypatch, adapter):
    trained, ran, load = [], program.Trainer.train, final_evaluation.load_base_model

    def runs(loop):
        trained.append(weakref.ref(loop.policy.model))
        return ran(loop)

    def loads(*args):
        assert [one() for one in trained] == [None]
        return load(*args)

    monkeypatch.setattr(program.Trainer, "train", runs)
    monkeypatch.setattr(final_evaluation, "load_base_model", loads)
    one = job(adapter=adapter, evaluate={"tasks": ["loss"]})
    result = run_here(one, tmp_path / "scratch")
    assert trained and result.metrics["eval.loss"] == pytest.approx(curve(one, "eval.loss")[-1], abs=1e-6)
    assert result.metrics["base.loss"] > result.metrics["eval.loss"]
    assert next((run_folder(one) / one.adapter.artifact_kind).glob("*model.safetensors")).is_file()
