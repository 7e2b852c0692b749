"""The manifests of `cluster/kuberay/`, without a cluster. `tests/cluster` checks them against KubeRay's CRDs."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

import lmray
from tests.unit.cluster.manifests import (
    FOLDERS,
    KUBERAY,
    WITH_RAY,
    Manifest,
    bytes_of,
    clusters,
    composed,
    containers,
    of_kind,
)

pytestmark = pytest.mark.integration

ROOT = KUBERAY.parents[1]
SETUP = composed(KUBERAY / "setup")
RAY = next(
    line.strip().partition("==")[2]
    for line in (ROOT / "constraints.txt").read_text().splitlines()
    if line[:5] == "ray=="
)


@pytest.fixture(params=WITH_RAY)
def applied(request) -> list[Manifest]:
    return composed(KUBERAY / request.param)


def groups(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    return [cluster["headGroupSpec"], *cluster["workerGroupSpecs"]]


def test_kubernetes_knows_every_field():
    manifests = [one for folder in FOLDERS for one in composed(KUBERAY / folder)]
    specs = [group["template"]["spec"] for cluster in clusters(manifests) for group in groups(cluster)]
    manifests += [{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": spec} for spec in specs]
    for one in {repr(one): one for one in manifests}.values():
        if not one["apiVersion"].startswith(("ray.io/", "monitoring.coreos.com/")):
            kubernetes_validate.validate(one, kubernetes_validate.latest_version(), strict=True)


@pytest.mark.parametrize("folder", FOLDERS)
def test_kustomize_composes_the_same(folder):
    if shutil.which("kubectl") is None:
        pytest.skip("there is no kubectl")
    told = subprocess.run(["kubectl", "kustomize", KUBERAY / folder], capture_output=True, text=True, check=True).stdout

    def sorted_by_name(manifests: list[Manifest]) -> list[Manifest]:
        return sorted(manifests, key=lambda one: (one["kind"], one["metadata"]["name"]))

    assert sorted_by_name(list(yaml.safe_load_all(told))) == sorted_by_name(composed(KUBERAY / folder))


def test_overlays_have_their_groups():
    names = {
        folder: [one["groupName"] for one in clusters(composed(KUBERAY / folder))[0]["workerGroupSpecs"]]
        for folder in ("cpu", "gpu")
    }
    assert names == {"cpu": ["cpu"], "gpu": ["cpu", "gpu"]}


@pytest.mark.parametrize("folder", [name for name in FOLDERS if name != "setup"])
def test_deleting_an_overlay_deletes_nothing_of_the_setup(folder):
    names = {(one["kind"], one["metadata"]["name"]) for one in composed(KUBERAY / folder)}
    assert not names & {(one["kind"], one["metadata"]["name"]) for one in SETUP}
    assert not {kind for kind, _ in names} & {"Namespace", "PersistentVolumeClaim"}


@pytest.mark.parametrize("folder", ["job", "service", "ha-service"])
def test_a_job_or_an_endpoint_leaves_the_cluster_alone(folder):
    """It may be another overlay's, with other pods."""
    assert "RayCluster" not in {one["kind"] for one in composed(KUBERAY / folder)}


def test_pods_are_as_a_restricted_namespace_asks(applied):
    assert of_kind(SETUP, "Namespace")["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    for cluster in clusters(applied):
        assert cluster["autoscalerOptions"]["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        for group in groups(cluster):
            pod = group["template"]["spec"]
            assert pod["securityContext"]["runAsNonRoot"] and pod["securityContext"]["seccompProfile"]
            for one in pod["containers"]:
                assert one["securityContext"] == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def test_pods_keep_their_memory_and_share_the_store(applied):
    claim = of_kind(SETUP, "PersistentVolumeClaim")
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    for group in [group for cluster in clusters(applied) for group in groups(cluster)]:
        pod = group["template"]["spec"]
        (ray,) = pod["containers"]
        requests = dict(ray["resources"]["requests"])
        assert requests.pop("ephemeral-storage") and requests == ray["resources"]["limits"]
        volumes = {one["name"]: one for one in pod["volumes"]}
        paths = {one["mountPath"]: volumes[one["name"]] for one in ray["volumeMounts"]}
        variables = {one["name"]: one["value"] for one in ray["env"]}
        assert paths[variables["LMRAY_STORE"]]["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
        assert Path(variables["LMRAY_CACHE"]).parent == Path(variables["LMRAY_STORE"])
        assert paths[variables["TMPDIR"]]["emptyDir"] == {} and variables["RAY_TMPDIR"] == "/tmp"
        assert not any("subPath" in one for one in ray["volumeMounts"]), "the keys would never be updated"
        shared = bytes_of(paths["/dev/shm"]["emptyDir"]["sizeLimit"])
        assert (
            int(group["rayStartParams"]["object-store-memory"])
            < shared
            < bytes_of(ray["resources"]["limits"]["memory"])
        )


def test_every_pod_gets_the_secret_of_the_first_steps_and_starts_without_it(applied):
    steps = (KUBERAY.parent / "README.md").read_text(encoding="utf-8")
    (name,) = re.findall(r"create secret generic (\S+) --from-file=HF_TOKEN=", steps)
    for container in containers(applied):
        assert container["envFrom"] == [{"secretRef": {"name": name, "optional": True}}]


def test_kueue_is_told_that_the_job_autoscales():
    job = of_kind(composed(KUBERAY / "job"), "RayJob")
    assert job["metadata"]["annotations"]["kueue.x-k8s.io/elastic-job"] == "true"


def test_a_worker_has_time_to_save(applied):
    for group in [group for cluster in clusters(applied) for group in cluster["workerGroupSpecs"]]:
        pod = group["template"]["spec"]
        script = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][-1]
        given, waited = re.search(r"--deadline-remaining-seconds (\d+).*\{1\.\.(\d+)\}", script).groups()  # type: ignore[union-attr]
        assert int(given) == int(waited) < pod["terminationGracePeriodSeconds"]


def test_the_head_is_protected_and_finds_redis():
    redis = composed(KUBERAY / "redis")
    service, (server,) = of_kind(redis, "Service"), containers(redis)
    for folder in ("ha-cluster", "ha-service"):
        manifests = composed(KUBERAY / folder)
        (cluster,) = clusters(manifests)
        options = cluster["gcsFaultToleranceOptions"]
        assert options["redisAddress"] == f"{service['metadata']['name']}:{service['spec']['ports'][0]['port']}"
        assert options["redisPassword"]["valueFrom"] == server["env"][0]["valueFrom"]
        labels = cluster["headGroupSpec"]["template"].get("metadata", {}).get("labels", {})
        labels |= {"ray.io/node-type": "head"}  # KubeRay sets these two
        if folder == "ha-cluster":
            labels["ray.io/cluster"] = of_kind(manifests, "RayCluster")["metadata"]["name"]
        assert of_kind(manifests, "PodDisruptionBudget")["spec"]["selector"]["matchLabels"] == labels


def test_the_gateway_selects_a_group_that_is_always_there():
    service = of_kind(composed(KUBERAY / "service"), "RayService")["spec"]
    (application,) = yaml.safe_load(service["serveConfigV2"])["applications"]
    assert "label_selector" not in str(application.get("deployments")), "Ray would build it on a worker pod"
    selector = application["args"]["http.gateways.label_selector"]
    (group,) = (one for one in groups(service["rayClusterConfig"]) if selector.items() <= one.get("labels", {}).items())
    assert group["minReplicas"] >= 1


def test_the_prometheus_rule_is_a_copy_of_the_alerts():
    alerts = yaml.safe_load((ROOT / "dashboards" / "alerts.yaml").read_text(encoding="utf-8"))
    manifests = composed(KUBERAY / "monitoring")
    assert of_kind(manifests, "PrometheusRule")["spec"] == alerts, "hint: the command in monitoring/rules.yaml"
    scrapes = [
        of_kind(manifests, "ScrapeConfig")["spec"],
        *of_kind(manifests, "PodMonitor")["spec"]["podMetricsEndpoints"],
    ]
    jobs = {
        one["replacement"] for scrape in scrapes for one in scrape["relabelings"] if one.get("targetLabel") == "job"
    }
    assert jobs == set(re.findall(r'job="(\w+)"', str(alerts)))


def test_ray_asks_for_a_token_and_lets_in_who_is_named(applied):
    assert all(cluster["authOptions"] == {"mode": "token"} for cluster in clusters(applied))
    policy = of_kind(SETUP, "NetworkPolicy")["spec"]
    assert policy["podSelector"] == {"matchLabels": {"ray.io/is-ray-node": "yes"}} and policy["policyTypes"] == [
        "Ingress"
    ]
    for rule in policy["ingress"]:
        assert rule["from"] and all(one.get("podSelector") or one["namespaceSelector"] for one in rule["from"])


def test_versions_are_those_that_lmray_is_tested_with(applied):
    assert {cluster["rayVersion"] for cluster in clusters(applied)} == {RAY}
    images = {one["image"] for one in containers(applied)}
    assert len(images) == 1 and images.pop().partition(":")[2].startswith(f"{lmray.__version__}-")


def test_the_job_and_the_endpoint_name_files_that_the_image_has():
    job = of_kind(composed(KUBERAY / "job"), "RayJob")["spec"]["entrypoint"]
    (endpoint,) = yaml.safe_load(of_kind(composed(KUBERAY / "service"), "RayService")["spec"]["serveConfigV2"])[
        "applications"
    ]
    changes = [f"{key}={value}" for key, value in endpoint["args"].items() if key != "job"]
    for path, overrides in ((job.split()[4], []), (endpoint["args"]["job"], changes)):
        lmray.load(ROOT / Path(path).relative_to("/opt/lmray"), *overrides)


@pytest.mark.parametrize("folder", WITH_RAY)
def test_only_a_long_lived_head_resumes_lost_jobs(folder):
    manifests = composed(KUBERAY / folder)
    (cluster,) = clusters(manifests)
    (head,) = cluster["headGroupSpec"]["template"]["spec"]["containers"]
    if not any(one["kind"] == "RayCluster" for one in manifests):
        assert "lifecycle" not in head
        return
    script = head["lifecycle"]["postStart"]["exec"]["command"][-1]
    assert "lmray jobs resume --lost" in script and script.endswith("&"), "a hook that waits keeps the pod unready"
    subprocess.run(["bash", "-n", "-c", script], check=True)
