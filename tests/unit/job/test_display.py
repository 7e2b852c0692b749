"""A job displays as its short YAML."""

from pathlib import Path

import yaml

import lmray
from lmray.api.jobs import read_job
from lmray.common.redaction import redact_settings
from lmray.config import Document, dump
from lmray.config.reader import parse_value
from lmray.job import decode_job

SHORT = "kind: train\nname: router\nmodel: owner/model\ndata: /rows.csv"


def test_a_short_job_displays_as_it_was_written():
    job = read_job(yaml.safe_load(SHORT))
    assert repr(job) == str(job) == SHORT

    changed = job.changed({"adapter": "lora", "data.eval": 0.2, "train.max_steps": 20})
    lines = set(repr(changed).splitlines())
    assert {"adapter: lora", "data: {train: /rows.csv, eval: 0.2}", "train: {max_steps: 20}"} < lines


def test_the_display_of_a_job_of_each_kind_is_that_job():
    for path in sorted(Path("configs").glob("*/demo.yaml")):
        job = lmray.load(path)
        assert dump(decode_job(Document("display", parse_value(repr(job), "display")))) == dump(job), path


def test_no_secret_is_displayed(monkeypatch):
    monkeypatch.setenv("MY_TOKEN", "hunter2-of-the-environment")
    sources = ["https://ann:hunter2@host/a.csv", "https://host/b.csv?sig=hunter2", "/hunter2-of-the-environment.csv"]
    shown = repr(read_job(yaml.safe_load(SHORT) | {"data": sources}))
    assert "hunter2" not in shown and "https://host/" in shown and "/b.csv" in shown

    public = {"api_key_file": "/key", "eos_token": "</s>", "max_tokens": 5, "args": ["--seed", "1"]}
    secret = {"api_key": "hunter2", "headers": {"Authorization": "hunter2"}}
    secret["args"] = ["--api-key", "hunter2", "--hf-token=hunter2", "-hft", "hunter2"]
    secret["args"] += ["--model-loader-extra-config", '{"s3_secret_access_key": "hunter2"}']
    assert redact_settings(public) == public
    assert "hunter2" not in str(redact_settings(secret))
