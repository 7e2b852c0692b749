"""What the machines of `cluster/machines/` install, and the credentials that Ray starts with there."""

from __future__ import annotations

import os
import re
import subprocess

import pytest
import yaml

from lmray.inference.engines._vllm.installation import REQUIREMENT
from tests.unit.cluster.manifests import KUBERAY

CLUSTER = KUBERAY.parent
MACHINES = yaml.safe_load((CLUSTER / "machines" / "cluster.yaml").read_text(encoding="utf-8"))


def test_machines_install_what_the_cuda_image_has():
    (extras,) = re.findall(r"cuda12\) extras=(\S+)", (CLUSTER / "Dockerfile").read_text(encoding="utf-8"))
    script = "\n".join(MACHINES["setup_commands"])
    assert f"lmray[{extras}]" in script and REQUIREMENT in script.split()
    subprocess.run(["bash", "-n", "-c", script], check=True)


@pytest.mark.parametrize("kind", ["head", "worker"])
def test_ray_starts_with_the_environment_file_and_without_one(tmp_path, kind):
    (tmp_path / "ray").write_text('#!/bin/sh\necho "${HF_TOKEN:-none}"\n')
    (tmp_path / "ray").chmod(0o755)
    command = ["bash", "-c", MACHINES[f"{kind}_start_ray_commands"][-1]]
    variables = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"}
    assert subprocess.check_output(command, env=variables, text=True) == "none\n"

    (tmp_path / ".lmray").mkdir()
    (tmp_path / ".lmray" / "credentials.env").write_text("HF_TOKEN=mine\n")
    assert subprocess.check_output(command, env=variables, text=True) == "mine\n"


def test_the_service_has_optional_credentials_and_outlasts_a_killed_process():
    lines = (CLUSTER / "machines" / "lmray.service").read_text(encoding="utf-8").splitlines()
    assert {"EnvironmentFile=-/etc/lmray/credentials.env", "OOMPolicy=continue"} <= set(lines)
