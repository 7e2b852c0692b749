"""The modules that were uploaded with a submission outlive its cluster."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from lmray.launcher.job_files import restore_job_files
from lmray.launcher.listing import find_stored_job
from lmray.launcher.state import JobFiles
from lmray.on_ray.connection.environment import make_package_environment
from lmray.on_ray.jobs import py_modules, submission
from lmray.on_ray.jobs.py_modules import add_uploaded_modules, restore_modules
from lmray.on_ray.jobs.resume import resume_job
from lmray.store.storage.files import write_atomic
from lmray.store.storage.store import open_store
from lmray.testing.jobs import tiny_job

UPLOADS = {
    "gcs://_ray_pkg_a.zip": ["lmray/__init__.py"],
    "gcs://_ray_pkg_b.zip": ["helpers/__init__.py", "helpers/words.txt", "helpers/.env", "helpers/__pycache__/a.pyc"],
    "gcs://_ray_pkg_c.zip": ["plugin/__init__.py"],
    "gcs://single-1.0-py3-none-any.whl": ["single.py"],
}
KEPT = {f"lmray-py-modules/{name}" for name in ("helpers/__init__.py", "helpers/words.txt", "single.py")}
OWN = JobFiles("kind: train", {"plugin/__init__.py": b""})


@pytest.fixture
def runtime_env(tmp_path, monkeypatch):
    """A submission's environment, whose modules are unpacked as Ray does it."""
    folders = [tmp_path / "py_modules_files" / Path(uri).stem for uri in UPLOADS]
    for folder, names in zip(folders, UPLOADS.values(), strict=True):
        for name in names:
            write_atomic(folder / name, name)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, folders)))
    return {"py_modules": [*UPLOADS, "s3://bucket/remote.zip"]}


def test_uploaded_modules_survive_two_resumes_and_an_update(runtime_env, tmp_path, monkeypatch):
    stored = add_uploaded_modules(OWN, runtime_env)
    assert stored.files.keys() == KEPT | OWN.files.keys() and not stored.runtime_env
    assert stored.update(JobFiles("kind: serve")).files.keys() == KEPT

    working_dir = tmp_path / "working_dir_files" / "_ray_pkg_d"
    for place in KEPT:
        write_atomic(working_dir / place, stored.files[place].read_bytes())
    environment = make_package_environment()
    restore_modules(working_dir, environment)
    _, helpers = map(Path, environment["py_modules"])
    assert (helpers / "words.txt").read_text() == "helpers/words.txt"
    assert (working_dir / "single.py").read_text() == "single.py"

    shutil.move(helpers, tmp_path / "_ray_pkg_e" / "helpers")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "_ray_pkg_e"))
    monkeypatch.chdir(working_dir)
    assert add_uploaded_modules(OWN, {"py_modules": ["gcs://_ray_pkg_e.zip"]}).files.keys() == stored.files.keys()


def test_modules_that_cannot_be_stored_are_marked_as_lost(runtime_env, monkeypatch):
    lost = JobFiles(OWN.text, OWN.files, runtime_env={"uploaded py_modules": None})
    assert add_uploaded_modules(OWN, {"py_modules": ["gcs://_ray_pkg_missing.zip"]}) == lost
    monkeypatch.setattr(py_modules, "MAX_MODULES_BYTES", 10)
    assert add_uploaded_modules(OWN, runtime_env) == lost


@pytest.mark.slow
@pytest.mark.usefixtures("no_token_of_other_tests")
def test_a_resumed_job_has_its_modules_on_a_cluster(head, token, tiny_model, tmp_path, monkeypatch):
    write_atomic(tmp_path / "helpers" / "__init__.py", "WORD = 1")
    environment = make_package_environment()
    environment["py_modules"].append(str(tmp_path / "helpers"))
    monkeypatch.setattr("lmray.on_ray.connection.uploads.make_package_environment", lambda: environment)
    store = open_store(str(tmp_path / "store"))
    job = tiny_job(tiny_model, tmp_path / "missing.jsonl", store.location, resources__cpus_per_worker=1)
    first = submission.submit(job, address=head.url)
    assert first.wait() == "failed"

    # The second job can store only what Ray has put on its path.
    second = resume_job(first.id, store, head.url)
    assert second.wait() == "failed" and "missing.jsonl" in second.logs()
    restored = restore_job_files(store, find_stored_job(store, second.id), tmp_path / "restored")
    assert list(restored.files) == ["lmray-py-modules/helpers/__init__.py"]
