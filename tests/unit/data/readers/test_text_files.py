"""The shape of its lines decides how a `.txt` file is read, and a mapping to paste reads all of a file's rows."""

import json
import re

import pytest

from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.data.guessing.guess import UnsureGuessError, inspect_source
from lmray.data.mappings.text import Text
from lmray.data.readers.files import read_rows
from lmray.data.readers.sources import open_source
from lmray.data.spec import DataSource
from lmray.errors import DataError

THINGS = {"billing": "invoice", "hardware": "monitor", "network": "wifi"}
PAIRS = [(f"The {thing} of room {room} is wrong.", team) for room in range(10) for team, thing in THINGS.items()]


def write(path, form, header=""):
    path.write_text(header + "".join(form.format(text=text, label=label) + "\n" for text, label in PAIRS))
    return str(path)


def read_by_hint(source):
    """The prompts and completions that the first mapping in the guess's error gives."""
    with pytest.raises(UnsureGuessError, match="no header") as caught:
        inspect_source(source)
    pasted = re.findall(r"--mapping '(.+?)'", str(caught.value.hint))[0]
    mapping = decode(DataSource, Document("test", {"source": source, "mapping": parse_value(pasted, "test")})).mapping
    examples = map(mapping.to_example, open_source(source, mapping).rows)
    return [(example.messages[0]["content"], example.completion) for example in examples]


@pytest.mark.parametrize(
    "form",
    [
        *("{text}\t{label}", "{label}\t{text}", "{text}\t{label}\t{label}", "{text};{label}", "{text},{label}"),
        *("{text}|{label}", "{text} ||| {label}", "{text} => {label}", "{text}@{label}", "{text}, {label}"),
        *("__label__{label} {text}", "{text} __label__{label}", "{label}: {text}", "[{label}] {text}"),
        *("{label} {text}", "{label} - {text}", "{label}, {text}", "{text} ({label})", "{text} {label}"),
        *("{text} [SEP] {label}", "{label}_!_{text}", "{text}\x01{label}", "{text}~{label}", "{label}::{text}"),
    ],
)
def test_labeled_lines_stop_with_a_mapping_that_reads_every_line(tmp_path, form):
    source = write(tmp_path / "train.txt", form)
    assert read_by_hint(source) == PAIRS
    assert [row.value for row in open_source(source, Text()).rows] == [{"text": (tmp_path / "train.txt").read_text()}]


@pytest.mark.parametrize("name", ["faq.csv", "faq.tsv", "faq.txt"])
def test_a_table_of_two_texts_without_a_header_keeps_its_first_row(tmp_path, name):
    pairs = [(f"Where is parcel number {n} now?", f"Parcel {n} is on its way to you.") for n in range(30)]
    (tmp_path / name).write_text("".join(f"{question}\t{answer}\n" for question, answer in pairs))
    assert read_by_hint(str(tmp_path / name)) == pairs


@pytest.mark.parametrize(
    ("form", "header"),
    [
        ("{text}\t{label}", "Frage\tKategorie\n"),
        ("{text},{label}", "Frage,Kategorie\n"),
        ("{text};{label}", "Frage;Kategorie\n"),
        ('{{"Frage": "{text}", "Kategorie": "{label}"}}', ""),
        ('{{"Frage": "{text}", "Kategorie": "{label}"}}', "```jsonl\n"),
    ],
)
def test_columns_may_have_any_names(tmp_path, form, header):
    guessed = inspect_source(write(tmp_path / "train.txt", form, header))
    assert (guessed.mapping.prompt, guessed.mapping.completion) == ("Frage", "Kategorie")
    assert [tuple(row.value.values()) for row in guessed.rows] == PAIRS


@pytest.mark.parametrize("form", ['["{text}", "{label}"]', "{{'sentence': '{text}', 'intent': '{label}'}}"])
def test_lines_that_only_look_like_json_rows_are_refused(tmp_path, form):
    with pytest.raises(DataError, match="JSON"):
        inspect_source(write(tmp_path / "train.txt", form))


@pytest.mark.parametrize("form", ["{text}", "\t{text}", "- {text}", "{text} Please, look at it.", "{text} And so on,"])
def test_running_text_stays_text(tmp_path, form):
    assert inspect_source(write(tmp_path / "book.txt", form)).mapping == Text()


@pytest.mark.parametrize(
    "form",
    [
        "2026-01-01 12:00:{n:02} INFO worker {n} started",
        "2026-01-01 12:00:{n:02},123 - app - worker {n} started",
        "Jan 10 02:00:{n:02} host sshd[{n}]: session opened for user u{n}",
        '10.0.0.1 - - [10/Jan/2026:12:00:{n:02} +0000] "GET /{n} HTTP/1.1" 200 {n}',
        "1:{n} And there was light.",
        "x = f({n});",
    ],
)
def test_logs_verses_and_code_stay_text(tmp_path, form):
    (tmp_path / "a.txt").write_text("".join(form.format(n=n) + "\n" for n in range(30)))
    assert inspect_source(str(tmp_path / "a.txt")).mapping == Text()


@pytest.mark.parametrize("form", ["{label} {text}", "{text} team_{label}", "{label}.5 {text}", "#t{label} {text}"])
def test_a_file_may_be_sorted_by_its_labels(tmp_path, form):
    lines = [form.format(label=n // 100, text=f"ticket {n} " + "is wrong " * 100 + "again") for n in range(200)]
    (tmp_path / "train.txt").write_text("\n".join(lines))
    assert [list(row.value) for row in read_rows(tmp_path / "train.txt")] == [["column 1", "column 2"]] * 200


@pytest.mark.parametrize("form", ["{label} {text}", "{label}, {text}", "{text} team_{label}"])
def test_a_few_texts_may_lack_their_capital_and_full_stop(tmp_path, form):
    texts = ["it is wrong", *(text for text, _ in PAIRS[1:])]
    lines = [form.format(label=label, text=text) for text, (_, label) in zip(texts, PAIRS, strict=True)]
    (tmp_path / "train.txt").write_text("\n".join(lines))
    assert [prompt for prompt, _ in read_by_hint(str(tmp_path / "train.txt"))] == texts


def test_the_rule_of_a_markdown_table_is_no_row(tmp_path):
    write(tmp_path / "train.txt", "| {text} | {label} |", "| Frage | Kategorie |\n|---|:---:|\n")
    assert [row.value["Frage"].strip() for row in read_rows(tmp_path / "train.txt")] == [text for text, _ in PAIRS]


def test_a_lone_carriage_return_ends_a_line_only_in_a_file_that_begins_so(tmp_path):
    for written, read in [("One\r\n10 %\r20 %\n", "One\n10 %\r20 %\n"), ("One\rTwo\r", "One\nTwo\n")]:
        (tmp_path / "a.txt").write_bytes(written.encode())
        assert [row.value for row in read_rows(tmp_path / "a.txt")] == [{"text": read}]


def test_long_lines_may_have_many_labels(tmp_path):
    (tmp_path / "train.txt").write_text("".join(f"team{n % 20}: {'It is wrong. ' * 300}\n" for n in range(60)))
    assert len(list(read_rows(tmp_path / "train.txt"))) == 60


@pytest.mark.parametrize("delimiter", "\t,;")
def test_a_table_may_have_empty_cells(tmp_path, delimiter):
    rows = [("Frage", "Kategorie"), *((text, label if n % 4 else "") for n, (text, label) in enumerate(PAIRS))]
    (tmp_path / "train.txt").write_text("".join(delimiter.join(row) + "\n" for row in rows))
    assert [tuple(row.value.values()) for row in read_rows(tmp_path / "train.txt")] == rows[1:]


def test_a_known_header_of_labeled_lines_is_no_row(tmp_path):
    write(tmp_path / "train.txt", "Hello, {text},{label}", "text,label\n")
    expected = [{"text": f"Hello, {text}", "label": label} for text, label in PAIRS]
    assert [row.value for row in read_rows(tmp_path / "train.txt")] == expected


def test_labeled_lines_among_running_texts_are_named_with_the_setting_that_reads_all(tmp_path):
    write(tmp_path / "book.txt", "{text}")
    write(tmp_path / "play.txt", "{label}: {text}")
    with pytest.raises(DataError, match=r"(?s)play\.txt.*book\.txt.*`mapping: \{name: text\}`"):
        list(open_source(str(tmp_path), None).rows)
    filtered = open_source(str(tmp_path), Text(), columns=("language",))
    assert [list(row.value) for row in filtered.rows] == [["text"], ["text"]]


def test_a_column_may_hold_its_own_name(tmp_path):
    (tmp_path / "t.csv").write_text("mail,spam\nBuy it all now,spam\nSee you at noon,ham\n")
    assert [row.value["spam"] for row in read_rows(tmp_path / "t.csv")] == ["spam", "ham"]


@pytest.mark.parametrize("name", ["x.jsonl", "x.json", "x.txt"])
@pytest.mark.parametrize("as_array", [False, True])
def test_json_may_have_its_code_fence(tmp_path, name, as_array):
    rows = [{"Frage": "Write it", "Antwort": "```\nx\n```"}, {"Frage": "a", "Antwort": "b"}]
    text = json.dumps(rows, indent=1) if as_array else "\n".join(map(json.dumps, rows))
    (tmp_path / name).write_text(f"```json\n{text}\n```\n")
    assert [row.value for row in read_rows(tmp_path / name)] == rows


def test_a_note_is_written_from_its_dialogue(tmp_path):
    rows = [
        {
            "ID": n,
            "section_header": ("GENHX", "ALLERGY")[n % 2],
            "section_text": f"The patient has had a cough for {n} days.",
            "dialogue": f"Doctor: How long have you had that cough? Patient: It began about {n} days ago.",
        }
        for n in range(30)
    ]
    (tmp_path / "mts.json").write_text(json.dumps(rows))
    with pytest.raises(UnsureGuessError) as caught:
        inspect_source(str(tmp_path / "mts.json"))
    assert "{prompt: dialogue, completion: section_text}" in re.findall(r"--mapping '(.+?)'", str(caught.value.hint))[0]


@pytest.mark.parametrize(("encoding", "line_break"), [("utf-8", "\r\n"), ("utf-16", "\n"), ("cp1252", "\n")])
def test_a_line_break_in_a_cell_is_that_of_stored_runs(tmp_path, encoding, line_break):
    (tmp_path / "a.csv").write_bytes('text,label\r\n"Grüße\r\nAna",other\r\n'.encode(encoding))
    (row,) = open_source(str(tmp_path / "a.csv"), None, encoding=encoding).rows
    assert row.value["text"] == f"Grüße{line_break}Ana"


@pytest.mark.parametrize("form", ["{label} {text}", "label={label} text={text}"])
def test_a_label_may_look_like_a_word_of_its_text(tmp_path, form):
    pairs = [(("spam", "ham")[n % 2], f"call me at {n} today") for n in range(40)]
    (tmp_path / "a.txt").write_text("".join(form.format(label=label, text=text) + "\n" for label, text in pairs))
    assert [tuple(row.value.values()) for row in read_rows(tmp_path / "a.txt")] == pairs


def test_sentences_in_lower_case_stay_text(tmp_path):
    (tmp_path / "a.txt").write_text("".join(f"{('the', 'a')[n % 2]} cat saw the dog {n} times\n" for n in range(40)))
    assert inspect_source(str(tmp_path / "a.txt")).mapping == Text()
