"""A version remembers its training rows, and every plan and score counts the validation rows among them."""

import json
from pathlib import Path

import pytest

from lmray.data.examples import read_examples
from lmray.errors import ArtifactError, DataError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.evaluate.prepare import prepare_evaluation
from lmray.evaluate.seen_rows import leave_out_seen
from lmray.job import TrainJob
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.launcher.removal.run_files import list_kept_files
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.artifacts.fingerprints import get_fingerprints_key, read_trained_rows
from lmray.store.storage.store import open_store
from lmray.train.planning.plan import make_plan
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


def test_plans_and_scores_count_the_rows_of_a_version_and_of_its_parent(make_training, write, artifacts):
    first = run_in_process(make_training("first", range(10)))
    held_out = {"sources": [{"source": write(range(7, 12))}]}
    job = make_training("second", range(11, 20), held_out, adapter={"name": "lora", "init_from": first.artifact})

    plan = make_plan(job)
    assert any(line.startswith("seen") and "4 of 5" in line for line in plan.lines())
    assert any("3 of 5" in warning and first.artifact in warning for warning in plan.warnings)

    second = run_in_process(job)
    version = artifacts.find(second.artifact)
    assert second.metrics["data.seen_rows"] == version.metrics["data.seen_rows"] == 4
    assert "4 of the 5" in (Path(second.run) / "report.html").read_text()
    assert len(artifacts.store.get(get_fingerprints_key(version))) == 9 * 8
    assert not any("fingerprint" in name for name in version.files)
    assert list_kept_files(artifacts.store, "second") == []

    targets = ["base", first.artifact, f"{first.run}/adapter", "faq"]
    result = run_in_process(make_evaluation(targets, write(range(5, 25))))
    assert list(result.details["seen_rows"].values()) == [5, 5, 14]
    assert result.metrics["data.seen_rows"] == 14
    assert "14 of the 20" in (Path(result.run) / "comparison.html").read_text()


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
    held_out = {"sources": [{"source": write(range(7, 12))}]}
    job = make_training("second", range(20, 30), held_out, model={"source": source, "dtype": "float32"})
    assert any("3 of 5" in warning and source in warning for warning in make_plan(job).warnings)

    second = run_in_process(job)
    assert sum(map(len, read_trained_rows(artifacts, [second.artifact]).contents)) == 20 * 8


def test_comparison_with_an_imported_version_warns(artifacts, tmp_path, tiny_model, write, caplog):
    imported = register(artifacts, tmp_path / "imported", None)
    job = make_evaluation(["base"], write(range(3)), model=str(tiny_model)).changed({"unseen_by": [imported.ref]})
    assert len(leave_out_seen(job, read_examples(job.data)).eval) == 3
    assert any(imported.ref in line and "no fingerprints" in line for line in caplog.messages)
