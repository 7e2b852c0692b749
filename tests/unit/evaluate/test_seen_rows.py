"""A version remembers its training rows, and no score counts a validation row among them."""

import json
import re
from pathlib import Path

import numpy as np
import pytest

from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.splitting.fingerprints import collect_task_fingerprints, find_seen
from lmray.errors import ArtifactError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.prepare import prepare_evaluation
from lmray.evaluate.seen_rows import leave_out_seen
from lmray.job import TrainJob
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.evaluations import Evaluations
from lmray.store.artifacts.fingerprints import get_fingerprints_key, read_trained_rows
from lmray.store.artifacts.overview import compare_main_scores
from lmray.store.storage.store import open_store
from lmray.store.upgrade.jobs import upgrade_job
from lmray.train.planning import unseen_validation
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training, read_job_examples
from tests.support.in_process import run_in_process


@pytest.fixture
def artifacts(tmp_path, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", str(tmp_path / "store"))
    return Artifacts(open_store())


@pytest.fixture
def write(tmp_path):
    def write_rows(numbers):
        path = tmp_path / f"rows-{numbers.start}-{numbers.stop}.jsonl"
        path.write_text("".join(json.dumps({"prompt": f"Ticket {n}", "completion": "a"}) + "\n" for n in numbers))
        return str(path)

    return write_rows


@pytest.fixture
def make_training(tiny_model, write, artifacts):
    def make(name, numbers, held_out=None, **sections):
        data = {"train": [{"source": write(numbers)}], "eval": held_out}
        job = {"name": name, "model": {"source": str(tiny_model), "dtype": "float32"}, "data": data}
        return TrainJob.model_validate(job | {"train": {"max_steps": 1}, "output": {"artifact": "faq"}} | sections)

    return make


def make_evaluation(targets, data, **options):
    return make_job(EvaluateCommand(targets, "loss", [data], **options))


def test_no_score_counts_the_rows_of_a_version_or_of_its_parent(make_training, write, artifacts):
    first = run_in_process(make_training("first", range(10)))
    held_out = {"sources": [{"source": write(range(7, 17))}]}
    job = make_training("second", range(16, 25), held_out, adapter={"name": "lora", "init_from": first.artifact})
    assert any("4 of the 10" in warning and first.artifact in warning for warning in make_plan(job).warnings)

    second = run_in_process(job)
    version = artifacts.find(second.artifact)
    assert "data.seen_rows" not in second.metrics
    assert len(artifacts.store.get(get_fingerprints_key(version))) == 9 * 8
    assert not any("fingerprint" in name for name in version.files)
    assert list_kept_files(artifacts.store, "second") == []

    # The folder's run knows its parent too, so the rows that remain are the validation rows of the training.
    result = run_in_process(make_evaluation(["base", f"{second.run}/adapter"], write(range(7, 17))))
    assert (result.details["rows"], result.details["left_out_rows"]) == (6, 4)
    assert result.details["score_digests"]["second"]["eval.loss"] == version.origin["score_digests"]["eval.loss"]
    assert "4 of the 10" in (Path(result.run) / "comparison.html").read_text()

    targets = ["base", first.artifact, "faq"]
    with pytest.raises(DataError, match="14 of the 20") as caught:
        prepare_evaluation(make_evaluation(targets, write(range(5, 25))))
    (setting,) = re.findall(r"`(data\.\S+)`", caught.value.hint)
    result = run_in_process(make_evaluation([*targets, setting], write(range(5, 25))))
    assert list(result.details["seen_rows"].values()) == [5, 14]

    *_, recorded = Evaluations(artifacts.store).history("faq")
    assert (recorded.version, recorded.metrics["data.seen_rows"]) == (version.ref, 14)
    assert first.artifact not in recorded.differences
    assert not compare_main_scores(artifacts.store, artifacts.find(first.artifact), version).is_comparable

    run_in_process(make_evaluation(targets, write(range(30, 36))))
    *_, recorded = Evaluations(artifacts.store).history("faq")
    assert recorded.differences[first.artifact]["eval.loss"].keys() == {"delta", "low", "high"}


@pytest.mark.parametrize(("held_out", "num_seen"), [(range(2, 12), 8), (range(10), 10)], ids=["twins", "same file"])
def test_a_training_needs_unseen_validation_rows_or_the_setting(make_training, write, held_out, num_seen):
    job = make_training("twins", range(10), {"sources": [{"source": write(held_out)}]})
    with pytest.raises(DataError, match=f"{num_seen} of the 10") as caught:
        prepare_training(job)

    assert "`data.score_seen_rows=true`" in caught.value.hint
    assert make_plan(job.changed({"data.score_seen_rows": True})).data.seen["seen"] == num_seen


@pytest.mark.parametrize("prompts", [["Play."], ["Play.", "Go."]])
def test_an_environment_has_seen_a_task_and_not_its_prompt(make_training, tmp_path, prompts):
    trained = [{"prompt": prompts[seed % len(prompts)], "seed": seed} for seed in range(10)]
    (tmp_path / "trained.jsonl").write_text("".join(json.dumps(row) + "\n" for row in trained))
    lines = [f"{seed},{prompts[seed % len(prompts)]}\n" for seed in range(8, 14)]
    (tmp_path / "held.csv").write_text("seed,prompt\n" + "".join(lines))
    data = {"train": str(tmp_path / "trained.jsonl"), "eval": str(tmp_path / "held.csv")}
    job = make_training("play", range(1), data=data, method={"name": "grpo", "environment": "games:Game"})

    examples = unseen_validation.leave_out_seen(job, read_job_examples(job), parents=())
    assert [int(row.columns["seed"]) for row in examples.eval] == [10, 11, 12, 13]


def test_an_id_hides_no_twin_from_an_environment():
    def make_row(prompt, number):
        messages = ({"role": "user", "content": prompt}, {"role": "assistant", "content": ""})
        return Example(messages, "rows:1", {"prompt": prompt, "id": number})

    trained = collect_task_fingerprints([make_row("One?", 1), make_row("Two?", 2)])
    assert find_seen([make_row("One?", 3), make_row("Three?", 4)], trained).tolist() == [True, False]


@pytest.mark.parametrize(
    ("cell", "same"),
    [(np.arange(3), [0, 1, 2]), ({(0, 1): "wall", "size": 2}, {"size": 2, (0, 1): "wall"}), ({0, 8}, {8, 0})],
)
def test_a_task_is_known_by_cells_that_json_lacks(cell, same):
    def make(board, seed):
        return Example(({"role": "user", "content": "Play."},), "rows:1", {"board": board, "seed": seed})

    trained = collect_task_fingerprints([make(cell, seed) for seed in range(5)])
    assert find_seen([make(same, 0), make(same, 9)], trained).tolist() == [True, False]


def test_every_fraction_of_the_data_has_the_same_validation_rows(make_training, write):
    job = make_training("curve", range(10), {"sources": [{"source": write(range(4, 20))}]})
    for fraction in (0.2, 1.0):
        rows = prepare_training(job.changed({"data.train_fraction": fraction})).examples.eval
        assert [row.prompt[0]["content"] for row in rows] == [f"Ticket {n}" for n in range(10, 20)]


def test_a_run_of_an_earlier_release_keeps_its_validation_rows():
    values, written = upgrade_job({"kind": "train", "data": {"train": [{"source": "rows.csv"}]}}, "job.yaml")
    assert values["data"]["score_seen_rows"] and "data.score_seen_rows" not in written


@pytest.mark.slow
def test_comparison_with_production_leaves_out_what_either_version_has_seen(make_training, write, artifacts):
    split = {"split": 0.3, "by_content": True}
    artifacts.promote(run_in_process(make_training("first", range(30), split)).artifact, "production")
    own = prepare_evaluation(make_evaluation(["base", "faq"], write(range(30)), split=0.3))
    assert own.seen_rows == {"faq": 0}

    run_in_process(make_training("second", range(30, 35)))
    prepared = prepare_evaluation(make_evaluation(["faq@production", "faq"], write(range(30, 45))))
    assert [row.prompt[0]["content"] for row in prepared.held_out.examples] == [f"Ticket {n}" for n in range(35, 45)]

    with pytest.raises(DataError, match=r"of the 36 rows"):
        prepare_evaluation(make_evaluation(["faq@production", "faq"], write(range(36))))


@pytest.mark.slow
def test_regression_check_leaves_out_the_rows_of_the_earlier_version(make_training, write, artifacts):
    def check(tolerance):
        return run_in_process(
            make_evaluation(["faq"], write(range(30))).changed({"tolerances": {"eval.loss": tolerance}})
        )

    first = run_in_process(make_training("first", range(10), train={"max_steps": 5, "learning_rate": 0.01}))
    check(0)
    second = run_in_process(make_training("second", range(40, 50)))
    (message,) = check(0).details["worse"]

    unseen = run_in_process(make_evaluation([first.artifact, second.artifact], write(range(10, 30))))
    before, now = (metrics["eval.loss"] for metrics in unseen.details["targets"].values())
    assert f"is {now:.4g}, was {before:.4g}" in message


def register(artifacts, folder, content, **fields):
    folder.mkdir()
    (folder / "adapter_config.json").write_text(json.dumps({"name": folder.name}))
    version = artifacts.register("faq", folder, base={"source": "x"}, **fields)
    if content is not None:
        artifacts.store.put(get_fingerprints_key(version), content)
    return version


def test_trained_ancestor_without_fingerprints_is_named_and_damage_is_an_error(artifacts, tmp_path):
    imported = register(artifacts, tmp_path / "imported", None, parents=("elsewhere@0123456789ab",))
    old = register(artifacts, tmp_path / "old", None, run_key="key", parents=(imported.ref,))
    new = register(artifacts, tmp_path / "new", b"12345678", run_key="key", parents=(old.ref,))
    trained = read_trained_rows(artifacts, [new.ref])
    assert (trained.contents, trained.unknown) == ((b"12345678",), (old.ref,))

    artifacts.store.put(get_fingerprints_key(new), b"12345")
    with pytest.raises(ArtifactError, match=new.id):
        read_trained_rows(artifacts, [new.ref])


def test_removal_covers_fingerprints(artifacts, tmp_path):
    first, second = (register(artifacts, tmp_path / name, b"12345678") for name in ("first", "second"))
    remove(artifacts, plan_removal(artifacts, [first.ref]))
    assert artifacts.store.list("artifacts/faq/fingerprints") == [get_fingerprints_key(second)]

    remove(artifacts, plan_removal(artifacts, [second.ref]))
    assert artifacts.store.list("artifacts") == []


@pytest.mark.slow
def test_a_model_in_a_runs_folder_passes_on_its_rows(make_training, write, artifacts):
    source = run_in_process(make_training("first", range(10), adapter="full")).run + "/model"
    held_out = {"sources": [{"source": write(range(7, 14))}]}
    job = make_training("second", range(20, 30), held_out, model={"source": source, "dtype": "float32"})
    assert any("3 of the 7" in warning and source in warning for warning in make_plan(job).warnings)

    second = run_in_process(job)
    assert sum(map(len, read_trained_rows(artifacts, [second.artifact]).contents)) == 20 * 8


def test_comparison_with_an_imported_version_warns(artifacts, tmp_path, tiny_model, write, caplog):
    imported = register(artifacts, tmp_path / "imported", None)
    job = make_evaluation(["base"], write(range(3)), model=str(tiny_model)).changed({"unseen_by": [imported.ref]})
    assert len(leave_out_seen(job, read_examples(job.data), {}).eval) == 3
    assert any(imported.ref in line and "no fingerprints" in line for line in caplog.messages)
