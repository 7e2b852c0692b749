"""During an upgrade, an endpoint of the last release shares a store with this release, and each reads the other."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.architecture.source import ROOT

pytestmark = pytest.mark.slow

RELEASE_COMMIT = "ab6a93fd"


@pytest.fixture
def release(tmp_path) -> Path:
    """A folder with the package of the last release."""
    archive = subprocess.run(["git", "archive", RELEASE_COMMIT, "lmray"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs a clone with the commit {RELEASE_COMMIT}: run `git fetch --unshallow`")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(tmp_path / "release", filter="data")
    return tmp_path / "release"


def run_with(code: Path, store: Path, tag: str = "") -> dict[str, Any]:
    """Runs `shared_store.py` with the package in the folder `code`, and returns what it has read."""
    command = [sys.executable, str(Path(__file__).with_name("shared_store.py")), str(store), tag]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(code)}, capture_output=True, check=False)
    assert (done.returncode, done.stderr.decode()) == (0, ""), "a record that is skipped as corrupt gives a warning"

    output = json.loads(done.stdout)
    assert Path(output["package"]).parents[1] == code
    return output["read"]


def test_both_releases_read_the_same_whichever_wrote_last(release, tmp_path):
    store = tmp_path / "store"
    turns = [(release, ROOT, "first"), (ROOT, release, "second"), (release, ROOT, "third")]
    for count, (writer, reader, tag) in enumerate(turns, 1):
        written = run_with(writer, store, tag)
        read = run_with(reader, store)
        assert read == written

        assert read.pop("audit")["problems"] == []
        assert read.pop("requests") == count
        assert [record["why"] for record in read.pop("work")] == [tag] * 2 * count
        assert [len(models) for models in read.pop("last_served")] == [1, 1]
        assert {subject: len(records) for subject, records in read.items()} == dict.fromkeys(read, count)
        assert read["versions"][-1]["owner"] == f"user:{tag}"
        assert read["evaluations"][-1]["digests"] == {"eval.f1": tag}
