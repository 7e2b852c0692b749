"""Documents as passages: every format, damaged files, scans."""

from __future__ import annotations

import base64
import random
import sys

import docx
import pypdf
import pytest
from docx.oxml import parse_xml
from docx.oxml.ns import nsdecls
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image
from pypdf.generic import DecodedStreamObject, DictionaryObject, NameObject

from lmray.data.readers.documents import find_documents, read_passages, split_text
from lmray.errors import ConfigError, DataError


def read(path, **options) -> list[str]:
    return [passage.text for passage in read_passages(path, max_chars=500, **options)[0]]


def write_pdf(path, *pages: str, password: str | None = None):
    writer = pypdf.PdfWriter()
    font = {"/Type": "/Font", "/Subtype": "/Type1", "/BaseFont": "/Helvetica"}
    font = DictionaryObject({NameObject(key): NameObject(value) for key, value in font.items()})
    for text in pages:
        page, content = writer.add_blank_page(200, 200), DecodedStreamObject()
        page["/Resources"][NameObject("/Font")] = DictionaryObject({NameObject("/F"): font})
        content.set_data(f"BT /F 12 Tf 10 100 Td ({text}) Tj ET".encode())
        page.replace_contents(content)
    if password:
        writer.encrypt(password, algorithm="RC4-128")
    writer.write(path)
    return path


def test_pdf_passages_and_pages_without_text_have_their_page_number(tmp_path):
    path = write_pdf(tmp_path / "a.PDF", "First page.", "", "Third page.")
    passages, blank = read_passages(path, max_chars=500)
    assert [passage.text for passage in passages] == ["First page.", "Third page."]
    assert passages[1].where == f"{path}, page 3, passage 1" and blank == [f"{path}, page 2"]


def test_a_scanned_pdf_is_an_error(tmp_path):
    Image.new("RGB", (20, 20)).save(tmp_path / "scan.pdf")
    with pytest.raises(DataError, match=r"(?s)scan\.pdf: has no text.*OCR"):
        read(tmp_path / "scan.pdf")


def test_html_is_its_visible_text(tmp_path):
    head = '<head><meta charset="cp1252"><title>T</title><style>p {}</style></head>'
    body = "<h1>Café</h1><p>Op<b>en</b>\n  daily.<!-- no --></p><script>x()</script><ul><li>a<li>b</ul>"
    body += "<table><tr><td>1<td>2<tr><td>3<td>4</table><pre>if x:\n  y</pre>"
    (tmp_path / "a.html").write_text(head + body, encoding="cp1252")
    assert read(tmp_path / "a.html") == [
        "# Café\n\nOpen daily.\n\n- a\n- b\n\n| 1 | 2 |\n| --- | --- |\n| 3 | 4 |\n\n```\nif x:\n  y\n```"
    ]


def test_docx_has_paragraphs_and_tables_in_order(tmp_path):
    document = docx.Document()
    document.add_heading("休暇")
    left, right = document.add_table(1, 2).rows[0].cells
    left.text, right.text = "days", "30"
    document.add_paragraph("Ask first.")
    document.save(tmp_path / "a.docx")
    assert read(tmp_path / "a.docx") == ["# 休暇\n\n| days | 30 |\n| --- | --- |\n\nAsk first."]


@pytest.mark.parametrize(
    ("html", "expected"),
    [
        (
            "10<sup>5</sup> H<sub>2</sub>O <s>40</s> 2<span style='vertical-align: super'>3</span>",
            "10^(5) H_(2)O ~~40~~ 2^(3)",
        ),
        ("<p hidden>a</p><p style='display: none'>b</p><a href=x>a_b*c</a><img alt=d src=e>", "a_b*c"),
        ("<header>a</header><nav>b</nav><input type=checkbox checked>c", "a\n\nb\n\n[x] c"),
        ("<table><tr><td><h1>a</h1><td><p>b</table>", "# a\n\nb"),
        (
            "<table><caption>T</caption><tr><th rowspan=2>A<th colspan=2>B<tr><th>x<th>y"
            "<tr><td rowspan=2>1<td><p>2</p><p>a|b</p><td>3<tr><td><table><tr><td>4<td>5</table></table>",
            "T\n\n| A | B x | B y |\n| --- | --- | --- |\n| 1 | 2 a\\|b | 3 |\n| 1 | (4, 5) |  |",
        ),
    ],
)
def test_html_keeps_what_its_format_means(tmp_path, html, expected):
    (tmp_path / "a.html").write_text(html)
    assert read(tmp_path / "a.html") == [expected]


def run(text, properties=""):
    return f'<w:r><w:rPr>{properties}</w:rPr><w:t xml:space="preserve">{text}</w:t></w:r>'


def cell(text, properties=""):
    return f"<w:tc><w:tcPr>{properties}</w:tcPr><w:p>{run(text)}</w:p></w:tc>"


def control(xml):
    return f"<w:sdt><w:sdtPr/><w:sdtContent>{xml}</w:sdtContent></w:sdt>"


SUPERSCRIPT = '<w:vertAlign w:val="superscript"/>'
FRACTION = "<m:f><m:num><m:r><m:t>1</m:t></m:r></m:num><m:den><m:r><m:t>2</m:t></m:r></m:den></m:f>"


@pytest.mark.parametrize(
    ("tag", "content", "expected"),
    [
        (
            "p",
            f"{run('in ')}{control(run('three'))}<w:fldSimple w:instr='x'>{run(' days')}</w:fldSimple>",
            "in three days",
        ),
        ("p", run("10") + run("5", SUPERSCRIPT) + run("0", "<w:vanish/>") + run("7", "<w:dstrike/>"), "10^(5)~~7~~"),
        ("p", f"<w:ins>{run('new')}</w:ins><w:del>{run('old')}</w:del>", "new"),
        ("p", f"{run('x =')}<m:oMath>{FRACTION}</m:oMath>", "x = (1)/(2)"),
        (
            "tbl",
            f"<w:tr>{cell('A')}{cell('B')}</w:tr><w:tr>{control(cell('1'))}{cell('2')}</w:tr>"
            f"<w:tr>{cell('', '<w:vMerge/>')}{cell('3')}</w:tr>"
            f"<w:tr><w:trPr><w:gridBefore w:val='1'/></w:trPr>{cell('4')}</w:tr>",
            "| A | B |\n| --- | --- |\n| 1 | 2 |\n| 1 | 3 |\n|  | 4 |",
        ),
    ],
)
def test_docx_is_read_as_word_shows_it(tmp_path, tag, content, expected):
    document = docx.Document()
    document.element.body.insert(0, parse_xml(f"<w:{tag} {nsdecls('w', 'm')}>{content}</w:{tag}>"))
    document.save(tmp_path / "a.docx")
    assert read(tmp_path / "a.docx") == [expected]


def test_every_passage_of_a_table_has_its_header(tmp_path):
    rows = [f"| Stop {number} | {number} |" for number in range(100)]
    lines = [
        "Fares",
        "| Station | Fare |",
        "|---|--:|",
        *rows,
        f"| Depot | {'free ' * 120}|",
        "| End | 0 |",
        "",
        "Bye.",
    ]
    (tmp_path / "a.md").write_text("\n".join(lines))
    passages = read(tmp_path / "a.md")
    for row in (*rows, "| End | 0 |"):
        (passage,) = (passage for passage in passages if row in passage)
        assert "| Station | Fare |" in passage.partition(row)[0]
    text = "\n".join(passages)
    assert "Station: Depot\nFare: free" in text and text.count("free") == 120 and max(map(len, passages)) <= 500


@pytest.mark.parametrize(
    "form",
    ["![a](data:image/png;base64,{})", "[a]: <data:image/png;base64,{}>", '<img src="data:image/png;base64,{}">', "{}"],
)
@pytest.mark.parametrize("encode", [base64.b64encode, base64.encodebytes])
def test_embedded_data_is_no_passage(tmp_path, form, encode):
    data = encode(random.Random(0).randbytes(3000)).decode().strip()
    (tmp_path / "a.md").write_text(f"Press.\n\n{form.format(data)}\n\nWait.")
    assert read(tmp_path / "a.md") == ["Press.\n\nWait."]


def test_a_stamp_does_not_hide_a_scan(tmp_path):
    Image.new("L", (60, 80)).save(tmp_path / "scan.pdf")
    stamp = "Scanned on 1 May with PhoneScan, for personal use only; do not pass on. Page {}"
    recognized = "The text that an OCR program has found on this page, which is longer than a stamp."
    texts = write_pdf(tmp_path / "texts.pdf", stamp.format(1), stamp.format(2), "Copy", recognized, "Short.")
    writer = pypdf.PdfWriter(clone_from=texts)
    for page in writer.pages[:4]:
        page.merge_transformed_page(pypdf.PdfReader(tmp_path / "scan.pdf").pages[0], (3, 0, 0, 2.5, 0, 0))
    writer.write(tmp_path / "a.pdf")
    passages, scans = read_passages(tmp_path / "a.pdf", max_chars=500)
    assert [passage.text for passage in passages] == [recognized, "Short."] and len(scans) == 3


def test_unreadable_files_are_named(tmp_path, monkeypatch):
    for name in ("a.pdf", "a.docx", "a.txt"):
        (tmp_path / name).write_bytes(b"caf\xe9 au lait")
    for path in (tmp_path / "a.pdf", tmp_path / "a.docx", write_pdf(tmp_path / "b.pdf", "Text.", password="x")):
        with pytest.raises(DataError, match=f"{path.name}: is not a readable"):
            read(path)
    with pytest.raises(DataError, match="encoding: cp1252"):
        read(tmp_path / "a.txt")
    assert read(tmp_path / "a.txt", encoding="cp1252") == ["café au lait"]
    with pytest.raises(DataError, match="no such file"):
        find_documents(str(tmp_path / "none"))
    monkeypatch.setitem(sys.modules, "pypdf", None)
    with pytest.raises(ConfigError, match=r"lmray\[documents\]"):
        read(tmp_path / "a.pdf")


def test_a_text_is_split_at_paragraphs_then_sentences():
    assert list(split_text("One. Two.\n\nThree. Four.", 20)) == ["One. Two.\n\n", "Three. Four."]
    assert list(split_text("One two. Three four five.", 20)) == ["One two. ", "Three four five."]


@settings(max_examples=50, deadline=None)
@given(st.text("ab .。\n", max_size=80), st.integers(1, 20))
def test_splitting_loses_nothing(text, max_chars):
    pieces = list(split_text(text, max_chars))
    assert "".join(pieces) == text and max(map(len, pieces)) <= max_chars
