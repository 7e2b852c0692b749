"""Compressed files, and encodings other than UTF-8."""

import bz2
import gzip
import lzma

import pyarrow as pa
import pytest

from lmray.config import Document, decode
from lmray.data.readers.encodings import get_file_type
from lmray.data.readers.files import read_rows
from lmray.data.spec import DataSource
from lmray.errors import ConfigError, DataError

LINES = '{"a": "Grüße"}\n{"a": "二"}\n'.encode()
VALUES = ["Grüße", "二"]


def read(path, content: bytes, **options) -> list:
    path.write_bytes(content)
    return [row.value["a"] for row in read_rows(path, **options)]


def zstd(content: bytes) -> bytes:
    return pa.compress(content, codec="zstd", asbytes=True)


@pytest.mark.parametrize(("suffix", "compress"), [("gz", gzip.compress), ("bz2", bz2.compress), ("xz", lzma.compress)])
def test_compressed_files_are_read(tmp_path, suffix, compress):
    assert read(tmp_path / f"x.jsonl.{suffix}", compress(LINES)) == VALUES
    assert read(tmp_path / f"x.JSONL.{suffix.upper()}", LINES) == VALUES  # decompressed but not renamed
    assert read(tmp_path / "x.jsonl", compress(LINES)) == VALUES
    with pytest.raises(DataError, match=r"cannot be (decompressed|read)"):
        read(tmp_path / f"x.jsonl.{suffix}", compress(LINES * 1000)[:-20])


def test_zstandard_is_read(tmp_path):
    assert read(tmp_path / "x.jsonl.zst", zstd(LINES)) == VALUES


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, zstd])
def test_a_damaged_compressed_file_is_refused(tmp_path, compress):
    packed = compress(LINES * 1000)
    with pytest.raises(DataError, match=r"cannot be (decompressed|read)"):
        read(tmp_path / "x.jsonl.gz", packed[:12] + b"\xff" * 20 + packed[32:])


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_is_followed(tmp_path, encoding):
    content = f"\ufeff{LINES.decode()}".encode(encoding)
    assert read(tmp_path / "x.jsonl", content) == read(tmp_path / "x.jsonl", content, encoding="cp1252") == VALUES
    with pytest.raises(DataError, match="encoding"):
        read(tmp_path / "x.jsonl", content + b"\xdc")


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32"])
def test_wide_encodings_without_that_mark_must_be_named(tmp_path, encoding):
    with pytest.raises(DataError, match="`encoding: "):
        read(tmp_path / "x.txt", "one\ntwo".encode(encoding))
    assert read(tmp_path / "x.csv", "a\nb\n".encode(encoding), encoding=encoding) == ["b"]


def test_an_invalid_byte_costs_one_row_of_json_lines(tmp_path):
    errors = []
    assert read(tmp_path / "x.jsonl", b'{"a": "\xe4"}\n' + LINES, bad_row=errors.append) == VALUES
    assert [error.where[-2:] for error in errors] == [":1"]


@pytest.mark.parametrize(
    ("name", "word", "encoding"),
    [
        ("x.csv", "Grüße", "cp1252"),
        ("x.json", "Привет", "cp1251"),
        ("x.txt", "你好", "gb18030"),
        ("x.csv", "안녕", "cp949"),
    ],
)
def test_other_encodings_are_named_and_never_guessed(tmp_path, name, word, encoding):
    content = {"x.csv": f"a,b\n{word},1\n", "x.json": f'[{{"a": "{word}"}}]', "x.txt": f"a\nsay {word}"}[name]
    with pytest.raises(DataError, match="is not UTF-8") as caught:
        read(tmp_path / name, content.encode(encoding))
    assert "`encoding: " in (caught.value.hint or "")
    (row,) = read_rows(tmp_path / name, encoding=encoding)
    assert word in "".join(map(str, row.value.values()))


def test_encoding_option_does_not_affect_utf8_files(tmp_path):
    assert read(tmp_path / "x.jsonl", LINES, encoding="cp1252") == VALUES


def test_unknown_encoding_is_rejected():
    for name in ("latin9000", "hex"):
        with pytest.raises(ConfigError, match="not an encoding"):
            decode(DataSource, Document("test", {"source": "x", "encoding": name}))


def test_format_suffix_ignores_compression():
    assert [get_file_type(name) for name in ("a.CSV", "a.csv.GZ", "a.gz", "a.b.jsonl.zst")] == [
        ".csv",
        ".csv",
        "",
        ".jsonl",
    ]
