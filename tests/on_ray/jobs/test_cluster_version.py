"""The version of a cluster's own lmray."""

from __future__ import annotations

import json
import subprocess
import sys
from unittest.mock import Mock

import pytest

import lmray
from lmray.cli import main
from lmray.on_ray.jobs.client import connect
from lmray.on_ray.jobs.cluster_version import PROGRAM, warn_of_other_version
from lmray.on_ray.jobs.command import parse_log


def test_a_python_without_any_package_replies_that_it_has_no_lmray():
    log = subprocess.check_output([sys.executable, "-I", "-S", "-c", PROGRAM, "id"], text=True)
    assert parse_log(log, "id") == ([], {"version": None})


def test_a_cluster_that_does_not_answer_gets_a_warning_and_no_error(caplog):
    warn_of_other_version(Mock(list_jobs=Mock(side_effect=ConnectionError), get_address=lambda: "http://head:8265"))
    assert "unknown" in caplog.text


@pytest.mark.slow
def test_connect_finds_the_heads_version_and_a_submission_does_not_ask_again(head, token, monkeypatch, capsys, caplog):
    installed = lmray.__version__
    monkeypatch.setattr(lmray, "__version__", "0.0.1")
    with pytest.raises(SystemExit, match="0"):
        main(["connect", head.url, "--json"])
    facts = json.loads(capsys.readouterr().out)
    assert (facts["version"], facts["token_file"]) == (installed, str(token))

    client = connect(head.url)
    num_jobs = len(client.list_jobs())
    caplog.clear()
    warn_of_other_version(client)
    assert installed in caplog.text
    assert "0.0.1" in caplog.text
    assert len(client.list_jobs()) == num_jobs
