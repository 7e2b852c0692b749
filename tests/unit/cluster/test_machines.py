"""`cluster/machines/` and the Dockerfile, without machines: what `ray up` takes, versions, users."""

from __future__ import annotations

import configparser
import os
import re
import shutil
import subprocess
import tomllib
from fnmatch import fnmatch

import pytest
import yaml

import lmray
from lmray.inference.engines._vllm.installation import REQUIREMENT as VLLM_REQUIREMENT
from tests.unit.cluster.manifests import KUBERAY

CLUSTER = KUBERAY.parent
ROOT = CLUSTER.parent
UNIT = CLUSTER / "machines" / "lmray.service"


@pytest.fixture(scope="module")
def machines() -> dict:
    return yaml.safe_load((CLUSTER / "machines" / "cluster.yaml").read_text(encoding="utf-8"))


def test_all_machines_start_with_the_same_settings(machines):
    starts = [machines[f"{kind}_start_ray_commands"][-1] for kind in ("head", "worker")]
    before = {one.partition("ray start")[0].replace("RAY_enable_autoscaler_v2=0 ", "") for one in starts}
    settings = {"RAY_AUTH_MODE=token", "LMRAY_STORE=/srv/lmray"}
    assert len(before) == 1 and settings <= set(before.pop().split())
    assert (
        "--constraint ~/lmray/constraints.txt" in machines["setup_commands"][1]
        and "~/.ray/auth_token" in machines["file_mounts"]
    )


def test_the_service_runs_as_its_own_user_with_a_token():
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(UNIT.read_text(encoding="utf-8").replace("\\\n", " "))
    service = unit["Service"]
    assert service["User"] == "lmray" and service["Restart"] == "always" and service["NoNewPrivileges"] == "yes"
    assert "RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH=" in UNIT.read_text(encoding="utf-8")
    assert "--dashboard-host=127.0.0.1" in service["ExecStart"]
    assert not {"ProtectClock", "PrivateDevices", "DeviceAllow", "DevicePolicy"} & set(service), "they hide the GPUs"
    assert "--metrics-export-port=" in service["ExecStart"], "PrivateTmp hides Ray's file of exporters"


@pytest.mark.parametrize(
    ("command", "is_stopped"),
    [
        ("python -m lmray run job.yaml --json", True),
        ("python jobs/run.py job.yaml", True),
        ("python -m lmray.cli.team_jobs.fine_tune /store studio support ftjob-1 1", True),
        ("/opt/lmray/.venv/bin/python3.11 -u /opt/lmray/jobs/run.py job.yaml", True),
        ("/opt/lmray/.venv/bin/python /opt/lmray/.venv/bin/lmray run job.yaml", True),
        ("/bin/sh -c python jobs/run.py job.yaml", False),  # once it has ended, Ray kills the job while it saves
        ("python /opt/lmray/.venv/bin/ray start --head --block", False),
    ],
)
def test_stopping_the_service_signals_and_awaits_each_run(command, is_stopped):
    (line,) = re.findall(r"^ExecStop=-(.*)", UNIT.read_text(encoding="utf-8").replace("\\\n", " "), re.MULTILINE)
    signaled, awaited = re.findall(r'(?:pkill|pgrep) -u lmray -f "([^"]+)"', line)
    assert signaled == awaited and not re.search(signaled, line), "it would wait for itself"
    assert bool(re.search(signaled, command)) == is_stopped


def test_systemd_takes_the_service(tmp_path):
    if shutil.which("systemd-analyze") is None:
        pytest.skip("there is no systemd-analyze")
    path = tmp_path / UNIT.name  # with programs that are here
    path.write_text(UNIT.read_text(encoding="utf-8").replace("/opt/lmray/.venv/bin/ray", "/bin/true"))
    checked = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
    assert UNIT.name not in checked.stderr, checked.stderr


def test_every_head_has_the_file_that_keeps_ray_from_the_metadata_addresses(machines, tmp_path):
    name = "ray_bootstrap_config.yaml"
    unit = UNIT.read_text(encoding="utf-8")
    image = (CLUSTER / "Dockerfile").read_text(encoding="utf-8")
    (home,) = re.findall(r" HOME=(\S+)", unit)
    (before_start,) = re.findall(rf"^ExecStartPre=(.*{name}.*)", unit, re.MULTILINE)
    (in_image,) = re.findall(rf"^RUN (.*{name})", image, re.MULTILINE)
    assert "useradd --uid 1000 --create-home lmray" in image

    for command, folder in ((before_start, home), (in_image, "~lmray")):
        assert f"> {folder}/{name}" in command
        subprocess.run(command.replace(folder, str(tmp_path)), shell=True, check=True)
        assert yaml.safe_load((tmp_path / name).read_text()) == {}
        (tmp_path / name).unlink()
    assert f"--autoscaling-config=~/{name}" in machines["head_start_ray_commands"][-1], "`ray up` writes that file"


def test_the_image_has_the_versions_that_lmray_is_tested_with():
    text = (CLUSTER / "Dockerfile").read_text(encoding="utf-8")
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    assert re.findall(r"^FROM python:(\d+\.\d+)-", text, re.MULTILINE) == [settings["tool"]["pyright"]["pythonVersion"]]
    installs = re.findall(r"(?<!/opt/vllm/bin/)pip install[^&]*", text)
    assert installs and all("--constraint constraints.txt" in one for one in installs)
    assert not re.findall(r"(?:torch|ray)[=<>]+\d", text), "versions stand in constraints.txt"
    assert f"lmray:{lmray.__version__}-cpu" in text and text.rstrip().endswith("USER 1000")


def test_everything_that_the_image_copies_is_there():
    sent = re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(encoding="utf-8"), re.MULTILINE)
    for line in re.findall(r"^COPY (.*)", (CLUSTER / "Dockerfile").read_text(encoding="utf-8"), re.MULTILINE):
        for one in line.split()[:-1]:
            assert (ROOT / one).exists() and (one in sent or one.partition("/")[0] in sent), line


def test_the_constraints_of_vllm_are_those_of_the_pinned_release():
    assert VLLM_REQUIREMENT in (CLUSTER / "vllm-constraints.txt").read_text(encoding="utf-8").splitlines()


@pytest.mark.parametrize("name", ["ray.token", "endpoint.key", "metrics.key", "site.pem", "keys.yaml", ".env"])
def test_a_secret_in_the_checkout_reaches_neither_git_nor_the_image_nor_other_machines(machines, name):
    git, docker = ((ROOT / one).read_text(encoding="utf-8").splitlines() for one in (".gitignore", ".dockerignore"))
    assert any(fnmatch(name, pattern) for pattern in git)
    assert any(fnmatch(f"configs/{name}", pattern) for pattern in docker if pattern.startswith("**/"))
    assert any(fnmatch(name, pattern) for pattern in machines["rsync_exclude"])
    assert not any(fnmatch("auth_token", pattern) for pattern in machines["rsync_exclude"])


@pytest.mark.parametrize(
    ("arguments", "cuda", "outcome"),
    [
        ({"DEVICE": "cpu"}, "None", "--editable .[guided,tracing]"),
        ({"DEVICE": "cuda"}, "13.0", "--editable .[guided,gpu,quant,deepspeed,tracing]"),
        ({"DEVICE": "cuda12", "EXTRAS": "quant,trackers"}, "12.6", "--editable .[quant,trackers]"),
        ({"DEVICE": "cuda12"}, "13.0", "has torch for CUDA 13.0"),
        ({"DEVICE": "cuda"}, "None", "has torch for CUDA None"),
        ({"DEVICE": "rocm"}, "None", "allowed: cpu, cuda, cuda12"),
    ],
)
def test_build_arguments_choose_extras_and_a_wrong_torch_fails_the_build(tmp_path, arguments, cuda, outcome):
    built = run_build_steps(tmp_path, arguments, cuda=cuda, vllm_cuda=cuda)
    assert outcome in built.stdout + built.stderr
    assert (built.returncode == 0) == outcome.startswith("--editable")


@pytest.mark.parametrize(
    ("arguments", "installed", "kernels"),
    [
        (
            {"DEVICE": "cuda"},
            f"{VLLM_REQUIREMENT} --constraint /opt/lmray/cluster/vllm-constraints.txt",
            "download-kernels",
        ),
        ({"DEVICE": "cuda12", "VLLM": "own.whl"}, "own.whl", "install-cubin-wheel"),
        ({"DEVICE": "cpu", "VLLM": "own.whl"}, "own.whl", None),
        ({"DEVICE": "cuda", "VLLM": ""}, None, None),
        ({"DEVICE": "cuda12"}, None, None),
        ({"DEVICE": "cpu"}, None, None),
    ],
)
def test_the_cuda_image_has_vllm_on_its_path_with_precompiled_kernels(tmp_path, arguments, installed, kernels):
    cuda = "12.6" if arguments["DEVICE"] == "cuda12" else "13.0"
    built = run_build_steps(tmp_path, arguments, cuda=cuda, vllm_cuda=cuda)
    assert built.returncode == 0, built.stderr
    assert re.findall(r"^install --no-cache-dir (\w.*)$", built.stdout, re.MULTILINE) == [installed] * bool(installed)
    assert re.findall(r"^-m flashinfer (.*)", built.stdout, re.MULTILINE) == [kernels] * bool(kernels)
    assert (tmp_path / "bin" / "vllm").is_file() == bool(installed)


def test_a_wrong_torch_of_vllm_fails_the_build(tmp_path):
    built = run_build_steps(tmp_path, {"DEVICE": "cuda"}, cuda="13.0", vllm_cuda="12.6")
    assert built.returncode and "vllm/bin/python has torch for CUDA 12.6" in built.stderr


def run_build_steps(root, arguments, *, cuda, vllm_cuda):
    """Runs the Dockerfile's own shell below `root`, with stand-ins for pip and python that print their arguments."""
    python = 'case "$*" in -c*) echo {} ;; "-m venv "*) cp -r "{}" "$3" ;; *) echo "$@" ;; esac'
    scripts = {"bin/pip": 'echo "$@"', "bin/python": python.format(cuda, root / "venv")}
    scripts |= {"venv/bin/pip": 'echo "$@"', "venv/bin/python": python.format(vllm_cuda, ""), "venv/bin/vllm": ""}
    for name, script in scripts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / name).chmod(0o755)
    text = (CLUSTER / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "")
    text = text.replace("/opt/vllm", f"{root}/vllm").replace("/usr/local/bin", f"{root}/bin")
    script = " && ".join(f"({one})" for one in re.findall(r"^RUN (case .*)", text, re.MULTILINE))
    defaults = dict(re.findall(r"^ARG (\w+)=(.*)", text, re.MULTILINE))
    environment = {"PATH": f"{root / 'bin'}{os.pathsep}{os.defpath}", **defaults, **arguments}
    return subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, check=False)


def test_the_service_resumes_the_lost_jobs_of_its_store():
    text = UNIT.read_text(encoding="utf-8").replace("\\\n", " ")
    (store,) = re.findall(r"LMRAY_STORE=(\S+)", text)
    (limit_s, script), *_ = re.findall(r"^ExecStartPost=-\S+timeout (\d+) .*?'(.*)'", text, re.MULTILINE)
    assert "lmray jobs resume --lost" in script and f"--store {store} " in script
    assert int(limit_s) < int(re.findall(r"TimeoutStartSec=(\d+)", text)[0]), "systemd would end Ray with it"
