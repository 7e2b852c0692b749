"""What `kubectl apply -k FOLDER` applies, composed as kustomize does it, of which this knows what `cluster/` uses:
resources, images, a namespace, JSON patches and copies of whole specs."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

KUBERAY = Path(__file__).parents[3] / "cluster" / "kuberay"
Manifest = dict[str, Any]
LEFT_OUT = "config.kubernetes.io/local-config"
FOLDERS = sorted(path.parent.name for path in KUBERAY.glob("*/kustomization.yaml") if path.parent.name != "base")
"""All that a user applies."""
WITH_RAY = [name for name in FOLDERS if name not in ("setup", "redis", "monitoring")]
KNOWN = {"resources", "images", "namespace", "patches", "replacements"}


def composed(folder: Path) -> list[Manifest]:
    """The manifests of `folder`, in the order of its resources."""
    told = yaml.safe_load((folder / "kustomization.yaml").read_text(encoding="utf-8"))
    assert set(told) <= KNOWN, f"{folder.name}: compose {set(told) - KNOWN} here, too"
    found = [one for name in told["resources"] for one in _resource(folder / name)]
    for patch in told.get("patches", ()):
        for one in [one for one in found if _is_target(one, patch["target"])]:
            _patch(one, yaml.safe_load(patch["patch"]))
    for one in found:
        if one["kind"] == "Namespace":
            continue
        one["metadata"]["namespace"] = told.get("namespace", one["metadata"].get("namespace"))
    for container in containers(found):
        for image in told.get("images", ()):
            if container["image"] == image["name"]:
                container["image"] = f"{image['newName']}:{image['newTag']}"
    for one in told.get("replacements", ()):
        _copy(found, one)
    return [one for one in found if LEFT_OUT not in one["metadata"].get("annotations", {})]


def of_kind(manifests: list[Manifest], kind: str) -> Manifest:
    (found,) = (one for one in manifests if one["kind"] == kind)
    return found


def containers(tree: Any) -> Iterator[dict[str, Any]]:
    """Every container below `tree`."""
    if isinstance(tree, dict):
        yield from tree.get("containers", ())
        tree = list(tree.values())
    if isinstance(tree, list):
        for one in tree:
            yield from containers(one)


def clusters(manifests: list[Manifest]) -> list[dict[str, Any]]:
    """The spec of every Ray cluster among `manifests`."""
    field = {"RayCluster": None, "RayJob": "rayClusterSpec", "RayService": "rayClusterConfig"}
    found = [(one["spec"], field[one["kind"]]) for one in manifests if one["kind"] in field]
    return [spec[name] if name else spec for spec, name in found]


def bytes_of(quantity: str) -> int:
    number, unit = re.fullmatch(r"(\d+)(Gi|Mi)", quantity).groups()  # type: ignore[union-attr]
    return int(number) * {"Gi": 2**30, "Mi": 2**20}[unit]


def _is_target(manifest: Manifest, target: dict[str, str]) -> bool:
    return target.items() <= {"kind": manifest["kind"], "group": manifest["apiVersion"].partition("/")[0]}.items()


def _resource(path: Path) -> list[Manifest]:
    if path.is_dir():
        return composed(path)
    # A copy, for aliases of YAML give one object in many places.
    return [_unshared(one) for one in yaml.safe_load_all(path.read_text(encoding="utf-8"))]


def _unshared(tree: Any) -> Any:
    if isinstance(tree, dict):
        return {key: _unshared(value) for key, value in tree.items()}
    return [_unshared(one) for one in tree] if isinstance(tree, list) else tree


def _patch(manifest: Manifest, operations: list[dict[str, Any]]) -> None:
    for one in operations:
        *way, last = [int(part) if part.isdigit() else part.replace("~1", "/") for part in one["path"].split("/")[1:]]
        place: Any = manifest
        for part in way:
            place = place[part]
        if one["op"] == "test":
            assert place[last] == one["value"], f"{one['path']} is {place[last]}"
        elif one["op"] == "remove":
            del place[last]
        elif (one["op"], last) == ("add", "-"):
            place.append(one["value"])
        else:
            assert one["op"] == ("replace" if last in place else "add"), one
            place[last] = one["value"]


def _copy(manifests: list[Manifest], told: dict[str, Any]) -> None:
    source = of_kind(manifests, told["source"]["kind"])[told["source"]["fieldPath"]]
    for target in told["targets"]:
        for path in target["fieldPaths"]:
            head, last = path.split(".")
            of_kind(manifests, target["select"]["kind"])[head][last] = copy.deepcopy(source)
