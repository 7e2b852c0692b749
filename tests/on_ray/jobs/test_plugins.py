"""A job takes its plug-ins to a cluster that does not have them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

import lmray
from lmray.config import dump
from lmray.errors import ConfigError
from lmray.on_ray.connection.uploads import make_job_environment
from lmray.testing.jobs import curve, run_here, tiny_job
from tests.plugins.fixtures import PACKAGE, forget_plugins, site, workdir  # noqa: F401  fixtures

PLUGINS = {"method": {"name": "scaled", "factor": 2}, "callbacks": ["counter", "stop:StopAtLoss"]}


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    return lambda **changes: tiny_job(tiny_model, tiny_data, tmp_path / "store", **changes)


def test_the_upload_alone_loads_the_same_job(job, site, workdir, tmp_path, monkeypatch):  # noqa: F811
    (workdir / "lab").mkdir()
    (workdir / "lab" / "limits.py").write_text("import acme\n", encoding="utf-8")
    (workdir / "lab" / "rows.jsonl").write_text("{}", encoding="utf-8")
    with open(workdir / "stop.py", "a", encoding="utf-8") as file:
        file.write("import lab.limits\n")
    tree, uploaded = dump(job(**PLUGINS)), tmp_path / "uploaded"
    uploaded.mkdir()
    assert len(make_job_environment(job())["py_modules"]) == 1, "lmray only, whatever else is loaded"
    _, *modules = map(Path, make_job_environment(job(**PLUGINS), working_dir=uploaded)["py_modules"])
    assert [path.name for path in modules] == ["acme", "acme_plugins-1.2.dist-info"]
    assert sorted(str(path.relative_to(uploaded)) for path in uploaded.rglob("*.*")) == ["lab/limits.py", "stop.py"]
    joined = make_job_environment(job(**PLUGINS))["py_modules"]
    assert [Path(path).name for path in joined[-2:]] == ["lab", "stop.py"]

    forget_plugins(tmp_path)
    sys.path[-2:] = [str(uploaded), str(modules[0].parent)]
    monkeypatch.chdir(uploaded)
    Path("job.yaml").write_text(yaml.safe_dump(tree), encoding="utf-8")
    assert dump(lmray.load("job.yaml")) == tree and not sys.modules["acme"].__file__.startswith(str(site))


def test_compiled_and_edited_plugins_are_not_uploaded(job, site, capsys):  # noqa: F811
    loaded = job(method="scaled")
    (site / "acme" / "kernel.so").touch()
    assert len(make_job_environment(loaded)["py_modules"]) == 1 and "every node needs it" in capsys.readouterr().err
    (site / "acme" / "new.py").touch()
    with pytest.raises(ConfigError, match="is not the one that the job was loaded with"):
        make_job_environment(loaded)


@pytest.mark.slow
@pytest.mark.usefixtures("no_token_of_other_tests", "token", "workdir")
def test_a_package_and_a_module_train_on_two_workers(head, job, tmp_path):
    target, pip = tmp_path / "target", [sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation"]
    subprocess.run([*pip, "--target", target, PACKAGE], check=True)
    two = {
        "sharding": "ddp",
        "resources": {"workers": 2, "cpus_per_worker": 1},
        "train__per_device_train_batch_size": 2,
    }
    Path("job.yaml").write_text(yaml.safe_dump(dump(job(**two)) | PLUGINS), encoding="utf-8")
    command = [
        Path(sys.executable).with_name("lmray"),
        "submit",
        "job.yaml",
        "--address",
        head.url,
        "--follow",
        "--json",
    ]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(Path(lmray.__file__).parents[1]), str(target)])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0 and json.loads(done.stdout)["status"] == "succeeded", done.stderr

    sys.path.append(str(target))
    submitted, alone = lmray.load("job.yaml"), job(name="alone", **PLUGINS)
    run_here(alone, tmp_path / "scratch")
    assert curve(submitted, "acme.workers") == [2] * 6 and curve(submitted, "acme.steps") == [1, 2, 3, 4, 5, 6]
    for metric in ("train.loss", "train.average_loss"):
        assert curve(submitted, metric) == pytest.approx(curve(alone, metric), rel=1e-4)
    here = submitted.changed({"resources.workers": 1})
    assert run_here(here, tmp_path / "scratch").status == "already-done", "the run key is the same on both sides"
