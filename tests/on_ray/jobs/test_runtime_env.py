"""One runtime environment for all that lmray submits."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from ray.runtime_env import RuntimeEnv

from lmray.cli import main
from lmray.errors import ConfigError
from lmray.on_ray.jobs import command, ray_queue, submission
from lmray.on_ray.jobs.resume import resume_job
from lmray.on_ray.jobs.tracking import select_runtime_env
from lmray.on_ray.private import JOB_CONFIG_VARIABLE
from lmray.on_ray.runtime_env import (
    FILE_VARIABLE,
    MAX_INLINE_BYTES,
    apply_runtime_env,
    load_runtime_env,
    resolve_runtime_env,
    use_runtime_env,
)
from lmray.on_ray.serve import remote
from lmray.scheduling.queue import Cluster, ResourceRequest
from lmray.store.storage.store import open_store
from lmray.store.storage.target import SavedCluster, save_cluster
from lmray.testing.jobs import tiny_job
from tests.architecture.cli_page import walk_commands

DEMO = str(Path(__file__).parents[3] / "configs" / "train" / "demo.yaml")
URL = "http://head:8265"
PODMAN = """#!{python}
# Runs the command of `podman run ... IMAGE` on this machine, with the variables of `--env`.
import os, sys
words = sys.argv[1:]
options, command = words[: words.index("own-image")], words[words.index("own-image") + 1 :]
for option, value in zip(options, options[1:]):
    if option == "--env" and "=" in value:  # a name alone passes on this process's value
        os.environ.update([value.split("=", 1)])
    if value.endswith(":/shared:Z"):
        command = [word.replace("/shared", value.split(":")[0]) for word in command[1:]]
os.execv(sys.executable, [sys.executable, *command])
"""


@pytest.fixture
def file(tmp_path):
    (tmp_path / "requirements.txt").write_text("peft==0.22\n")
    path = tmp_path / "env.yaml"
    path.write_text("pip: requirements.txt\nenv_vars: {TEAM: search}\nconfig: {setup_timeout_seconds: 800}\n")
    return path


@pytest.mark.parametrize("way", ["option", "variable", "saved"])
@pytest.mark.parametrize(
    "arguments",
    [["submit", DEMO], ["artifacts", "list"], ["gc"], ["jobs", "resume", "--lost"], ["endpoints", "stop", "a"]],
)
def test_each_way_to_a_cluster_brings_the_packages_and_lmray(file, monkeypatch, arguments, way):
    start_job = Mock(side_effect=SystemExit)
    for module in (command, submission, remote):
        monkeypatch.setattr(module, "connect", lambda address=None: Mock(list_jobs=list))
    for module in (command, submission):
        monkeypatch.setattr(module, "start_job", start_job)
    monkeypatch.setattr(submission, "query_dashboard", lambda client, path: None)
    monkeypatch.setattr(remote, "_find_managed_endpoint", Mock())
    monkeypatch.setattr(remote, "_list_jobs", lambda client: [])
    save_cluster(SavedCluster(URL, runtime_env=str(file) if way == "saved" else "overridden.yaml"))
    monkeypatch.setenv(FILE_VARIABLE, {"option": "overridden.yaml", "variable": str(file), "saved": ""}[way])
    option = ["--runtime-env", str(file)] if way == "option" else []

    with pytest.raises(SystemExit):
        main([*arguments, "--address", URL, *option])
    sent = start_job.call_args.kwargs["runtime_env"]
    assert sent["pip"]["packages"] == ["peft==0.22"] and Path(sent["py_modules"][0]).name == "lmray"
    assert sent["env_vars"]["TEAM"] == "search" and "LMRAY_ACTOR" in sent["env_vars"]


def test_every_command_with_an_address_takes_it_and_none_ignores_it(file, capsys):
    flags = {path: {flag for one in found.params for flag in one.opts} for path, found in walk_commands()}
    del flags["lmray connect"]  # its address is an argument
    assert [path for path in flags if ("--address" in flags[path]) != ("--runtime-env" in flags[path])] == ["lmray ui"]
    with pytest.raises(SystemExit, match="2"):
        main(["artifacts", "list", "--runtime-env", str(file)])
    assert "--address" in capsys.readouterr().err


def test_a_job_passes_on_what_the_user_gave_and_nothing_of_its_own(file, monkeypatch):
    given = load_runtime_env(file)
    _, own = apply_runtime_env(given, "", {"working_dir": "gcs://a.zip", "env_vars": {"LMRAY_CONFIRMED": "remove?"}})
    monkeypatch.setenv(JOB_CONFIG_VARIABLE, json.dumps({"runtime_env": own}))
    monkeypatch.setenv(FILE_VARIABLE, "that-of-the-head.yaml")
    expected = {"pip": given["pip"], "env_vars": {"TEAM": "search"}, "config": {"setup_timeout_seconds": 800}}
    assert resolve_runtime_env() == expected
    assert select_runtime_env(own)["config"] == expected["config"]
    assert resolve_runtime_env({}) == {}


def test_a_gateway_gives_its_packages_to_the_jobs_of_teams(monkeypatch):
    own = {"uv": ["own"], "env_vars": {"RAY_SERVE_ENABLE_HA_PROXY": "1"}}
    monkeypatch.setattr(ray_queue.ray, "get_runtime_context", lambda: Mock(runtime_env=own))
    monkeypatch.setattr(ray_queue, "read_autoscaler", lambda gcs: Cluster(()))
    monkeypatch.setattr(ray_queue, "list_live_nodes", list)
    queue = ray_queue.RayQueue()
    queue._gcs = Mock()
    queue._client = Mock()
    queue.submit(Mock(arguments=(), request=ResourceRequest(), placement="reserved"))
    sent = queue._client.submit_job.call_args.kwargs["runtime_env"]
    assert sent["uv"] == ["own"] and "RAY_SERVE_ENABLE_HA_PROXY" not in sent["env_vars"]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        (None, "cannot be read"),
        ("torch\npeft\n", "not a mapping"),
        ("pip: [hunter2hunter2", "not valid YAML"),
        ("pipp: [a]", "`pip`"),
        ("working_dir: .", "working_dir"),
        ("pip: missing.txt", "missing.txt"),
        ("pip: 3", "pip"),
        ("pip: ['-r base.txt']", "base.txt"),
        ("image_uri: [a]", "not text"),
        ("{pip: [a], image_uri: b}", "pip and image_uri"),
        ("pip: ['-r ${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/a.txt']", "working directory"),
        ("pip: ['a @ https://me:hunter2hunter2@index.example/a.whl']", "credential"),
        ("env_vars: {HF_TOKEN: hunter2hunter2}", "HF_TOKEN(.|\n)*Secret"),
        ("env_vars: {DEBUG: 1}", "str"),
    ],
)
def test_a_wrong_file_is_refused_without_showing_a_secret(tmp_path, text, found):
    if text is not None:
        (tmp_path / "env.yaml").write_text(text)
    with pytest.raises(ConfigError, match=found) as caught:
        load_runtime_env(tmp_path / "env.yaml")
    assert "env.yaml" in caught.value.where and "hunter2" not in str(caught.value)


def test_references_to_the_secrets_of_nodes_are_allowed():
    packages = [f"a @ https://{login}@index.example/a.whl" for login in ("${LOGIN}", "${NAME}:${PASSWORD}")]
    variables = {"HF_TOKEN": "${TEAM_TOKEN}", "HF_TOKEN_PATH": "/etc/team/hub-token"}
    loaded = load_runtime_env(RuntimeEnv(pip=packages, env_vars=variables))
    assert (loaded["pip"]["packages"], loaded["env_vars"]) == (packages, variables)


def test_files_reach_an_image_in_the_entrypoint_up_to_a_limit(tmp_path):
    folder = tmp_path / "sent"
    folder.mkdir()
    content = os.urandom(MAX_INLINE_BYTES - 2000)
    (folder / "質問").write_bytes(content)
    own = {"working_dir": str(folder), "py_modules": ["lmray"], "excludes": []}
    entrypoint, sent = apply_runtime_env({"image_uri": "own"}, "exec cat 質問", own)
    assert RuntimeEnv(**sent).image_uri() == "own"
    assert subprocess.check_output(entrypoint, shell=True, env={**os.environ, "TMPDIR": str(tmp_path)}) == content

    (folder / "more").write_bytes(os.urandom(4000))
    with pytest.raises(ConfigError, match="beside an image"):
        apply_runtime_env({"image_uri": "own"}, "", own)


def test_data_is_not_uploaded_beside_an_image(tiny_model, tiny_data, tmp_path, monkeypatch):
    monkeypatch.setattr(submission, "connect", lambda address: pytest.fail("it was submitted"))
    with pytest.raises(ConfigError, match="the job's data"):
        submission.submit(tiny_job(tiny_model, tiny_data, tmp_path), upload=True, runtime_env={"image_uri": "own"})


@pytest.fixture(scope="module")
def podman(tmp_path_factory):
    path = tmp_path_factory.mktemp("podman") / "podman"
    path.write_text(PODMAN.format(python=sys.executable))
    path.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(path.parent), prepend=os.pathsep)
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("no_token_of_other_tests")
def test_a_job_is_resumed_in_its_image_and_a_command_finds_its_run(
    podman, head, token, tiny_model, tiny_data, tmp_path
):
    store = str(tmp_path / "of-the-team")
    given = {"image_uri": "own-image", "env_vars": {"LMRAY_STORE": store}}
    late = tmp_path / "late.jsonl"
    job = tiny_job(tiny_model, late, store, train__max_steps=2, resources__cpus_per_worker=1)
    first = submission.submit(job, address=head.url, runtime_env=given)
    assert first.wait() == "failed" and late.name in first.logs()

    late.write_bytes(tiny_data.read_bytes())
    second = resume_job(first.id, open_store(store), head.url)
    assert second.result().status == "succeeded"
    assert (second.info().runtime_env or {})["image_uri"] == "own-image"
    with use_runtime_env(given):
        assert job.name in command.execute_command(["runs", "list"], head.url, show=print)["stdout"]


def test_references_to_the_nodes_secrets_are_accepted_and_kept_for_a_resume():
    variables = {"HF_TOKEN": "${TEAM_TOKEN}", "GOOGLE_APPLICATION_CREDENTIALS": "/etc/gcp/account.json"}
    loaded = load_runtime_env({"pip": ["a @ https://${NAME}:${WORD}@wheels.example/a.whl"], "env_vars": variables})
    stored = select_runtime_env(loaded)
    assert stored["pip"] == loaded["pip"] and stored["env_vars"]["HF_TOKEN"] == "${TEAM_TOKEN}"
