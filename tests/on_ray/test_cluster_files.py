"""Ray's own parsing of the files in `cluster/`: KubeRay's autoscaler and `ray up`. No cluster needed."""

from __future__ import annotations

import re

import pytest
import yaml
from ray.autoscaler._private import util
from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr

from lmray.config.endpoint import Http
from lmray.on_ray.private import FALLBACK_PORT_VARIABLE
from lmray.on_ray.serve.proxy import SEND_TIMEOUT_VARIABLE, build_controller_environment
from tests.unit.cluster.manifests import KUBERAY, WITH_RAY, bytes_of, clusters, composed

ROOT = KUBERAY.parents[1]


@pytest.mark.parametrize("folder", WITH_RAY)
def test_autoscaler_sees_the_pods_resources(folder):
    (cluster,) = clusters(composed(KUBERAY / folder))
    made = {"metadata": {"name": "lmray", "namespace": "lmray"}, "spec": cluster}
    types = _derive_autoscaling_config_from_ray_cr(made)["available_node_types"]
    assert types["headgroup"]["resources"]["CPU"] == 0, "work would run beside the drivers of jobs"
    for group in cluster["workerGroupSpecs"]:
        limits = group["template"]["spec"]["containers"][0]["resources"]["limits"]
        seen = types[group["groupName"]]
        assert (seen["min_workers"], seen["max_workers"]) == (group["minReplicas"], group["maxReplicas"])
        assert seen["resources"]["CPU"] == int(limits["cpu"])
        assert seen["resources"]["memory"] == bytes_of(limits["memory"])
        assert seen["resources"].get("GPU", 0) == int(limits.get("nvidia.com/gpu", 0))


@pytest.mark.parametrize(("folder", "name"), [("gpu", "L4"), ("gpu-8x", "H100"), ("gpu-8x-rdma", "H100")])
def test_autoscaler_knows_the_gpus_of_an_empty_group(folder, name):
    (cluster,) = clusters(composed(KUBERAY / folder))
    made = {"metadata": {"name": "lmray", "namespace": "lmray"}, "spec": cluster}
    seen = _derive_autoscaling_config_from_ray_cr(made)["available_node_types"]["gpu"]
    assert seen["min_workers"] == 0 and seen["labels"]["ray.io/accelerator-type"] == name
    assert [one for one in seen["resources"] if one.startswith("accelerator_type:")] == [f"accelerator_type:{name}"]
    (product,) = cluster["workerGroupSpecs"][1]["template"]["spec"]["nodeSelector"].values()
    assert name in product.split("-"), "the pods would claim a GPU that their node may not have"


def test_terminating_pod_waits_only_for_workers():
    (cluster,) = clusters(composed(KUBERAY / "cpu"))
    (container,) = cluster["workerGroupSpecs"][0]["template"]["spec"]["containers"]
    (names,) = re.findall(r"workers='(.*?)'", container["lifecycle"]["preStop"]["exec"]["command"][-1])
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "lmray" / "on_ray").rglob("*.py"))
    actors = re.findall(r"^@ray\.remote.*\nclass (\w+)", source, re.MULTILINE)
    trials = re.findall(r'type\("(\w+)", \(\w+Trial,\)', source)
    tasks = re.findall(r"ray\.remote\(.*\)\((\w+)\)$", source, re.MULTILINE)
    assert actors and trials and tasks
    of_ray = ["RayTrainWorker", "ServeReplica:assistants:engine", "MapWorker(MapBatches(_GenerateActor))"]
    assert [one for one in (*actors, *trials, *tasks, *of_ray) if not re.match(names, one)] == []
    assert not any(re.match(names, one) for one in ("IDLE", "ProxyActor", "DashboardAgent", "RuntimeEnvAgent"))


def test_pods_have_the_environment_that_a_driver_gives_ray_serve():
    (cluster,) = clusters(composed(KUBERAY / "service"))
    wanted = build_controller_environment(Http(), use_haproxy=True) | {SEND_TIMEOUT_VARIABLE: "60"}
    del wanted[FALLBACK_PORT_VARIABLE]  # a pod has Ray's own to itself
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        variables = {one["name"]: one.get("value") for one in group["template"]["spec"]["containers"][0]["env"]}
        assert wanted.items() <= variables.items()


def test_ray_up_accepts_the_cluster_file(monkeypatch):
    monkeypatch.chdir(ROOT)  # it has a path relative to the root
    told = yaml.safe_load((ROOT / "cluster" / "machines" / "cluster.yaml").read_text(encoding="utf-8"))
    prepared = util.prepare_config(told)
    util.validate_config(prepared)
    (node,) = prepared["available_node_types"].values()
    assert node["min_workers"] == node["max_workers"] == len(told["provider"]["worker_ips"]) == 2
