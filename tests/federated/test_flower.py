"""A cross-organization federation on this machine: a Flower server and sites as processes, over TLS, with failures.

Needs `flwr`, which conflicts with the versions of other tests: `make test-flower` gives it its own environment.
"""

from __future__ import annotations

import datetime
import ipaddress
import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

pytest.importorskip("flwr", reason="needs flwr, in a separate environment: `make test-flower` makes one")

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lmray.config import Document, decode
from lmray.federate.prepare import prepare_federation
from lmray.federate.program import run_federation
from lmray.job import FederateJob
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from tests.unit.federate.conftest import MACHINE, LocalSites

NAMES = ("north", "east", "south", "west")
TOOLS = Path(sys.executable).parent
TIMEOUT_S = 900.0
"""Flower starts a process for every message, and a round of secure aggregation has several for each site."""
pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)


def write_certificate(folder: Path) -> dict[str, str]:
    """Writes a self-signed certificate for localhost."""
    key, name = (
        ec.generate_private_key(ec.SECP256R1()),
        x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "here")]),
    )
    now = datetime.datetime.now(datetime.UTC)
    names = x509.SubjectAlternativeName([x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(now).not_valid_after(now + datetime.timedelta(days=1))
    builder = builder.add_extension(names, False).add_extension(x509.BasicConstraints(ca=True, path_length=0), True)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (folder / "key.pem").write_bytes(private)
    (folder / "ca.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return {
        "certfile": str(folder / "ca.pem"),
        "keyfile": str(folder / "key.pem"),
        "ca-certfile": str(folder / "ca.pem"),
    }


class Federation:
    """A server and its sites, each in its own process group."""

    def __init__(self, folder: Path):
        self.folder, self.running = folder, {}
        with socket.socket() as one:
            one.bind(("127.0.0.1", 0))
            self.port = one.getsockname()[1]
        self.tls = write_certificate(folder)
        self.variables = {**os.environ, "PATH": f"{TOOLS}:{os.environ['PATH']}", "FLWR_TELEMETRY_ENABLED": "0"}
        self.variables |= {
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
            "HOME": str(folder),
            "FLWR_HOME": str(folder / "flower"),
        }
        self.variables |= {"LMRAY_CACHE": str(folder / "cache"), "LMRAY_STORE": str(folder / "store")}

    def start(self, name: str, *command: str) -> None:
        log = open(self.folder / f"{name}.log", "ab")  # noqa: SIM115
        self.running[name] = subprocess.Popen(
            command, env=self.variables, cwd=self.folder, stdout=log, stderr=log, start_new_session=True
        )

    def server(self, registered: tuple[str, ...] = NAMES) -> None:
        tls = [word for name, path in self.tls.items() for word in (f"--ssl-{name}", path)]
        database = ["--database", str(self.folder / "flower.db"), "--disable-runtime-dependency-installation"]
        options = ["--port", str(self.port), "--enable-supernode-auth", *tls, *database]
        self.start("server", str(TOOLS / "flower-superlink"), *options)
        for name in registered:
            poll_until(lambda name=name: self.register(name) == 0, f"server that takes the key of {name}")

    def register(self, name: str) -> int:
        """Registers a site's key under its name, and returns the exit code."""
        facts = {"address": f"127.0.0.1:{self.port}", "root-certificates": str(self.folder / "ca.pem")}
        lines = ["[superlink.here]", *(f"{key} = {json.dumps(value)}" for key, value in facts.items())]
        (self.folder / "flower").mkdir(exist_ok=True)
        (self.folder / "flower" / "config.toml").write_text("\n".join(lines) + "\n")
        command = [str(TOOLS / "flwr"), "supernode", "register", f"{name}.pub", "here", "--name", name]
        return subprocess.run(command, env=self.variables, cwd=self.folder, capture_output=True).returncode

    def site(self, name: str) -> None:
        self.start(name, sys.executable, "-m", "lmray", "site", f"{name}.yaml")

    def kill(self, name: str) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.running[name].pid, signal.SIGKILL)
        self.running.pop(name).wait()

    def log(self, name: str) -> str:
        path = self.folder / f"{name}.log"
        return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""


@pytest.fixture
def federation(tmp_path):
    started = Federation(tmp_path)
    model = tiny_model_folder(tmp_path / "model")
    link, rows = {"address": f"127.0.0.1:{started.port}", "root_certificates": "ca.pem"}, tiny_rows(96)
    for at, name in enumerate(NAMES):
        write_jsonl(tmp_path / f"{name}.jsonl", rows[at :: len(NAMES)])
        policy = {"site": {"name": name, "data": [{"source": f"{name}.jsonl"}]}, "storage": f"store-{name}"}
        policy |= {"superlink": link, "private_key": name, "agrees": {"models": [str(model)], "max_rounds": 4}}
        subprocess.run(["ssh-keygen", "-q", "-t", "ecdsa", "-b", "384", "-N", "", "-f", tmp_path / name], check=True)
        (tmp_path / f"{name}.yaml").write_text(yaml.safe_dump(policy))
    trained = {
        "name": "job",
        "model": {"source": str(model), "dtype": "float32"},
        "data": {"eval": {"split": 0.25, "by": "topic"}, "max_length": 256},
        "method": "sft",
        "adapter": {"name": "lora", "r": 4, "lora_alpha": 8},
        "sharding": "single",
        "train": {"per_device_train_batch_size": 4, "learning_rate": 0.01},
        "output": {"artifact": "across"},
    }
    job = {"kind": "federate", "name": "across", "superlink": link, "job": trained, "rounds": 3, "local_steps": 2}
    job |= {"sites": [{"name": name} for name in NAMES], "plan": None, "protect": {"patience": None}}
    (tmp_path / "across.yaml").write_text(yaml.safe_dump(job))
    yield started
    for name in [*started.running]:
        started.kill(name)


def poll_until(condition, what: str) -> None:
    """Polls `condition`, because other processes cannot notify this one."""
    end = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < end, f"no {what}"
        time.sleep(0.5)


def read_rounds(folder: Path) -> list[dict]:
    return [json.loads(path.read_text()) for path in sorted(folder.glob("rounds/*/round.json"))]


def test_federation_survives_site_and_server_restarts(federation):
    federation.server()
    for name in NAMES:
        federation.site(name)
    run = federation.folder / "store" / "runs" / "across"
    federation.start("run", sys.executable, "-m", "lmray", "run", "across.yaml")
    poll_until(lambda: len(read_rounds(run)) >= 1, "first round")
    federation.kill("west")
    federation.site("west")
    poll_until(lambda: len(read_rounds(run)) >= 2, "second round")
    federation.kill("server")
    federation.server(registered=())
    assert federation.running["run"].wait(TIMEOUT_S) == 0, federation.log("run")[-3000:]
    found = read_rounds(run)
    assert len(found) == 3 and (run / "result.json").is_file()
    assert all(one["sites"][name]["state"] == "counted" for one in found for name in NAMES[:3])
    assert found[-1]["loss"] < found[0]["loss"]
    sent = {path.suffix for path in run.rglob("*") if path.is_file()}
    assert sent <= {".json", ".safetensors", ".yaml", ".html", ".png", ".jinja", ".lock", ""}


def test_only_sites_with_registered_keys_connect(federation):
    """North has no key, and that of west is not registered."""
    policy = yaml.safe_load((federation.folder / "north.yaml").read_text()) | {"private_key": None}
    (federation.folder / "north.yaml").write_text(yaml.safe_dump(policy))
    federation.server(registered=NAMES[1:3])
    for name in NAMES:
        federation.site(name)
    poll_until(lambda: federation.running["north"].poll() is not None, "refusal of a site without a key")
    poll_until(lambda: federation.running["west"].poll() is not None, "refusal of an unknown key")
    job = yaml.safe_load((federation.folder / "across.yaml").read_text())
    job |= {"sites": [{"name": name} for name in NAMES[1:3]], "rounds": 1}
    (federation.folder / "across.yaml").write_text(yaml.safe_dump(job))
    federation.start("run", sys.executable, "-m", "lmray", "run", "across.yaml")
    assert federation.running["run"].wait(TIMEOUT_S) == 0, federation.log("run")[-3000:]
    (found,) = read_rounds(federation.folder / "store" / "runs" / "across")
    assert {name: part["state"] for name, part in found["sites"].items()} == {"east": "counted", "south": "counted"}


def test_secure_aggregation_matches_plain_aggregation(federation):
    job = yaml.safe_load((federation.folder / "across.yaml").read_text())
    job |= {"aggregator": "ffa", "rounds": 2, "protect": {"patience": None, "max_norm_ratio": None, "tolerance": None}}
    job["job"]["adapter"]["freeze_a"] = True
    sites = [{"name": name, "data": [{"source": str(federation.folder / f"{name}.jsonl")}]} for name in NAMES]
    seen = job | {"superlink": None, "sites": sites, "name": "here", "storage": str(federation.folder / "store")}
    job["protect"]["secure_aggregation"] = True
    (federation.folder / "across.yaml").write_text(yaml.safe_dump(job))
    federation.server()
    for name in NAMES:
        federation.site(name)
    federation.start("run", sys.executable, "-m", "lmray", "run", "across.yaml")
    run = federation.folder / "store" / "runs" / "across"
    poll_until(lambda: read_rounds(run) or federation.running["run"].poll() is not None, "first round")
    assert federation.running["run"].wait(TIMEOUT_S) == 0, federation.log("run")[-3000:]
    assert all(one["sites"][name]["state"] == "counted" for one in read_rounds(run) for name in NAMES)
    assert not [path for name in NAMES for path in run.rglob(f"{name}*")]
    seen["protect"] = {**job["protect"], "secure_aggregation": False}
    here = decode(FederateJob, Document("here", seen))
    (federation.folder / "store" / "runs" / "here").mkdir(parents=True)
    run_federation(here, LocalSites(here), prepare_federation(here, [MACHINE]))
    one, other = (
        load_file(federation.folder / "store" / "runs" / name / "adapter" / "adapter_model.safetensors")
        for name in ("across", "here")
    )
    assert one.keys() == other.keys() and all(torch.allclose(one[name], other[name], atol=2e-3) for name in one)


def test_flower_rounds_match_local_rounds_bitwise(federation):
    federation.server()
    for name in NAMES:
        federation.site(name)
    subprocess.run(
        [sys.executable, "-m", "lmray", "run", "across.yaml", "rounds=2"],
        env=federation.variables,
        cwd=federation.folder,
        check=True,
    )
    job = yaml.safe_load((federation.folder / "across.yaml").read_text())
    sites = [{"name": name, "data": [{"source": str(federation.folder / f"{name}.jsonl")}]} for name in NAMES]
    job |= {"superlink": None, "sites": sites, "name": "here", "rounds": 2, "storage": str(federation.folder / "store")}
    here = decode(FederateJob, Document("here", job))
    (federation.folder / "store" / "runs" / "here").mkdir(parents=True)
    run_federation(here, LocalSites(here), prepare_federation(here, [MACHINE]))
    one, other = (
        load_file(federation.folder / "store" / "runs" / name / "adapter" / "adapter_model.safetensors")
        for name in ("across", "here")
    )
    assert one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)
