"""The split by content: a row keeps its side, and no validation row is trained on."""

import json
import random
import unicodedata

import pytest

from lmray.data.base import Example
from lmray.data.examples import read_examples
from lmray.data.spec import DataSource, DataSpec, EvalData
from lmray.data.splitting.fingerprints import find_seen, hash_turns
from lmray.errors import ConfigError


@pytest.fixture
def split(tmp_path):
    def read(rows, **settings):
        path = tmp_path / f"rows-{len(list(tmp_path.glob('rows-*')))}.jsonl"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        held_out = EvalData(**{"split": 0.2, "by_content": True} | settings)
        return read_examples(DataSpec(train=(DataSource(source=str(path)),), eval=held_out))

    return read


def make_chat(*texts, system=None, **columns):
    turns = [{"role": "system", "content": system}] if system else []
    turns += [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]
    return {"messages": turns, **columns}


def make_tickets(count, num_labels=3):
    return [make_chat(f"Café {number} is closed.", f"team-{number % num_labels}", n=number) for number in range(count)]


def list_cells(examples, column="n"):
    return {example.columns.get(column) for example in examples}


def test_fingerprint_never_changes():
    example = Example(tuple(make_chat("Hello!", "Hi", "My card", "billing")["messages"]), "a:1")
    assert hash_turns(example) == [5391667749475079699, 17543559517714965421]


def test_row_keeps_its_side_when_the_file_grows_is_sorted_or_is_relabeled(split):
    rows = make_tickets(1050, num_labels=20)
    before = list_cells(split(rows[:1000], split=0.1, stratify=True).eval)

    random.Random(0).shuffle(rows)
    for row in rows[:30]:
        row["messages"][1]["content"] = "team-0"
    after = list_cells(split(rows, split=0.1, stratify=True).eval)

    assert 70 <= len(before) <= 130
    assert len(before & after) >= 0.98 * len(before)
    assert len({number for number in after - before if number < 1000}) <= 1


@pytest.mark.parametrize(
    "respell",
    [
        str.upper,
        lambda text: text.rstrip(".") + " ！",
        lambda text: "  " + text.replace(" ", "\u00a0\n"),
        lambda text: unicodedata.normalize("NFD", text),
    ],
)
def test_twins_stay_together(split, respell):
    rows = make_tickets(60)
    twins = [make_chat(respell(row["messages"][0]["content"]), "other", n=row["n"]) for row in rows]
    dataset = split(rows + twins)
    assert len(dataset.eval) >= 12
    assert list_cells(dataset.eval).isdisjoint(list_cells(dataset.train))


@pytest.mark.parametrize("greeting", [(), ("Hi", "Hello"), ("Hi", "Hello", "I need help", "With what?")])
def test_turns_of_a_conversation_stay_together_and_a_greeting_joins_none(split, greeting):
    rows = []
    for number in range(60):
        texts = [*greeting, f"Case {number}", "Which card?", "The red one", "Blocked", "Thanks", "Bye"]
        for length in range(2, len(texts) + 1, 2):
            rows.append(make_chat(*texts[:length], n=number if length > len(greeting) else None))

    dataset = split(rows)

    assert 6 <= len(list_cells(dataset.eval)) <= 24
    assert list_cells(dataset.eval).isdisjoint(list_cells(dataset.train))
    assert dataset.findings["overlap"] == 0


def test_empty_ids_join_no_rows_and_twins_join_their_groups(split):
    rows = [make_chat(f"Question {number}", "a", n=number, doc=number // 3) for number in range(90)]
    rows += [make_chat(f"question {number}", "a", n=number, doc=100 + number) for number in range(0, 90, 3)]
    rows += [make_chat(f"QUESTION {number}", "a", n=number) for number in range(1, 90, 3)]
    rows += [make_chat(f"Other {number}", "a", n=number, doc=(None, "", " ")[number % 3]) for number in range(200, 400)]

    for seed in range(3):
        dataset = split(rows, by="doc", seed=seed)
        assert list_cells(dataset.eval).isdisjoint(list_cells(dataset.train))
        assert list_cells(dataset.eval, "doc") & list_cells(dataset.train, "doc") <= {None, "", " "}
        assert 20 <= sum(number >= 200 for number in list_cells(dataset.eval)) <= 60


def test_input_that_many_groups_share_joins_none(split):
    rows = [make_chat(text, "a", user=user) for user in range(50) for text in ("Reset it", f"Order {user}")]
    dataset = split(rows, by="user")
    assert 10 <= len(dataset.eval) <= 40
    assert list_cells(dataset.eval, "user").isdisjoint(list_cells(dataset.train, "user"))
    assert dataset.findings["overlap"] == len(dataset.eval) / 2


def test_group_id_survives_a_table_that_writes_it_as_a_float(split):
    sides = []
    for spell in (int, float, str, lambda number: f"{number}.0"):
        rows = [make_chat(f"Question {number}", "a", n=number, doc=spell(number // 2)) for number in range(60)]
        sides.append(list_cells(split(rows, by="doc").eval))
    assert all(side == sides[0] for side in sides)


def test_misspelled_group_column_is_refused(split):
    with pytest.raises(ConfigError, match=r"(?s)`m`.*messages, n"):
        split(make_tickets(10), by="m")


def test_rare_labels_reach_both_sides(split):
    rows = [*make_tickets(60, num_labels=30), make_chat("Only one", "single")]
    dataset = split(rows, stratify=True)
    labels = {f"team-{number}" for number in range(30)}
    assert {example.completion for example in dataset.eval} == labels
    assert {example.completion for example in dataset.train} == labels | {"single"}


@pytest.mark.parametrize("count", [2, 3, 10])
def test_few_rows_fill_both_sides(split, count):
    for seed in range(4):
        for fraction in (0.05, 0.95):
            dataset = split(make_tickets(count), split=fraction, seed=seed)
            assert 0 < len(dataset.eval) < count


def test_copies_of_one_row_are_split_and_counted_as_seen(split):
    dataset = split(make_tickets(1) * 10)
    assert 0 < len(dataset.eval) == dataset.findings["overlap"] < 10


def test_one_frequent_input_does_not_fill_the_validation_set(split):
    rows = make_tickets(50) + [make_chat("Unsubscribe", "team-0")] * 100
    assert all(len(split(rows, seed=seed).eval) <= 50 for seed in range(12))


def test_edited_system_message_changes_no_side(split):
    old, new = (
        split([make_chat(f"Ticket {number}", "a", system=system, n=number) for number in range(50)])
        for system in ("Route it.", "Name the team.")
    )
    assert list_cells(old.eval) == list_cells(new.eval)
    assert find_seen(new.train, old.fingerprints).all()


@pytest.mark.parametrize("varies", ["system", "answer"])
def test_rows_with_one_question_are_told_apart(split, varies):
    rows = [
        make_chat("Summarize", "ok", system=f"Document {n}") if varies == "system" else make_chat("A poem", f"Poem {n}")
        for n in range(50)
    ]
    dataset = split(rows)
    assert 5 <= len(dataset.eval) <= 20
    assert not find_seen(dataset.eval, dataset.fingerprints).any()
    assert find_seen(dataset.train, dataset.fingerprints).all()


def test_documents_in_system_messages_keep_their_side_as_one_question_grows_common(split):
    own = [make_chat(f"Question {n}", "ok", system=f"Document {n}", n=n) for n in range(100)]
    common = [make_chat("Summarize", "ok", system=f"Document {n}", n=n) for n in range(100, 250)]
    before = list_cells(split(own + common[:50]).eval)
    assert before == {number for number in list_cells(split(own + common).eval) if number < 150}
    assert min(before) < 100 <= max(before)


def test_split_by_position_counts_twins_and_earlier_turns(split):
    rows = [make_chat(f"Case {number}", "a") for number in range(20)]
    rows += [make_chat(f"case {number}.", "a", "And then?", "b") for number in range(20)]
    dataset = split(rows, by_content=False, split=0.5)

    trained = {example.messages[0]["content"] for example in dataset.train}
    short = [example.messages[0]["content"] for example in dataset.eval if len(example.messages) == 2]
    assert dataset.findings["overlap"] == sum(f"{text.lower()}." in trained for text in short) > 0
