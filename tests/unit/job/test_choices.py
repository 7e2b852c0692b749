"""A plan chooses the columns, the labels and the split that a job leaves out, and the run keeps them."""

from __future__ import annotations

import csv
import shlex
from string import ascii_lowercase

import pytest

import lmray
from lmray.config import Document, dump, dump_written, with_overrides
from lmray.data.examples import read_examples
from lmray.data.provenance import COLUMN as PROVENANCE
from lmray.data.spec import DataSpec, EvalData
from lmray.errors import ConfigError, DataError, RunConflictError
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.job import EvaluateJob, SweepJob, TrainJob, decode_job
from lmray.job.choices import choose_rows
from lmray.job.stored import read_stored_job, write_stored_job
from lmray.launcher.early_check import check_inputs
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, write_jsonl
from lmray.train.choices import complete_job
from tests.support.defaults import changed_default

THINGS = {"billing": "invoice", "hardware": "monitor", "network": "wifi"}


def make_tickets(numbers, **columns):
    """Each of `columns` is a function of the row's number."""
    rows = []
    for number in numbers:
        team = [*THINGS][number % 3]
        row = {"ticket": f"The {THINGS[team]} of room {number} is wrong.", "team": team}
        rows.append(row | {name: make(number) for name, make in columns.items()})
    return rows


def write_csv(path, rows):
    path.parent.mkdir(exist_ok=True)
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)
    return str(path)


@pytest.fixture
def make_job(tmp_path, tiny_model):
    def make(data, **fields):
        usual = {"name": "router", "model": str(tiny_model), "storage": str(tmp_path / "store")}
        return TrainJob(**usual | fields, data=data)

    return make


def read_inputs(job):
    """The prompts of the training rows and of the validation rows."""
    splits = read_examples(job.data)
    return [{example.messages[0]["content"] for example in part} for part in (splits.train, splits.eval)]


def list_tickets(numbers):
    return {row["ticket"] for row in make_tickets(numbers)}


def test_a_table_of_labels_gets_its_columns_and_its_labels(make_job, tmp_path):
    job = choose_rows(make_job({"train": write_csv(tmp_path / "a.csv", make_tickets(range(30))), "eval": 0.2}))

    mapping = job.data.train[0].mapping
    assert (mapping.name, mapping.input, mapping.label) == ("decision", "ticket", "team")
    assert mapping.choices == tuple(THINGS) and job.data.eval.stratify
    assert any("data.train.0.mapping" in line and "guessed" in line for line in job.choices.lines)


def test_a_job_that_scores_written_answers_writes_its_labels(make_job, tmp_path):
    data = {"train": write_csv(tmp_path / "a.csv", make_tickets(range(30))), "eval": 0.2}

    mapping = choose_rows(make_job(data, evaluate={"tasks": ["accuracy"]})).data.train[0].mapping

    assert (mapping.name, mapping.prompt, mapping.completion) == ("columns", "ticket", "team")


def test_labels_beside_a_column_text_are_not_trained_as_plain_text(make_job, tmp_path):
    rows = [{"text": row["ticket"], "label": row["team"]} for row in make_tickets(range(30))]
    source = write_csv(tmp_path / "a.csv", rows)

    assert choose_rows(make_job(source)).data.question.labels == tuple(THINGS)
    assert choose_rows(make_job(source, method="pretrain")).data.train[0].mapping is None
    assert choose_rows(make_job([{"source": source, "mapping": None}])).data.train[0].mapping is None


@pytest.mark.parametrize("num_rows", [30, 4])
def test_a_decision_without_choices_takes_them_from_its_column(make_job, tmp_path, num_rows):
    source = write_csv(tmp_path / "a.csv", make_tickets(range(num_rows)))
    mapping = {"name": "decision", "input": "ticket", "label": "team", "instructions": "Who?"}

    question = choose_rows(make_job([{"source": source, "mapping": mapping}])).data.question

    assert (question.labels, question.instructions) == (tuple(THINGS), "Who?")


def test_more_labels_than_a_decision_takes_stop_with_the_mapping_for_text(make_job, tmp_path):
    words = [first + second for first in ascii_lowercase for second in ascii_lowercase][:300]
    rows = [{"ticket": f"The {words[n % 300]} of room {n} is wrong.", "team": words[n % 300]} for n in range(900)]
    job = make_job(write_csv(tmp_path / "a.csv", rows))

    with pytest.raises(DataError, match="300 labels") as caught:
        choose_rows(job)

    (override,) = shlex.split(caught.value.hint.split("`")[-2])
    mended = decode_job(with_overrides(Document("job", dump_written(job)), [override]))
    assert choose_rows(mended).data.train[0].mapping.completion == "team"


def test_a_decision_on_true_and_false_keeps_its_question(make_job, tmp_path):
    source = write_csv(tmp_path / "a.csv", make_tickets(range(30), urgent=lambda number: number % 2 == 0))
    job = make_job([{"source": source, "mapping": {"name": "decision", "input": "ticket", "label": "urgent"}}])

    assert choose_rows(job).data.train == job.data.train


def test_an_embedder_on_labels_decides(make_job, tmp_path):
    data = {"train": write_csv(tmp_path / "a.csv", make_tickets(range(30))), "eval": 0.2}
    fields = {"method": "embed", "evaluate": {"tasks": ["decision"]}}

    assert choose_rows(make_job(data | {"over_long": "drop"}, **fields)).fits_head

    texts = [{"prompt": f"Say {number}", "completion": f"It is {number}."} for number in range(30)]
    with pytest.raises(ConfigError, match="needs the mapping `decision`"):
        choose_rows(make_job(data | {"train": write_csv(tmp_path / "b.csv", texts)}, **fields))


def test_an_unsure_guess_stops_with_an_override_that_works(make_job, tmp_path):
    columns = {"left": lambda number: f"Room {number} is on the left.", "right": lambda number: f"Not {number} at all."}
    rows = [{key: row[key] for key in ("ticket", *columns)} for row in make_tickets(range(30), **columns)]
    job = make_job(write_csv(tmp_path / "a.csv", rows))

    with pytest.raises(DataError, match="not certain") as caught:
        choose_rows(job)

    (override,) = shlex.split(caught.value.hint.split("`")[1].replace("COLUMN", "right"))
    mended = decode_job(with_overrides(Document("job", dump(job)), [override], TrainJob))
    assert len(read_examples(choose_rows(mended).data).train) == 30


def test_twins_stay_on_one_side_unless_the_job_asks_for_positions(make_job, tmp_path):
    source = write_csv(tmp_path / "a.csv", make_tickets(range(30)) * 2)

    trained, held_out = read_inputs(choose_rows(make_job({"train": source, "eval": 0.2})))
    assert held_out and trained.isdisjoint(held_out)

    by_position = choose_rows(make_job({"train": source, "eval": {"split": 0.2, "by_content": False}}))
    trained, held_out = read_inputs(by_position)
    assert trained & held_out and not by_position.data.eval.stratify


def test_a_split_keeps_conversations_together(make_job, tmp_path):
    source = write_csv(tmp_path / "a.csv", make_tickets(range(60), conversation_id=lambda number: f"c{number // 3}"))

    job = choose_rows(make_job({"train": source, "eval": 0.3}))

    splits = read_examples(job.data)
    trained, held_out = ({one.columns["conversation_id"] for one in part} for part in (splits.train, splits.eval))
    assert held_out and trained.isdisjoint(held_out)
    assert choose_rows(make_job({"train": source, "eval": {"split": 0.3, "by": None}})).data.eval.by is None


def write_marked(folder):
    return write_csv(folder / "a.csv", make_tickets(range(45), split=lambda number: "train" if number < 30 else "test"))


def write_files(folder):
    return [
        write_csv(folder / "data" / "test.csv", make_tickets(range(30, 45))),
        write_csv(folder / "data" / "train.csv", make_tickets(range(30))),
    ]


def write_pattern(folder):
    write_files(folder)
    return str(folder / "data" / "*.csv")


def write_folder(folder):
    write_files(folder)
    return str(folder / "data")


@pytest.mark.parametrize("write", [write_marked, write_files, write_pattern, write_folder])
def test_marked_rows_are_validated_on_and_the_run_resumes_with_them(make_job, tmp_path, write):
    job = make_job(write(tmp_path))

    first = complete_job(job)
    run_folder(job).mkdir(parents=True)
    write_stored_job(run_folder(job), first)

    assert read_inputs(first) == [list_tickets(range(30)), list_tickets(range(30, 45))]
    assert complete_job(job) == first == lmray.load(run_folder(job) / "job.yaml")
    assert not any("mapping" in key or "eval" in key for key in read_stored_job(run_folder(job)).written)


def test_a_written_split_is_taken_from_the_rows_marked_for_training(make_job, tmp_path):
    trained, held_out = read_inputs(choose_rows(make_job({"train": write_marked(tmp_path), "eval": 0.2})))

    assert held_out and trained | held_out == list_tickets(range(30))


@pytest.mark.parametrize(
    ("filter", "numbers"),
    [(None, range(45)), ({"split": ["train", "test"]}, range(45)), ({"team": ["billing", "hardware"]}, None)],
)
def test_only_a_filter_on_the_marks_lets_test_rows_be_trained(make_job, tmp_path, filter, numbers):
    mapping = {"prompt": "ticket", "completion": "team"}

    job = choose_rows(
        make_job([{"source": write_marked(tmp_path), "mapping": mapping, "filter": filter}]), splits=False
    )

    assert read_inputs(job)[0] == list_tickets(numbers or [number for number in range(30) if number % 3 < 2])


def test_a_run_that_went_by_position_and_trained_on_marked_rows_goes_on_so(make_job, tmp_path):
    source = {"source": write_marked(tmp_path), "mapping": {"prompt": "ticket", "completion": "team"}}
    with changed_default(EvalData, "by_content", False, within=(DataSpec,)):
        earlier = make_job({"train": source, "eval": 0.2})
        run_folder(earlier).mkdir(parents=True)
        write_stored_job(run_folder(earlier), earlier)

    job = complete_job(make_job({"train": source, "eval": 0.2}))

    assert not job.data.eval.by_content and job.data.train[0].filter is None


def test_a_sweep_chooses_for_its_job(make_job, tmp_path):
    training = make_job({"train": write_csv(tmp_path / "a.csv", make_tickets(range(30))), "eval": 0.2})

    sweep = choose_rows(SweepJob(name="search", job=training, space={"adapter.r": [4, 8]}))

    assert sweep.job.data == choose_rows(training).data
    assert "job.data.train.0.mapping.input" in sweep.choices.keys


def test_a_waiting_job_is_not_refused_for_columns_that_will_be_guessed(make_job, tmp_path):
    check_inputs(make_job(write_csv(tmp_path / "a.csv", make_tickets(range(30)))))

    with pytest.raises(DataError, match=r"missing\.csv"):
        check_inputs(make_job(str(tmp_path / "missing.csv")))


def test_later_jobs_read_and_split_as_the_last_version(make_job, tiny_model, tmp_path):
    rows = make_tickets(range(30), floor=lambda number: f"floor {number % 2}")
    source = write_csv(tmp_path / "a.csv", rows)
    mapping = {"name": "decision", "input": "ticket", "label": "floor", "instructions": "Where?"}
    data = {"train": {"source": source, "mapping": mapping}, "eval": {"split": 0.3, "by_content": False}}
    first = make_job(data, model=str(tiny_model), output="router", train={"max_steps": 1})
    assert run_here(first, tmp_path).status == "succeeded"
    assert run_here(first, tmp_path).status == "already-done"

    evaluation = EvaluateJob(
        name="scores",
        storage=first.storage,
        model=str(tiny_model),
        data={"train": source, "eval": 0.3},
        targets=[{"label": "tuned", "adapter": "router"}],
        evaluate={"tasks": ["decision"]},
    )
    assert read_inputs(choose_scored_rows(evaluation)) == read_inputs(complete_job(first))

    grown = write_csv(tmp_path / "b.csv", make_tickets(range(60), floor=lambda number: f"floor {number % 4}"))
    question = choose_rows(make_job(grown, name="next", output="router")).data.question
    assert (question.instructions, len(question.labels)) == ("Where?", 4)


def test_a_validation_file_is_not_trained_on(make_job, tmp_path):
    write_csv(tmp_path / "g" / "week.csv", make_tickets(range(30)))
    checked = write_csv(tmp_path / "g" / "checked.csv", make_tickets(range(30, 45)))
    marked = write_marked(tmp_path)

    for data in ({"train": str(tmp_path / "g" / "*.csv"), "eval": checked}, {"train": marked, "eval": marked}):
        assert read_inputs(choose_rows(make_job(data))) == [list_tickets(range(30)), list_tickets(range(30, 45))]


def test_a_folders_validation_rows_keep_the_written_filter(make_job, tmp_path):
    source = {"source": write_folder(tmp_path), "filter": {"team": ["billing", "hardware"]}}

    job = choose_rows(make_job([source | {"mapping": {"prompt": "ticket", "completion": "team"}}]))

    assert read_inputs(job)[1] == list_tickets(number for number in range(30, 45) if number % 3 < 2)


def test_a_source_without_a_mapping_asks_the_question_of_the_other(make_job, tmp_path):
    first, second = (write_csv(tmp_path / name, make_tickets(range(30))) for name in ("a.csv", "b.csv"))
    mapping = {"name": "decision", "input": "ticket", "label": "team"}

    one, other = choose_rows(make_job([{"source": first, "mapping": mapping}, second])).data.train

    assert one.mapping == other.mapping and one.mapping.choices == tuple(THINGS)


def test_generated_rows_do_not_change_the_split_of_the_real_rows(make_job, tmp_path):
    real = write_csv(tmp_path / "a.csv", make_tickets(range(60), conversation_id=lambda number: f"c{number // 3}"))
    row = {"prompt": "Where is the lift?", "completion": "network", PROVENANCE: {"model_generated": True}}
    generated = str(write_jsonl(tmp_path / "new.jsonl", [row]))

    alone, mixed = (choose_rows(make_job({"train": train, "eval": 0.3})) for train in (real, [real, generated]))

    assert read_inputs(alone)[1] == read_inputs(mixed)[1]


def test_a_new_label_is_a_change_of_the_runs_data(make_job, tiny_model, tmp_path):
    rows = make_tickets(range(30))
    job = make_job(write_csv(tmp_path / "a.csv", rows), model=str(tiny_model), train={"max_steps": 1})
    run_here(job, tmp_path)
    write_csv(tmp_path / "a.csv", rows + [{"ticket": f"Sue {number}.", "team": "legal"} for number in range(9)])

    with pytest.raises(RunConflictError, match="different data"):
        run_here(job, tmp_path)


def test_the_next_version_keeps_the_names_of_its_labels(make_job, tiny_model, tmp_path):
    source = write_csv(tmp_path / "a.csv", make_tickets(range(30), team=lambda number: number % 3))
    names = dict(zip("012", THINGS, strict=True))
    mapping = {"name": "decision", "input": "ticket", "label": "team", "choices": [*THINGS], "rename": names}
    fields = {"model": str(tiny_model), "output": "router", "train": {"max_steps": 1}}
    run_here(make_job([{"source": source, "mapping": mapping}], **fields), tmp_path)

    assert choose_rows(make_job(source, name="next", **fields)).data.question.labels == tuple(THINGS)


@pytest.mark.parametrize("filter", [{}, {"filter": None}])
def test_an_evaluation_scores_the_validation_rows_of_its_target(make_job, tiny_model, tmp_path, filter):
    source = write_marked(tmp_path)
    data = {"train": {"source": source, **filter}, "eval": 0.3}
    training = make_job(data, model=str(tiny_model), output="router", train={"max_steps": 1})
    run_here(training, tmp_path)

    evaluation = EvaluateJob(
        name="scores",
        storage=training.storage,
        model=str(tiny_model),
        data={"train": source, "eval": 0.3},
        targets=[{"label": "tuned", "adapter": "router"}, {"label": "base"}],
        evaluate={"tasks": ["decision"]},
    )

    assert read_inputs(choose_scored_rows(evaluation)) == read_inputs(complete_job(training))
    assert lmray.check(evaluation).details


def test_a_pattern_beside_a_test_file_trains_on_each_file_once(make_job, tmp_path):
    for name, numbers in (("train", range(30)), ("train2", range(30, 45)), ("test", range(45, 60))):
        write_csv(tmp_path / "rows" / f"{name}.csv", make_tickets(numbers))

    splits = read_examples(choose_rows(make_job(str(tmp_path / "rows" / "*.csv"))).data)

    assert (len(splits.train), len(splits.eval)) == (45, 15)
