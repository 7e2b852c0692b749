"""The overlays of `cluster/kuberay/` against a real kube-apiserver on loopback. No operator or kubelet runs.

`LMRAY_KUBERAY_CRDS` may name a folder with the CRDs of KubeRay and of the Prometheus Operator, as `GROUP_PLURAL.yaml`.
A kind that it lacks gets a CRD that accepts any field; its pods are still validated.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from lmray.testing.listening import free_port
from lmray.testing.waiting import wait_until
from tests.cluster.programs import require_program
from tests.unit.cluster.manifests import FOLDERS, KUBERAY, Manifest, clusters

pytestmark = pytest.mark.slow

CUSTOM_KINDS = {
    "RayCluster": "ray.io/v1",
    "RayJob": "ray.io/v1",
    "RayService": "ray.io/v1",
    "PodMonitor": "monitoring.coreos.com/v1",
    "PrometheusRule": "monitoring.coreos.com/v1",
    "ScrapeConfig": "monitoring.coreos.com/v1alpha1",
}
SETUP = ("namespace/lmray", "persistentvolumeclaim/store", "networkpolicy/ray")


@dataclass(frozen=True)
class Kubectl:
    """kubectl for the test's own server, whatever the user's kubeconfig names."""

    folder: Path

    def run(self, *arguments: Any, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
        own = [f"--kubeconfig={self.folder}/kubeconfig", f"--cache-dir={self.folder}/cache"]
        command = [require_program("kubectl"), *own, *map(str, arguments)]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120, check=False)

    def __call__(self, *arguments: Any, stdin: str | None = None) -> str:
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout


@contextmanager
def run_server(folder: Path, name: str, options: dict[str, Any]) -> Iterator[subprocess.Popen]:
    command = [require_program(name), *(f"--{key}={value}" for key, value in options.items())]
    with open(folder / f"{name}.log", "wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield process
        finally:
            process.kill()


def write_credentials(folder: Path, port: int) -> None:
    token, key = secrets.token_hex(16), rsa.generate_private_key(65537, 2048)
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    (folder / "accounts.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(folder / "apiserver.crt")}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": "lmray"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))


def read_crd(kind: str, api_version: str) -> str:
    """The real CRD if there is one, else a permissive one."""
    (group, version), plural = api_version.split("/"), f"{kind.lower()}s"
    if folder := os.environ.get("LMRAY_KUBERAY_CRDS"):
        path = Path(folder, f"{group}_{plural}.yaml")
        if group == "ray.io" or path.is_file():  # a mistyped folder must not pass as a strict check
            return path.read_text(encoding="utf-8")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
    spec["versions"] = [{"name": version, "served": True, "storage": True, "schema": schema}]
    head = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    return json.dumps({**head, "metadata": {"name": f"{plural}.{group}"}, "spec": spec})


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory) -> Iterator[Kubectl]:
    """A server with the CRDs, to which `setup` is applied."""
    folder, port = tmp_path_factory.mktemp("kubernetes"), free_port()
    clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    etcd = {"data-dir": folder / "etcd", "listen-client-urls": clients, "advertise-client-urls": clients}
    etcd |= {"listen-peer-urls": peers, "initial-advertise-peer-urls": peers, "initial-cluster": f"default={peers}"}
    server = {"etcd-servers": clients, "bind-address": "127.0.0.1", "secure-port": port, "cert-dir": folder}
    server |= {"advertise-address": "127.0.0.1", "endpoint-reconciler-type": "none"}
    server |= {"token-auth-file": folder / "tokens.csv", "service-cluster-ip-range": "10.0.0.0/24"}
    server |= {f"service-account-{name}-file": folder / "accounts.key" for name in ("key", "signing-key")}
    server |= {"service-account-issuer": "lmray-tests", "authorization-mode": "RBAC"}
    write_credentials(folder, port)
    kubectl = Kubectl(folder)
    with ExitStack() as stack:
        stack.enter_context(run_server(folder, "etcd", etcd))
        process = stack.enter_context(run_server(folder, "kube-apiserver", server))

        def is_ready() -> bool:
            assert process.poll() is None, (folder / "kube-apiserver.log").read_text()[-2000:]
            return kubectl.run("get", "--raw=/readyz").returncode == 0

        wait_until(is_ready, "kube-apiserver to be ready", timeout_s=120)
        for kind, api_version in CUSTOM_KINDS.items():
            kubectl("create", "-f", "-", stdin=read_crd(kind, api_version))
        kubectl("wait", "crd", "--all", "--for=condition=Established", "--timeout=60s")
        kubectl("apply", "-k", KUBERAY / "setup", "--validate=strict")
        kubectl("create", "serviceaccount", "default")  # in place of the controller manager
        yield kubectl


def make_pods(manifests: list[Manifest]) -> list[Manifest]:
    """A pod of every template, the head's with the autoscaler that KubeRay adds."""
    templates = [one["spec"]["template"] for one in manifests if one["kind"] == "StatefulSet"]
    for template in templates:
        template["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    for cluster in clusters(manifests):
        sidecar = {name: cluster["autoscalerOptions"][name] for name in ("resources", "securityContext")}
        head = cluster["headGroupSpec"]["template"]
        head["spec"]["containers"].append({"name": "autoscaler", "image": "lmray", **sidecar})
        templates += [head, *(group["template"] for group in cluster["workerGroupSpecs"])]
    return [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"pod-{index}"}, "spec": template["spec"]}
        for index, template in enumerate(templates)
    ]


def try_pods(kubectl: Kubectl, pods: list[Manifest]) -> subprocess.CompletedProcess[str]:
    return kubectl.run("create", "--dry-run=server", "--validate=strict", "-f", "-", stdin=yaml.safe_dump_all(pods))


def read_setup(kubectl: Kubectl) -> list[tuple[str, str | None]]:
    """Identity and deletion mark: with no controller running, a deleted namespace or claim stays, marked."""
    items = json.loads(kubectl("get", *SETUP, "-o", "json"))["items"]
    return [(one["metadata"]["uid"], one["metadata"].get("deletionTimestamp")) for one in items]


@pytest.mark.parametrize("folder", [name for name in FOLDERS if name != "setup"])
def test_an_overlay_applies_its_pods_are_admitted_and_deleting_it_leaves_the_store(kubectl, folder):
    before = read_setup(kubectl)
    applied = kubectl("apply", "-k", KUBERAY / folder, "--validate=strict", "-o", "name").split()
    pods = make_pods(list(yaml.safe_load_all(kubectl("kustomize", KUBERAY / folder))))
    assert applied and bool(pods) == (folder != "monitoring")
    if pods:
        tried = try_pods(kubectl, pods)
        assert (tried.returncode, tried.stderr) == (0, "")
    kubectl("delete", "-k", KUBERAY / folder, "--wait=false")
    assert read_setup(kubectl) == before and not any(deleted for _, deleted in before)
    assert kubectl("get", *applied, "--ignore-not-found", "-o", "name") == ""


def test_the_namespace_refuses_ipc_lock(kubectl):
    """As the page on RDMA says; it also shows that the pods above were checked."""
    *_, pod = make_pods(list(yaml.safe_load_all(kubectl("kustomize", KUBERAY / "gpu-8x-rdma"))))
    pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] = ["IPC_LOCK"]
    refusal = try_pods(kubectl, [pod]).stderr
    assert 'violates PodSecurity "restricted' in refusal and "IPC_LOCK" in refusal


def test_kuberays_crds_refuse_an_unknown_field(kubectl):
    if not os.environ.get("LMRAY_KUBERAY_CRDS"):
        pytest.skip("LMRAY_KUBERAY_CRDS names no folder with KubeRay's CRDs")
    mistyped = kubectl("kustomize", KUBERAY / "gpu").replace("minReplicas", "minReplica")
    tried = kubectl.run("apply", "--dry-run=server", "--validate=strict", "-f", "-", stdin=mistyped)
    assert tried.returncode and "minReplica" in tried.stderr
