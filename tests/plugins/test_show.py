"""Plug-ins in `lmray show` and in the JSON schema."""

from __future__ import annotations

import json

import jsonschema
import pytest
from typer.testing import CliRunner

from lmray.cli.app import app
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.job import TrainJob


def test_show_and_the_schema_have_plugins_and_skip_broken_ones(load, site):
    def run(*words: str):
        return CliRunner().invoke(app, words, catch_exceptions=False)

    shown = run("show", "methods", "--json")
    members = json.loads(shown.stdout)["members"]
    assert members["scaled"]["fields"]["factor"] == {"type": "float", "default": 1.0, "help": "The factor on the loss."}
    assert "broken" not in members and "`broken` failed to import" in shown.stderr
    assert "counter: Logs the steps" in run("show", "callbacks").stdout
    assert "Exponent of the weight" in run("show", "focal:Focal").stdout
    assert "plugin_digest: sha256:" in run("show", "job.yaml", "method=scaled").stdout
    schema, tree = jsonschema.Draft202012Validator(TrainJob.model_json_schema()), dump(load("method=scaled"))
    for method in ("scaled", tree["method"], "focal:Focal", {"name": "focal:Focal", "gamma": 1}):
        assert schema.is_valid(tree | {"method": method, "callbacks": ["counter", "stop:StopAtLoss"]}), method
    for method in ("scalde", {"name": "scaled", "factor": 0}, {"name": "scaled", "gamma": 1}):
        assert not schema.is_valid(tree | {"method": method}), method
    with pytest.raises(ConfigError, match="derives from no base class"):
        run("show", "pathlib:Path")
