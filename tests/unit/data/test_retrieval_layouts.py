"""Retrieval data is read as its authors meant, or refused with a mapping."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

from lmray.config import Document, decode
from lmray.config.reader import parse_value
from lmray.data.base import DataRow
from lmray.data.cells.retrieval_cells import parse_labels, read_texts
from lmray.data.guessing.retrieval import guess_retrieval_mapping
from lmray.data.mappings.retrieval import Retrieval
from lmray.data.readers.sources import open_source
from lmray.data.retrieval import get_query, list_documents, list_searched_texts, read_corpus, read_retrieval_examples
from lmray.data.spec import DataSource, DataSpec
from lmray.errors import DataError
from lmray.testing.jobs import write_jsonl

ASK = "ask @"
GOOD = "good @"
FINE = "fine @"
BAD = "bad @"
PAIR = [("good 0", 1)]
TRIPLET = [("good 0", 1), ("bad 0", 0)]
LISTS = [("good 0", 1), ("fine 0", 1), ("bad 0", 0)]


def make_rows(template: dict, **cycles: list) -> list[DataRow]:
    """Twelve rows with their number for `@`. The columns of `cycles` take their values in turn."""
    rows = []
    for number in range(12):
        value = json.loads(json.dumps(template).replace("@", str(number)))
        value |= {name: values[number % len(values)] for name, values in cycles.items()}
        rows.append(DataRow(f"rows:{number + 1}", value))
    return rows


def say(text: str, role: str = "user") -> list[dict]:
    return [{"role": role, "content": text}]


def passages(*texts: str) -> list[dict]:
    return [{"docid": "7", "title": text.split()[0], "text": text.split()[1]} for text in texts]


def read(source: Path, **fields):
    return read_retrieval_examples(DataSpec(train=[{"source": str(source)}], **fields))


@pytest.mark.parametrize(
    ("template", "documents"),
    [
        ({"anchor": ASK, "positive": GOOD}, PAIR),
        ({"answer": GOOD, "question": ASK, "id": "row@"}, PAIR),
        ({"Antwort": GOOD, "Frage": ASK}, PAIR),
        ({"text_a": ASK, "text_b": GOOD}, PAIR),
        ({"source": ASK, "target": GOOD}, PAIR),
        ({"sent0": ASK, "sent1": GOOD, "hard_neg": BAD}, TRIPLET),
        ({"query": ASK, "negative_passage": BAD, "positive_passage": GOOD}, TRIPLET),
        ({"prompt": ASK, "chosen": GOOD, "rejected": BAD}, TRIPLET),
        ({"query": ASK, "answer": GOOD, "negative_1": BAD, "negative_2": "", "scores": [0.8, 0.3]}, TRIPLET),
        ({"query": ASK, "positive_1": GOOD, "positive_2": FINE, "negative": BAD}, LISTS),
        ({"query": ASK, "docs": [BAD, GOOD, FINE], "labels": [0, 1, 1]}, LISTS),
        ({"query": ASK, "pos": [GOOD, FINE], "neg": [BAD], "pos_scores": [1, 1], "type": "normal"}, LISTS),
        (
            {"query_id": "q@", "query": ASK, "positive_passages": passages(GOOD, FINE)}
            | {"negative_passages": passages(BAD), "answers": ["Paris"]},
            LISTS,
        ),
        (
            {"messages": say(ASK), "positive_messages": [say(GOOD), say(FINE, "assistant")]}
            | {"negative_messages": [say(BAD)]},
            LISTS,
        ),
        ({"query": ASK, "response": GOOD, "rejected_response": [BAD]}, TRIPLET),
        ({"messages": say(ASK) + say(GOOD, "assistant"), "rejected_response": BAD}, TRIPLET),
    ],
)
@pytest.mark.parametrize("write", [lambda cell: cell, json.dumps, repr], ids=["lists", "json", "pandas"])
def test_layouts_of_other_trainers(template, documents, write):
    rows = [
        DataRow(row.where, {name: write(cell) if isinstance(cell, list) else cell for name, cell in row.value.items()})
        for row in make_rows(template)
    ]
    example = guess_retrieval_mapping(rows).to_example(rows[0])
    assert (get_query(example), list_documents(example)) == ("ask 0", documents)


@pytest.mark.parametrize(
    ("names", "labels", "relevances"),
    [
        ("query text label", [1, 0], [1, 0]),
        ("question1 question2 is_duplicate", ["0", "1"], [0, 1]),
        ("Query Document Relevant", ["No", "YES"], [0, 1]),
        ("query passage isMatch", [False, True], [0, 1]),
        ("query doc judgment", ["not relevant", "relevant"], [0, 1]),
        ("sentence1 sentence2 label", [-1, 1], [0, 1]),
        ("sentence1 sentence2 score", ["0,5", "4,5"], [0.1, 0.9]),
        ("query document label", [0, 3, 2], [0, 1, 2 / 3]),
        ("query document rating", [1, 5, 3], [0, 1, 0.5]),
    ],
)
def test_labels_under_usual_names(names, labels, relevances):
    query, document, label = names.split()
    rows = make_rows({query: ASK, document: GOOD}, **{label: labels})
    mapping = guess_retrieval_mapping(rows)
    assert (mapping.query, mapping.document) == (query, document)
    assert [mapping.to_example(row).relevance for row in rows[: len(labels)]] == pytest.approx(relevances)


def test_a_stray_label_is_a_bad_row_and_stretches_no_scale():
    rows = make_rows({"query": ASK, "document": GOOD}, label=[1, 0] * 5 + [1, 4])
    mapping = guess_retrieval_mapping(rows)
    assert mapping.to_example(rows[0]).relevance == 1
    with pytest.raises(DataError, match="rows:12"):
        mapping.to_example(rows[-1])


@pytest.mark.parametrize("cycles", [{"intent": ["a", "b"]}, {"label": [0, 1], "label_text": ["ham", "spam"]}])
def test_texts_with_classes(cycles):
    mapping = guess_retrieval_mapping(make_rows({"text": ASK}, **cycles))
    assert mapping == Retrieval(query="text", document=None, label=next(iter(cycles)))


@pytest.mark.parametrize(
    ("template", "cycles", "named"),
    [
        ({"query": ASK, "positive": GOOD, "comment": FINE}, {}, "`comment` holds text"),
        ({"query": ASK, "positive": GOOD, "negative_reason": BAD}, {}, "`negative_reason` holds text"),
        ({"query": ASK, "document": GOOD}, {"verified": [0, 1]}, "`verified` may be a label"),
        ({"query": ASK, "document": GOOD}, {"unnamed C": ["0", "1"]}, "`unnamed C` may be a label"),
        ({"query": ASK, "document": GOOD}, {"stars": [2, 4]}, "`stars` may be a label"),
        ({"query": ASK, "document": GOOD}, {"ok": ["✓", "✗"]}, "`ok` may be a label"),
        ({"query": ASK, "document": GOOD}, {"label": ["1", "0", "?"]}, "`label` may be a label"),
        ({"query": ASK, "document": GOOD}, {"label": [None]}, "`label` may be a label"),
        ({"query": ASK, "document": GOOD}, {"match_percent": [95, 12]}, "`match_percent` may be a label"),
        ({"query": ASK, "document": GOOD}, {"score": [0.7, 0.8], "grade": [0, 3]}, "`grade` may be the label"),
        ({"query": ASK, "positive": GOOD}, {"verified": [1, -1]}, "`verified` may be a label"),
        ({"query": ASK, "positive": GOOD, "negative": BAD}, {"label": [1, 0]}, "`label` may be a label"),
        ({"instruction": ASK, "output": GOOD}, {"ok": ["yes", "no"]}, "`ok` may be a label"),
        ({"sentence1": ASK, "sentence2": GOOD}, {"label": [0, 1, 2]}, "`label` holds 0 to 2"),
        ({"premise": ASK, "hypothesis": GOOD}, {"label": [0, 1]}, "0 for entailment"),
        ({"query": ASK, "document": GOOD}, {"score": [-7.5, 11.2]}, "`score` holds -7.5 to 11.2"),
        ({"query": ASK, "doc_id": "d@"}, {"label": [0, 1]}, "`doc_id` is only the id"),
        ({"query": ASK, "document": "d@"}, {"label": [0, 1]}, "`document` seems to hold ids"),
        ({"query": ASK, "positive_document_ids": ["d@"]}, {}, "text of the document"),
        ({}, {"query": ["ask a", "ask b", "ask c"], "label": [0, 1]}, "missing documents"),
        ({"query": ASK, "negative": BAD}, {}, "text of the document"),
        ({"review": ASK}, {"mood": ["sad", "glad"]}, "text of the query"),
        ({"query": ASK, "candidates": [GOOD, BAD]}, {}, "which of them are positives"),
        ({"query": ASK, "positive": GOOD, "negatives": "bad @|worse @"}, {}, "several texts in a cell"),
        ({"_id": "d@", "title": ASK, "text": GOOD}, {}, "BEIR"),
    ],
)
def test_a_doubt_is_refused_with_a_valid_mapping(template, cycles, named):
    with pytest.raises(DataError, match=named) as caught:
        guess_retrieval_mapping(make_rows(template, **cycles))
    fields = parse_value(re.search(r"`mapping: (.*?)`", caught.value.hint)[1], "hint")
    mapping = decode(DataSource, Document("hint", {"source": "rows", "mapping": fields})).mapping
    if "document" in template and cycles:  # pasted as it is, it makes no mismatch a positive
        assert mapping.label == next(iter(cycles))


def test_the_hint_reverses_the_scale_of_a_label_that_negates():
    with pytest.raises(DataError) as caught:
        guess_retrieval_mapping(make_rows({"query": ASK, "document": GOOD}, is_irrelevant=[0, 1]))
    assert "label: is_irrelevant, label_range: [1.0, 0.0]" in caught.value.hint


@pytest.mark.parametrize(
    ("template", "searched"),
    [
        ({"query": ASK, "positive": GOOD, "topic": "cars"}, "good 0"),
        ({"text": GOOD, "title": "On @", "category": "cars"}, "On 0 good 0"),
        ({"id": "d@", "contents": GOOD}, "good 0"),
    ],
)
def test_a_corpus_may_have_unread_columns(tmp_path, template, searched):
    path = write_jsonl(tmp_path / "corpus.jsonl", [row.value for row in make_rows(template)])
    assert list_searched_texts(read_corpus(str(path))[0]) == [searched]


TEXTS = ["it's, here", 'say "hi" [1]\nthere ' * 9, "大阪"]


@pytest.mark.parametrize(
    "cell",
    [
        json.dumps(TEXTS),
        json.dumps(TEXTS, indent=2).replace("\n", "\r\n"),
        repr(TEXTS),
        repr(tuple(TEXTS)),
        "{" + repr(TEXTS)[1:-1] + "}",
        str(np.array(TEXTS, dtype=object)),
        repr(np.array(TEXTS, dtype=object)),
        repr(list(np.array(TEXTS))),
        str(np.array([{"text": text} for text in TEXTS])),
    ],
)
def test_a_list_in_a_cell_is_a_list(cell):
    assert read_texts(cell, "cell") == TEXTS


def test_brackets_in_a_text_make_no_list_and_a_broken_list_is_refused():
    assert read_texts("[“a”, “b”]", "cell") == ["a", "b"]
    for text in ("[removed]", "[1] Smith, J. [2]", '["Heroes"] is a song', '{"key": 1}', "('Tis so) he said", "[1, 2]"):
        assert read_texts(text, "cell") == [text]
    for cell in ('["one", "tw', "[one text, another]", str(np.array(["a"] * 2000))):
        with pytest.raises(DataError, match="JSON list"):
            read_texts(cell, "cell")
    assert [parse_labels(cell) for cell in ("[1 0]", "[1., 0.]", "[np.int64(1), False]")] == [[1, 0]] * 3


@pytest.mark.parametrize(
    ("cells", "message"),
    [
        ({"positive": ["a", "b"], "label": 1}, "1 label.s. for 2 document"),
        ({"positive": "a", "label": ""}, "yes or no"),
        ({"positive": "a", "label": 4}, r"label_range: \[0.0, 4.0\]"),
        ({"query": "query", "positive": "positive", "label": 1}, "repeats the header"),
    ],
)
def test_bad_rows_are_named(cells, message):
    with pytest.raises(DataError, match=message):
        Retrieval(label="label").to_example(DataRow("row", {"query": "q"} | cells))


def test_min_relevance_makes_positives_and_negatives_of_nested_grades():
    mapping = Retrieval(document="hits.text", label="hits.grade", label_range=(0, 3), min_relevance=0.5)
    hits = [{"text": text, "grade": grade} for text, grade in (("a", 1), ("b", 2), ("c", 3))]
    assert list_documents(mapping.to_example(DataRow("row", {"query": "q", "hits": hits}))) == [
        ("b", 1),
        ("c", 1),
        ("a", 0),
    ]
    assert not mapping.accepts(DataRow("row", {"query": "q", "hits": hits[:1]}))


@pytest.mark.parametrize("above", ["Search,,Judgment", "Input,,Output", "Asked,Found,Judged"])
def test_group_names_above_the_header(tmp_path, above):
    (tmp_path / "rows.csv").write_text(f"{above}\nquery,document,score\nask me,good one,1\nask me,bad one,0\n")
    assert [list_documents(row) for row in read(tmp_path / "rows.csv").train] == [[("good one", 1)], [("bad one", 0)]]


def test_a_class_that_is_a_known_name_makes_no_header(tmp_path):
    (tmp_path / "rows.csv").write_text(",utterance,intent\n0,where is it,query\n1,thanks,other\n")
    assert [row.value["intent"] for row in open_source(str(tmp_path / "rows.csv"), None).rows] == ["query", "other"]


def test_beir_is_joined_by_its_ids(tmp_path):
    corpus = [{"_id": f"d{n}", "title": "On", "text": f"topic {n}", "metadata": {}} for n in range(5)]
    write_jsonl(tmp_path / "corpus.jsonl", corpus)
    write_jsonl(tmp_path / "queries.jsonl", [{"_id": str(n), "text": f"ask {n}"} for n in range(4)])
    (tmp_path / "qrels").mkdir()
    header = "query-id\tcorpus-id\tscore\n"
    (tmp_path / "qrels/train.tsv").write_text(header + "0\td0\t2\n1\td3\t0\n0\td1\t0\n0\td2\t1\n")
    (tmp_path / "qrels/test.tsv").write_text(header + "2\td4\t1\n")

    splits = read(tmp_path, eval={"sources": [{"source": str(tmp_path)}]})
    assert [list_documents(row) for row in splits.train] == [[("On topic 0", 1), ("On topic 2", 1), ("On topic 1", 0)]]
    assert [get_query(row) for row in (*splits.train, *splits.eval)] == ["ask 0", "ask 2"]
    assert splits.dropped["not taken by the mapping"] == 1 and not splits.findings["unused_columns"]
    assert list_searched_texts(read_corpus(str(tmp_path / "corpus.jsonl"))[0]) == ["On topic 0"]

    write_jsonl(tmp_path / "corpus.jsonl", corpus[:4])
    with pytest.raises(DataError, match=r"test.tsv:2.*d4"):
        read(tmp_path / "qrels/test.tsv")


def test_a_chat_is_a_pair_and_the_column_of_a_split_is_read(tmp_path):
    rows = make_rows({"messages": say(ASK) + say(GOOD, "assistant")}, topic=["a", "b", "c"])
    path = write_jsonl(tmp_path / "rows.jsonl", [row.value for row in rows])
    with pytest.raises(DataError, match="`topic` holds text"):
        read(path)
    splits = read(path, eval={"split": 0.3, "by": "topic"})
    assert all(list_documents(row) == [(get_query(row).replace("ask", "good"), 1)] for row in splits.train)
