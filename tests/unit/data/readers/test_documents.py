"""Documents as passages: every format, damaged files, scans."""

from __future__ import annotations

import sys

import docx
import pypdf
import pytest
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
    assert read(tmp_path / "a.html") == ["Café\n\nOpen daily.\n\na\nb\n\n1 | 2\n3 | 4\n\nif x:\n  y"]


def test_docx_has_paragraphs_and_tables_in_order(tmp_path):
    document = docx.Document()
    document.add_heading("休暇")
    left, right = document.add_table(1, 2).rows[0].cells
    left.text, right.text = "days", "30"
    document.add_paragraph("Ask first.")
    document.save(tmp_path / "a.docx")
    assert read(tmp_path / "a.docx") == ["休暇\n\ndays | 30\n\nAsk first."]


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
