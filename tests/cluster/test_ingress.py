"""The README's cluster commands through a real nginx, with TLS, a path prefix and a required header, before a real Ray
head. The head has two cores, so the jobs get few steps, and a tiny model under the name of the README's."""

from __future__ import annotations

import os
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.architecture.source import ROOT
from tests.certificates import make_certificate
from tests.cluster.nodes import choose_ports, make_environment, start_command, start_node
from tests.cluster.programs import require_program
from tests.e2e.test_gpu_day import README, read_cluster_blocks
from tests.e2e.test_tutorials import BASH, FENCE, publish_stand_in
from tests.on_ray.local import TOKEN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

LOGIN = "hunter2-of-the-login"
TIMEOUT_S = 600
OPTIONS = "--ca-bundle ../ca.pem --headers-file ../headers"
# Nothing here lets a WebSocket pass. `/small/` keeps nginx's default limit of 1 MiB.
NGINX = """
user root;  # the default's group may not exist; for other users than root, nginx ignores this
daemon off;
master_process off;
pid {root}/nginx.pid;
events {{}}
http {{
    log_format login '$status $request_method $uri $http_x_login';
    access_log {root}/access.log login;
    client_body_temp_path {root}/buffers;
    proxy_temp_path {root}/buffers;
    fastcgi_temp_path {root}/buffers;
    scgi_temp_path {root}/buffers;
    uwsgi_temp_path {root}/buffers;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate {root}/ca.pem;
        ssl_certificate_key {root}/key.pem;
        if ($http_x_login != "{login}") {{ return 403; }}
        proxy_set_header X-Login "";
        location /team/ray/ {{ client_max_body_size 100m; proxy_pass {dashboard}/; }}
        location /small/ {{ proxy_pass {dashboard}/; }}
    }}
}}
"""


class Company:
    """An ingress before a cluster, and a laptop that knows only the ingress."""

    def __init__(self, root: Path, nginx: str, dashboard: str, laptop: dict[str, str]):
        self.root = root
        self.laptop = laptop
        self.folder = root / "project"
        self.folder.mkdir()
        port = free_port()
        self.url = f"https://127.0.0.1:{port}/team/ray"

        make_certificate(root)
        (root / "headers").write_text(f"X-Login: {LOGIN}\n")
        (root / "nginx.conf").write_text(NGINX.format(root=root, port=port, login=LOGIN, dashboard=dashboard))
        self._command = [nginx, "-c", str(root / "nginx.conf"), "-e", "stderr"]

    def start_nginx(self):
        (self.root / "nginx.pid").unlink(missing_ok=True)
        self.nginx = subprocess.Popen(self._command)
        wait_until(lambda: (self.root / "nginx.pid").exists() or self.nginx.poll() is not None, "nginx")
        assert self.nginx.poll() is None

    def kill_nginx(self):
        self.nginx.kill()
        self.nginx.wait()

    def run(self, command, exit_code=0):
        """Types `command` on the laptop, and returns what it prints."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        done = subprocess.run([*BASH, command], cwd=self.folder, env=self.laptop, timeout=TIMEOUT_S, **streams)
        output = done.stdout.decode()
        print(f"$ {command}\n{output}", flush=True)
        assert done.returncode == exit_code, command
        assert LOGIN not in output
        return output

    def find_command(self, words):
        """The README's cluster command that begins with `words`, for this cluster."""
        (line,) = [line for line in read_cluster_blocks()[0] if line.startswith(words)]
        command = line.partition(" #")[0].strip()
        return command.replace("http://HOST:8265", self.url)


@pytest.fixture(scope="module")
def company(tmp_path_factory):
    nginx = require_program("nginx")
    root = tmp_path_factory.mktemp("ingress")
    publish_stand_in(root / "hub")
    shared = {"HF_HUB_CACHE": str(root / "hub"), "HF_HUB_OFFLINE": "1", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
    laptop = make_environment(root / "laptop") | shared | {"NO_PROXY": "127.0.0.1", "no_proxy": "127.0.0.1"}
    for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "LMRAY_STORE"):
        del laptop[name]

    ports = choose_ports()
    dashboard = f"http://127.0.0.1:{ports['dashboard-port']}"
    company = Company(root, nginx, dashboard, laptop)

    def has_started():
        log = (root / "head.log").read_text()
        assert head.poll() is None, log
        return "Ray runtime started" in log

    nodes = make_environment(root / "cluster") | shared
    nodes |= {"RAY_enable_worker_prestart": "0", "RAY_prestart_worker_first_driver": "0"}
    options = ["--head", "--num-cpus=2", "--num-gpus=0", *(f"--{name}={port}" for name, port in ports.items())]
    with start_node(options, nodes, root / "head.log") as head:
        company.start_nginx()
        try:
            wait_until(has_started, "the head")
            (Path(laptop["HOME"]) / "ray.token").write_text(TOKEN)
            yield company
        finally:
            company.kill_nginx()


def test_each_obstacle_names_its_remedy(company):
    connect = company.find_command("lmray connect")
    assert "--ca-bundle" in company.run(connect, exit_code=1)
    assert "--headers-file" in company.run(f"{connect} --ca-bundle ../ca.pem", exit_code=1)
    assert "get-auth-token" in company.run(f"lmray connect {company.url} {OPTIONS}", exit_code=1)
    assert "path prefix" in company.run(f"{connect} {OPTIONS}".replace("/team/ray", ""), exit_code=1)
    # The upload is lmray itself, which the head has only once the later tests have connected.
    assert "client_max_body_size" in company.run(f"{connect} {OPTIONS}".replace("/team/ray", "/small"), exit_code=1)
    assert "no cluster is saved" in company.run("lmray connect")


@pytest.fixture(scope="module")
def connected(company):
    """The laptop has the README's files, and has run its `lmray connect`."""
    (job,) = [block for language, block in FENCE.findall(README) if language == "yaml"]
    (company.folder / "job.yaml").write_text(job, encoding="utf-8")
    company.run(f"python {ROOT}/docs/tutorials/tickets.py > tickets.csv")

    access_log = company.root / "access.log"
    access_log.write_text("")
    company.run(f"{company.find_command('lmray connect')} {OPTIONS}")
    yield
    # A refused request could go unnoticed, because lmray skips a check that the dashboard does not answer.
    assert {line.split()[-1] for line in access_log.read_text().splitlines()} == {LOGIN}


@pytest.fixture(scope="module")
def followed(company, connected):
    """The output of the README's training. nginx dies while the job is followed, and returns."""
    command = f"{company.find_command('lmray submit job.yaml')} train.max_steps=2"
    log = company.root / "follow.log"
    with start_command([*BASH, f"cd {company.folder}; exec {command}"], company.laptop, log) as follow:

        def await_text(path, is_there):
            wait_until(lambda: is_there(path.read_text()) or follow.poll() is not None, path.name, timeout_s=TIMEOUT_S)
            assert follow.poll() is None, log.read_text()

        await_text(company.root / "access.log", lambda text: text.count("/api/jobs/big-") > 6)
        company.kill_nginx()
        await_text(log, lambda text: "trying again" in text)
        company.start_nginx()
        follow.wait(TIMEOUT_S)

    output = log.read_text()
    print(f"$ {command}\n{output}", flush=True)
    assert follow.returncode == 0
    return output


def test_a_followed_job_outlives_the_ingress(company, followed):
    assert "router@" in followed
    assert followed.count("step 2/2") == company.run("lmray jobs logs big").count("step 2/2") > 0


def test_a_model_is_promoted_and_exported(company, followed):
    company.run("lmray artifacts promote router production --force")  # it has trained for two steps
    company.run("lmray artifacts export router adapter --format peft")
    assert (company.folder / "adapter" / "adapter_model.safetensors").exists()


def test_a_download_in_parts(company, connected):
    content = os.urandom(3 * 2**20)  # a smaller file would come within the command's reply
    run = company.root / "cluster" / "store" / "runs" / "old"
    run.mkdir(parents=True)
    (run / "large.bin").write_bytes(content)
    company.run("lmray runs download old large.bin --out files")
    assert (company.folder / "files" / "large.bin").read_bytes() == content


def test_a_sweep_from_the_command_line_and_from_python(company, connected):
    company.run("lmray new sweep job.yaml > sweep.yaml")
    id = company.run(company.find_command("lmray submit sweep.yaml")).split()[-1]
    assert id in company.run("lmray jobs list --json")

    # Python finds the same submission, and ends it.
    lines = ["import lmray", "job = lmray.submit(lmray.load('sweep.yaml'), upload=True)", "job.stop()"]
    lines.append("print(*job.follow(), job.id, job.status())")
    assert f"{id} stopped" in company.run(shlex.join(["python", "-c", "; ".join(lines)]))


def test_an_endpoint(company, followed):
    company.run("lmray new serve > serve.yaml")
    port = free_port()
    company.run(f"{company.find_command('lmray submit serve.yaml')} http.port={port}")

    def is_ready():
        with suppress(httpx.HTTPError):
            return httpx.get(f"http://127.0.0.1:{port}/ready", trust_env=False).is_success

    wait_until(is_ready, "the endpoint", timeout_s=TIMEOUT_S)
    assert "endpoint" in company.run("lmray endpoints list")
    company.run("lmray endpoints stop endpoint")
