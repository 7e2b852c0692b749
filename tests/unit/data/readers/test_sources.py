import json
import os
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import metadata
from itertools import islice
from types import SimpleNamespace

import fsspec
import pytest

from lmray.data.mappings.columns import Columns
from lmray.data.readers.sources import find_files, open_source
from lmray.errors import ArtifactError, DataError
from lmray.store.storage import wheels


def test_folders_and_globs_are_read_in_order(tmp_path):
    for name in ("b.jsonl", "a.jsonl", "c.md"):
        (tmp_path / name).write_text("{}", encoding="utf-8")
    assert [path.name for path in find_files(str(tmp_path), None)] == ["a.jsonl", "b.jsonl"]
    assert [path.name for path in find_files(str(tmp_path / "*.jsonl"), None)] == ["a.jsonl", "b.jsonl"]


def test_a_folder_may_have_brackets_in_its_name(tmp_path):
    for name in ("run [1]", "run 1", "run 2"):
        (tmp_path / name / "deep").mkdir(parents=True)
        (tmp_path / name / "deep" / "a[x].jsonl").write_text("{}", encoding="utf-8")

    def found(pattern: str) -> list[str]:
        return [path.relative_to(tmp_path).parts[0] for path in find_files(str(tmp_path / pattern), None)]

    assert found("run [1]/deep/a[x].jsonl") == found("run [1]") == ["run [1]"]
    assert found("run [12]/*/*.jsonl") == ["run 1", "run 2"]  # still a glob
    assert found("run [1]/**/a*.jsonl") == ["run 1"]
    (tmp_path / "run 1" / "deep" / "a[x].jsonl").unlink()
    assert found("run [1]/**/a*.jsonl") == ["run [1]"]


def test_compressed_files_are_found(tmp_path):
    for name in ("a.csv.gz", "b.txt.gz", "c.gz"):
        (tmp_path / name).write_bytes(b"")
    assert [path.name for path in find_files(str(tmp_path), None)] == ["a.csv.gz"]


def test_missing_sources_are_reported(tmp_path):
    with pytest.raises(DataError, match="no such file"):
        find_files(str(tmp_path / "nope.jsonl"), None)
    with pytest.raises(DataError, match="holds no data files"):
        find_files(str(tmp_path), None)


@pytest.fixture
def wheel(tmp_path, monkeypatch):
    folder = tmp_path / "wheel"
    (folder / "package" / "data").mkdir(parents=True)
    (folder / "package" / "data" / "rows.jsonl").write_text("{}", encoding="utf-8")
    (tmp_path / "outside.jsonl").write_text("{}", encoding="utf-8")
    monkeypatch.setattr("lmray.data.readers.sources.fetch_wheel", lambda package: folder)


def test_a_file_in_a_wheel(wheel):
    (found,) = find_files("pypi:some-package/package/data/rows.jsonl", None)
    assert found.name == "rows.jsonl"


@pytest.mark.parametrize("member", ["package/nope.jsonl", "../outside.jsonl"])
def test_missing_wheel_member_lists_the_available_files(wheel, member):
    with pytest.raises(DataError, match="no such file") as caught:
        find_files(f"pypi:some-package/{member}", None)
    assert "package/data/rows.jsonl" in str(caught.value)


def test_wheel_needs_a_path_or_a_mapping_with_defaults(wheel):
    with pytest.raises(DataError, match="names no file in the wheel"):
        find_files("pypi:some-package", Columns())


def test_unavailable_wheel_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.delenv("PIP_FIND_LINKS", raising=False)
    monkeypatch.setenv("PIP_CONFIG_FILE", "/dev/null")
    with pytest.raises(DataError, match="could not be downloaded"):
        find_files("pypi:surely-no-such-package==9.9/x.jsonl", None)
    assert not list((tmp_path / "cache" / "wheels").glob("surely*"))


def test_wheel_name_cannot_be_a_path():
    with pytest.raises(ArtifactError, match="package name"):
        wheels.fetch_wheel("../etc")


def test_folder_skips_metadata_hidden_files_and_readme(tmp_path):
    for name in ("a.csv", "README.txt", "dataset_info.json", ".a.jsonl.tmp.jsonl", ".git/b.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("a\nb\n", encoding="utf-8")
    assert [path.name for path in find_files(str(tmp_path), None)] == ["a.csv"]
    (tmp_path / "a.csv").unlink()
    assert [path.name for path in find_files(str(tmp_path), None)] == ["README.txt"]


def test_missing_file_suggests_the_nearest_name(tmp_path):
    (tmp_path / "train.jsonl").write_text("{}", encoding="utf-8")
    with pytest.raises(DataError) as caught:
        find_files(str(tmp_path / "trian.jsonl"), None)
    assert caught.value.hint == "did you mean `train.jsonl`?"


@pytest.fixture
def web(tmp_path, monkeypatch):
    """A web server for the folder `web`, and its request log."""
    asked = []

    class Handler(SimpleHTTPRequestHandler):
        def log_message(self, format, *args):
            asked.append(self.command)

    folder = tmp_path / "web"
    folder.mkdir()
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=str(folder)))
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    yield folder, f"http://127.0.0.1:{server.server_port}", asked
    server.shutdown()
    thread.join()
    server.server_close()


def is_dated(url: str) -> bool:
    """Older releases of fsspec do not pass on a web server's date, so that the file is downloaded each time."""
    return "Last-Modified" in fsspec.filesystem("http").info(url)


def values(source: str) -> list[dict]:
    return [row.value for row in open_source(source, None).rows]


def test_a_url_is_downloaded_once_and_again_when_it_changed(web, tmp_path):
    folder, url, asked = web
    (folder / "x.jsonl").write_text('{"a": 1}\n', encoding="utf-8")
    os.utime(folder / "x.jsonl", (1e9, 1e9))
    (row,) = open_source(f"{url}/x.jsonl", None).rows
    assert (row.value, row.where) == ({"a": 1}, f"{url}/x.jsonl:1")
    assert values(f"{url}/x.jsonl") == [{"a": 1}]
    assert asked.count("GET") == (1 if is_dated(f"{url}/x.jsonl") else 2)
    (folder / "x.jsonl").write_text('{"a": 1}\n{"a": 2}\n', encoding="utf-8")
    os.utime(folder / "x.jsonl", (1e9, 1e9))
    assert values(f"{url}/x.jsonl") == [{"a": 1}, {"a": 2}]
    assert values(f"{url}/x.jsonl?download=true") == [{"a": 1}, {"a": 2}]
    cached = [path for path in (tmp_path / "cache" / "data").iterdir() if not path.name.startswith(".")]
    assert len(cached) == 3 and {path.suffix for path in cached} == {".jsonl"}


def test_a_copy_is_not_made_within_the_second_of_its_date(web, monkeypatch):
    folder, url, _ = web
    path = folder / "x.jsonl"

    def write(number: int) -> None:
        path.write_text(f'{{"a": {number}}}\n', encoding="utf-8")
        os.utime(path, (1e9, 1e9))

    write(1)
    if not is_dated(f"{url}/x.jsonl"):
        pytest.skip("this fsspec does not pass on the date")
    clock = SimpleNamespace(time=lambda: 1e9 + 0.5, sleep=lambda seconds: seconds >= 0.5 and write(2))
    monkeypatch.setattr("lmray.data.readers.downloads.time", clock)
    assert values(f"{url}/x.jsonl") == [{"a": 2}]


def test_failed_download_is_reported(web, tmp_path):
    _, url, _ = web
    with pytest.raises(DataError, match="could not be downloaded: FileNotFoundError") as caught:
        values(f"{url}/nope.jsonl")
    assert caught.value.where == f"data source `{url}/nope.jsonl`"
    with pytest.raises(DataError, match="unknown file type"):
        values(f"{url}/folder")
    with pytest.raises(DataError, match="could not be downloaded: ValueError: Protocol not known"):
        values("nope://bucket/x.jsonl")


def test_missing_protocol_library_is_reported(monkeypatch):
    def missing(url):
        raise ImportError("Install ocifs to access OCI")

    monkeypatch.setattr("lmray.data.readers.downloads.fsspec.url_to_fs", missing)
    with pytest.raises(DataError, match="a library is missing: Install ocifs"):
        values("oci://bucket/x.jsonl")


@pytest.fixture
def bucket():
    filesystem = fsspec.filesystem("memory")
    for name in ("b.jsonl", "a.jsonl", "notes.md"):
        filesystem.pipe(f"/bucket/{name}", json.dumps({"name": name}).encode())
    yield filesystem
    filesystem.rm("/bucket", recursive=True)


@pytest.mark.parametrize("source", ["memory://bucket", "memory://bucket/*.jsonl"])
def test_folders_and_globs_of_an_object_store(bucket, source):
    assert values(source) == [{"name": "a.jsonl"}, {"name": "b.jsonl"}]
    with pytest.raises(DataError, match="names no data files"):
        values("memory://bucket/*.csv")


def test_truncated_download_is_not_cached(bucket, monkeypatch, tmp_path):
    def cut(self, remote, local):
        with open(local, "wb") as file:
            file.write(b"{")

    monkeypatch.setattr(type(bucket), "get_file", cut)
    with pytest.raises(DataError, match="1 of 19 bytes"):
        values("memory://bucket/a.jsonl")
    assert not list((tmp_path / "cache" / "data").glob("*.jsonl"))


def test_a_wheel_is_downloaded_once_and_unpacked(tmp_path, monkeypatch):
    wheel = tmp_path / "sample-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("sample/rows.txt", "one")
        archive.writestr("sample-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: sample\nVersion: 1.0\n")
        archive.writestr("sample-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    folder = wheels.fetch_wheel("sample==1.0")
    wheel.unlink()
    assert wheels.fetch_wheel("sample==1.0") == folder and (folder / "sample" / "rows.txt").read_text() == "one"


def test_the_digits_are_images_with_their_labels():
    rows = list(islice(open_source("sklearn:digits", None).rows, 3))
    assert [row.value["completion"] for row in rows] == ["0", "1", "2"]
    assert all(row.value["image"]["bytes"].startswith(b"\x89PNG") for row in rows)


def test_the_digits_name_their_library_if_it_is_missing(monkeypatch):
    monkeypatch.setattr("lmray.data.readers.digits.version", lambda name: metadata.version(f"no-{name}"))
    with pytest.raises(DataError, match=r"(?s)sklearn:digits.*pip install scikit-learn"):
        open_source("sklearn:digits", None)
