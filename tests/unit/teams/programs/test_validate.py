"""From a request and its files to a training job: what is chosen, and what rows cannot do."""

from __future__ import annotations

import base64
import io
import json

import openpyxl
import pytest

from lmray.config import Document, dump
from lmray.errors import CapacityError
from lmray.job import TrainJob, decode_job
from lmray.models.loading.load import load_config
from lmray.preflight import check_training
from lmray.serve.prepare import prepare_models
from lmray.teams.fine_tuning.record import Validation
from lmray.teams.programs.validate import validate
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.train.choices import choose_values
from tests.unit.teams.endpoints import chat_rows, make_job, serve_here, to_jsonl
from tests.unit.teams.queues import FakeQueue

TABLE = [["1e3", "Reply", "note"], *([f"café {n}?", f"yes {n}", f"n{n}"] for n in range(12))]
GRADER = {"type": "string_check", "input": "{{sample.output_text}}", "reference": "{{item.answer}}", "operation": "eq"}


@pytest.fixture(scope="module")
def endpoint(tiny_model, tmp_path_factory):
    with serve_here(make_job(tiny_model, tmp_path_factory.mktemp("validate")), FakeQueue()) as one:
        yield one


def check(endpoint, content: bytes, name: str = "train.jsonl", **fields) -> Validation:
    body = {"model": "tiny", "training_file": endpoint.upload(content, name), **fields}
    record = endpoint.app.state.fine_tuning.make_record("support", body)
    return validate(record, endpoint.app.state.teams.store.location, "studio", None)


def get_job(validation: Validation):
    assert validation.error is None, validation.error
    return decode_job(Document("the validated job", validation.job))


@pytest.mark.parametrize("count", [pytest.param(12, marks=pytest.mark.slow), 60])
def test_auto_is_what_a_plan_chooses(endpoint, tiny_model, tmp_path, count):
    (data := tmp_path / "train.jsonl").write_bytes(to_jsonl(chat_rows(count)))
    validation = check(endpoint, data.read_bytes())

    # The shortest job leaves its hardware open, which the endpoint knows.
    shortest = TrainJob(name="n", model=str(tiny_model), data=str(data), resources={"gpus_per_worker": 0})
    ours = dump(get_job(validation))
    theirs = dump(choose_values(shortest))
    del ours["data"]["train"], theirs["data"]["train"]
    for section in ("data", "method", "adapter", "sharding", "train", "evaluate", "resources"):
        assert ours[section] == theirs[section], section
    epochs = theirs["train"]["num_train_epochs"]
    assert validation.hyperparameters == {"n_epochs": epochs, "batch_size": 8, "learning_rate_multiplier": 1}


@pytest.mark.integration
def test_dpo_gets_its_own_rate_and_a_high_multiplier_is_warned_of_in_the_terms_of_the_api(endpoint):
    rows = to_jsonl([{"prompt": f"{n}?", "chosen": "good", "rejected": "bad"} for n in range(200)])
    validation = check(endpoint, rows, method={"type": "dpo"})
    args = get_job(validation).train
    assert (args.learning_rate, args.num_train_epochs) == (1e-4, 2) and "rate" not in str(validation.warnings)

    method = {"type": "dpo", "dpo": {"hyperparameters": {"learning_rate_multiplier": 10}}}
    (warning,) = [line for line in check(endpoint, rows, method=method).warnings if "rate" in line]
    assert "`learning_rate_multiplier`" in warning and "`train." not in warning


def test_split_and_group_columns_are_honored(endpoint):
    rows = [row | {"conversation_id": number // 2} for number, row in enumerate(chat_rows(30))]
    assert get_job(check(endpoint, to_jsonl(rows))).data.eval.by == "conversation_id"

    marked = [row | {"split": "train" if number < 24 else "test"} for number, row in enumerate(rows)]
    data = get_job(check(endpoint, to_jsonl(marked))).data
    assert (data.train[0].filter, data.eval.sources[0].filter) == ({"split": "train"}, {"split": "test"})
    assert not data.eval.sources[0].image_files


@pytest.mark.slow
def test_request_overrides_the_template_which_overrides_auto(tiny_model, tmp_path):
    train = {"learning_rate": 0.01, "max_steps": 7, "per_device_train_batch_size": 4, "seed": 5}
    template = {
        "name": "demo",
        "method": {"name": "dpo", "beta": 0.3},
        "train": train,
        "output": {"artifact": "theirs"},
    }
    template |= {"model": {"source": "other/model"}, "data": {"train": [{"source": "x"}], "max_length": 100}}
    with serve_here(make_job(tiny_model, tmp_path, job=template), FakeQueue()) as endpoint:
        plain = get_job(check(endpoint, rows := to_jsonl(chat_rows())))
        chosen = {"n_epochs": 2, "batch_size": 6, "learning_rate_multiplier": 0.5}
        validation = endpoint.upload(to_jsonl(chat_rows(32)[12:]))
        asked = check(endpoint, rows, hyperparameters=chosen, seed=9, validation_file=validation)
    assert (plain.train.max_steps, plain.train.learning_rate, plain.train.seed, plain.data.max_length) == (
        7,
        0.01,
        5,
        100,
    )
    assert (plain.method.name, plain.model.source) == ("sft", str(tiny_model)) and plain.output.artifact != "theirs"
    args = get_job(asked).train
    assert (args.learning_rate, args.seed, args.early_stopping_patience) == (0.005, 9, None)
    assert (asked.report["rows_per_step"], asked.report["samples"], asked.hyperparameters) == (6, 32, chosen)
    assert any("trained on 4 of the 20 validation rows" in warning for warning in asked.warnings)


def test_tables_are_read_by_named_or_guessed_columns(endpoint):
    book = openpyxl.Workbook()
    sheet = book.create_sheet("FAQ")
    for row in TABLE:
        sheet.append(row)
    book.save(workbook := io.BytesIO())
    text = "".join(",".join(row) + "\n" for row in TABLE).encode("cp1252")
    columns = {"prompt": "1e3", "completion": "Reply"}
    results = [
        check(endpoint, workbook.getvalue(), "faq.xlsx", lmray={"columns": columns, "sheet": "FAQ"}),
        check(endpoint, text, "faq.csv", lmray={"encoding": "cp1252"}),
    ]
    for validation, name in zip(results, ("faq.xlsx", "faq.csv"), strict=True):
        assert validation.error is None and validation.warnings[-1] == f"unused: {name}: column note"
        row = validation.held_out[0]
        assert row["where"].startswith(f"{name}:") and row["messages"][0]["content"] == f"café {row['expected'][4:]}?"
        assert str(endpoint.app.state.teams.store.root) not in str(validation.report)
    wrong = check(
        endpoint, text, "faq.csv", lmray={"encoding": "cp1252", "columns": columns | {"completion": "Replies"}}
    )
    assert "Reply" in wrong.error.message


def test_findings_name_the_file_at_fault(endpoint):
    good, broken = to_jsonl(chat_rows()), to_jsonl(chat_rows()) + b"{oops\n"
    error = check(endpoint, good, validation_file=endpoint.upload(broken, "valid.jsonl")).error
    assert (error.code, error.param) == ("invalid_validation_file", "validation_file")
    assert error.message.startswith("valid.jsonl:17")
    assert "bad rows skipped: 1: train.jsonl:17" in str(check(endpoint, broken, lmray={"bad_rows": "skip"}).warnings)
    assert '"columns"' in check(endpoint, b'{"a": 1}\n').error.message
    assert "no sheet `FAQ`" in check(endpoint, good, lmray={"sheet": "FAQ"}).error.message
    assert "no rows" in check(endpoint, b"\n").error.message
    assert '"type": "supervised"' in check(endpoint, good, method={"type": "dpo"}).error.message
    assert "plain text" in str(check(endpoint, to_jsonl([{"text": f"some text {n}"} for n in range(9)])).warnings)


def test_graders_columns_are_checked_and_count_as_used(endpoint):
    rows = [{"question": f"what is {n}?", "answer": n} for n in range(8)]
    method = {"type": "reinforcement", "reinforcement": {"grader": GRADER, "hyperparameters": {"eval_samples": 1}}}
    options = {"method": method, "lmray": {"columns": {"prompt": "question"}}}
    validation = check(endpoint, to_jsonl(rows), **options)
    job = get_job(validation)
    assert (job.method.num_prompts, job.evaluate.max_examples, validation.report["rows_per_step"]) == (8, 1, 64)
    assert not any("unused" in warning for warning in validation.warnings)
    assert (job.train.learning_rate, job.train.early_stopping_patience, job.save_steps) == (1e-5, None, 50)
    del rows[3]["answer"]
    assert "train.jsonl:4: has no `item.answer`" in check(endpoint, to_jsonl(rows), **options).error.message


@pytest.mark.slow
def test_rows_may_embed_images_but_not_name_them(tmp_path):
    (secret := tmp_path / "secret.png").write_bytes(make_image_bytes(0))
    embedded = "data:image/png;base64," + base64.b64encode(secret.read_bytes()).decode()

    def in_turns(url) -> bytes:
        turns = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]
        return to_jsonl([{"messages": [*turns, {"role": "assistant", "content": f"a {n}"}]} for n in range(3)])

    def in_column(cell) -> bytes:
        return to_jsonl([{"prompt": f"what {n}", "completion": "a", "image": cell} for n in range(3)])

    model, named = tiny_family_folder(tmp_path / "model", "llava"), {"columns": {"image": "image"}}
    with serve_here(make_job(model, tmp_path), FakeQueue()) as endpoint:
        assert check(endpoint, in_turns(embedded)).report["data"]["images"]["distinct"] == 1
        assert check(endpoint, in_column(embedded), lmray=named).report["data"]["images"]["distinct"] == 1
        refused = [
            check(endpoint, in_turns(url)) for url in (str(secret), f"{secret}x", "http://example.invalid/a.png")
        ]
        refused.append(check(endpoint, in_column({"path": str(secret)}), lmray=named))
        ignored = check(endpoint, in_column(str(secret)))
    assert all("names an image by a path or URL" in one.error.message for one in refused)
    assert refused[0].error == refused[1].error, "nor does the message tell whether a file exists"
    assert "images" not in ignored.report["data"] and "unused: train.jsonl: column image" in ignored.warnings


def test_a_file_of_batch_requests_is_refused(endpoint):
    rows = [{"custom_id": f"r{n}", "method": "POST", "url": "/v1/x", "body": {"messages": []}} for n in range(12)]
    error = check(endpoint, to_jsonl(rows)).error
    assert error is not None and "train.jsonl:1: is from a batch job" in error.message


def test_an_uncertain_table_fails_with_columns_that_can_be_sent(endpoint):
    rows = [
        {"title": f"Box {n}", "body": f"It is {n} days late.", "team": "ab"[n % 2], "type": n % 3} for n in range(12)
    ]
    message = check(endpoint, to_jsonl(rows)).error.message
    options = json.loads(message.partition('`"lmray": ')[2].partition("`")[0])
    data = get_job(check(endpoint, to_jsonl(rows), lmray=options)).data
    assert data.train[0].mapping.prompt == ("title", "body") and data.eval.stratify


def test_suggested_columns_keep_the_system_message(endpoint):
    row = {"system_prompt": "Be brief.", "question": "Which box?", "context": "Box 1 is late."}
    rows = [row | {"answer": f"Box {n}.", "expected_answer": f"It is box {n}."} for n in range(4)]
    assert '"system": "system_prompt"' in check(endpoint, to_jsonl(rows)).error.message


def test_labels_are_scored_and_guessed_columns_are_named(endpoint):
    rows = "".join(f"Paket {n};{('spät', 'weg')[n % 2]}\n" for n in range(12))
    options = {"encoding": "cp1252", "header_row": 2}
    validation = check(endpoint, f"Kunde;Intern\nAnliegen;Grund\n{rows}".encode("cp1252"), "t.csv", lmray=options)
    assert [task.name for task in get_job(validation).evaluate.tasks] == ["loss", "accuracy", "macro_f1"]
    assert any("prompt `Anliegen`, completion `Grund`" in line for line in validation.lines)


def test_rated_answers_fail_with_columns_that_train_every_row(endpoint):
    rows = to_jsonl([row | {"rating": 1 + number % 5} for number, row in enumerate(chat_rows(20))])
    message = check(endpoint, rows).error.message
    assert message.startswith("train.jsonl") and "`rating` may rate" in message

    validation = check(endpoint, rows, lmray=json.loads(message.partition('`"lmray": ')[2].partition("`")[0]))
    assert validation.error is None and "every row is trained" in str(validation.warnings)


@pytest.mark.slow
def test_only_the_loss_is_evaluated_if_generating_does_not_fit(endpoint, monkeypatch):
    def refuse_generating(job, *args, **options):
        if any(task.needs == "answers" for task in job.evaluate.tasks):
            raise CapacityError("evaluate.tasks", "too large")
        return check_training(job, *args, **options)

    monkeypatch.setattr("lmray.teams.programs.draft.check_training", refuse_generating)
    validation = check(endpoint, to_jsonl(chat_rows(13)))
    assert [task.name for task in get_job(validation).evaluate.tasks] == ["loss"]
    assert any("only the validation loss" in warning for warning in validation.warnings)


def test_chosen_answers_of_pairs_are_trained_and_long_rows_are_named(endpoint):
    rows = [{"prompt": f"{n} " + "x" * 380, "chosen": "good", "rejected": "bad"} for n in range(16)]
    validation = check(endpoint, to_jsonl(rows))
    assert get_job(validation).data.train[0].mapping.use == "chosen"
    assert any("this endpoint serves 256" in warning for warning in validation.warnings)
    assert not any("`data." in line for line in (*validation.lines, *validation.warnings))


def test_no_row_that_fits_is_dropped_and_a_longer_one_fails_the_job(endpoint):
    rows = [{"prompt": f"{n}?", "completion": f"is {n}"} for n in range(120)]
    job = get_job(check(endpoint, to_jsonl([*rows, {"prompt": "長" * 200, "completion": "long"}])))
    assert job.data.max_length > 600

    error = check(endpoint, to_jsonl([*rows, {"prompt": "長" * 2000, "completion": "long"}])).error
    assert "train.jsonl:121" in error.message and "`data." not in error.message


def test_default_max_length_is_capped_at_the_models_context(tiny_model, tmp_path):
    job = make_job(tiny_model, tmp_path).changed({"engine.max_length": 2048})
    assert prepare_models(job, is_running=True)["tiny"].max_length == load_config(tiny_model).max_position_embeddings
