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


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-32"])
def test_declared_encoding_is_used(tmp_path, encoding):
    assert read(tmp_path / "x.jsonl", LINES.decode().encode(encoding)) == VALUES
    with pytest.raises(DataError, match="declared encoding"):
        read(tmp_path / "x.jsonl", LINES.decode().encode(encoding) + b"\xdc")


@pytest.mark.parametrize(
    ("name", "word", "encoding"),
    [
        ("x.csv", "Grüße", "cp1252"),
        ("x.json", "Привет", "cp1251"),
        ("x.txt", "你好", "gb18030"),
        ("x.csv", "안녕", "cp949"),
    ],
)
def test_encodings_are_suggested_and_never_guessed(tmp_path, name, word, encoding):
    content = {"x.csv": f"a,b\n{word},1\n", "x.json": f'[{{"a": "{word}"}}]', "x.txt": f"a\nsay {word}"}[name]
    with pytest.raises(DataError, match="is not UTF-8") as caught:
        read(tmp_path / name, content.encode(encoding))
    assert f"`encoding: {encoding}` for `{word}`" in (caught.value.hint or "")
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
