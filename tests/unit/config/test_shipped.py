"""The example jobs are found by their documented names, from any folder."""

from __future__ import annotations

import pytest

import lmray
from lmray.config import read_document
from lmray.config.shipped import shipped_jobs
from lmray.errors import ConfigError

DEMO = "configs/train/demo.yaml"


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_an_example_job_is_read_by_name_and_logged(capsys):
    assert lmray.load(DEMO) == lmray.load(shipped_jobs() / "train" / "demo.yaml")
    said = capsys.readouterr()
    assert said.out == "" and str(shipped_jobs() / "train" / "demo.yaml") in said.err


def test_a_file_of_ones_own_comes_first(tmp_path, capsys):
    own = tmp_path / DEMO
    own.parent.mkdir(parents=True)
    own.write_text("kind: own", encoding="utf-8")
    assert read_document(DEMO).tree == {"kind": "own"}
    assert capsys.readouterr().err == ""


def test_a_job_may_extend_a_shipped_one(tmp_path, capsys):
    (tmp_path / "mine.yaml").write_text(f"extends: {DEMO}\nname: mine\n", encoding="utf-8")
    job = lmray.load("mine.yaml")
    assert (job.name, job.output.artifact) == ("mine", "function-calls")
    assert f"{DEMO}: not in {tmp_path};" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["extends: configs/train/dmo.yaml", "kind: train"])
def test_a_name_that_no_shipped_job_has_is_refused_with_the_nearest(tmp_path, text):
    (tmp_path / "mine.yaml").write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError, match=r"did you mean `configs/train/demo\.yaml`\?"):
        read_document("mine.yaml" if "extends" in text else "configs/train/dmo.yaml")


@pytest.mark.parametrize("name", ["configs/../pyproject.toml", "pyproject.toml", "other/train/demo.yaml"])
def test_nothing_else_of_lmray_is_found(name):
    with pytest.raises(ConfigError, match="cannot be read"):
        read_document(name)
