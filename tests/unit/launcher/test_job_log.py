"""A stored log is bounded, and has no secrets."""

from __future__ import annotations

import pytest

from lmray.common.redaction import redact
from lmray.launcher import job_log
from lmray.launcher.job_log import JobLog, read_log_file


def test_a_long_log_keeps_whole_lines_of_both_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(job_log, "HEAD_BYTES", 50)
    monkeypatch.setattr(job_log, "TAIL_BYTES", 100)
    lines = [f"line 行 {number}" for number in range(1000)]
    log = JobLog()
    for line in lines:
        log.add(line)
    (tmp_path / "log").write_text("\n".join(lines) + "\n", encoding="utf-8")

    for text in (log.read(), read_log_file(tmp_path / "log")):
        kept = text.splitlines()
        assert (kept[0], kept[-1]) == (lines[0], lines[-1]) and len(text.encode()) <= 150 + len(job_log.GAP)
        assert set(kept) - set(lines) == {job_log.GAP.decode().strip()}


@pytest.mark.parametrize(
    "line",
    [
        "AWS refused hunter2-of-variable",
        "sent hunter2-of-file",
        "https://me:hunter2@host/rows.jsonl",
        "https://host/rows.jsonl?X-Amz-Signature=hunter2&part=1",
        "Authorization: Bearer hunter2hunter2",
        "https://hunter2@host/own.whl",
        "AccountName=a;AccountKey=hunter2==",
        "ghp_" + "hunter2" * 5,
        "hf_" + "hunter2" * 5,
    ],
)
def test_secrets_are_redacted(tmp_path, line):
    (tmp_path / "token").write_text("hunter2-of-file\n")
    variables = {"AWS_SECRET_ACCESS_KEY": "hunter2-of-variable", "RAY_AUTH_TOKEN_PATH": str(tmp_path / "token")}
    assert "hunter2" not in redact(line, variables)


@pytest.mark.parametrize("name", ["PGPASSWORD", "DB_PASS", "AZURE_STORAGE_CONNECTION_STRING", "OTEL_OTLP_HEADERS"])
def test_a_secret_variable_is_redacted_whole_and_in_parts(name):
    assert "hunter2" not in redact("sent hunter2-alone", {name: "hunter2-alone"})
    assert "hunter2" not in redact("sent hunter2-part==", {name: "user=me;x=hunter2-part=="})


def test_other_text_stays():
    text = "step 3/10 at http://127.0.0.1:8000/v1?max_tokens=5, parallelism disabled, /etc/lmray/token"
    assert redact(text, {"TOKENIZERS_PARALLELISM": "disabled", "RAY_AUTH_TOKEN_PATH": "/etc/lmray/token"}) == text
