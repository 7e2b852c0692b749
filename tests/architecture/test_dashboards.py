"""Dashboards and alert rules query only metrics and labels that lmray exports, and code exports only listed ones."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.monitoring.monitor import STAT_READERS
from lmray.store.metrics.names import CLUSTER_METRICS, EXPORTED_TRAIN_METRICS, METRICS, SERVE_METRICS
from tests.architecture.source import ROOT, docstrings, name_of, python_files, tree_of

BOARDS = {
    path.stem: json.loads(path.read_text(encoding="utf-8")) for path in sorted((ROOT / "dashboards").glob("*.json"))
}
RULES = yaml.safe_load((ROOT / "dashboards" / "alerts.yaml").read_text(encoding="utf-8"))
NAME = re.compile(r"\b(?:ray_)?lmray_\w+")
KNOWN = SERVE_METRICS | {f"ray_{name}": metric for name, metric in CLUSTER_METRICS.items()}
"""As Prometheus knows them: Ray puts its name before those that it exports."""
FOREIGN = re.compile(r"\bup\{|\bray_(?:placement_groups|resources|serve_health_check_failures_total)\{")
"""Metrics of Prometheus and Ray, for what lmray's processes cannot report: that they are gone, or not there yet."""
ELSEWHERE = {"replica", "version", "measure", "evaluation", "target", "le"}
"""Labels of metrics that the gateway does not count itself."""
LABELS_OF = {"model", "key", "path", "status", "filter", "on", "kind", "action", *ELSEWHERE}
CLUSTER_LABELS = {"run", "kind", "state", "use"}
HISTOGRAM = ("_bucket", "_sum", "_count")


def panels(board: dict[str, Any]) -> list[dict[str, Any]]:
    return [panel for panel in board["panels"] if panel["type"] != "row"]


def expressions() -> list[str]:
    """All PromQL expressions."""
    asked = [target["expr"] for board in BOARDS.values() for panel in panels(board) for target in panel["targets"]]
    variables = [one for board in BOARDS.values() for one in board["templating"]["list"]]
    asked += [one["query"]["query"] for one in variables if one["type"] == "query"]
    return asked + [rule["expr"] for group in RULES["groups"] for rule in group["rules"]]


def labels_of(expression: str) -> set[str]:
    """Labels that are matched, grouped by, or listed."""
    matched = re.findall(r"(\w+)\s*(?:=~|!~|!=|=)\s*\"", expression)
    grouped = [one for group in re.findall(r"\bby \(([^)]*)\)", expression) for one in re.split(r",\s*", group)]
    return {*matched, *grouped, *re.findall(r"label_values\(\w+, (\w+)\)", expression)}


@pytest.mark.parametrize("expression", expressions())
def test_queried_metrics_and_labels_exist(expression):
    names = set(NAME.findall(expression))
    assert names or FOREIGN.search(expression)
    for name in names:
        if name.startswith("ray_"):
            assert name in KNOWN, f"{name} is not in lmray/store/metrics/names.py"
            assert labels_of(expression) <= CLUSTER_LABELS
            continue
        plain = next((name.removesuffix(end) for end in HISTOGRAM if name.endswith(end)), name)
        assert plain in SERVE_METRICS, f"{name} is not in lmray/store/metrics/names.py"
        assert (plain != name) == (SERVE_METRICS[plain].unit == "s"), (
            f"{name}: histograms are told as buckets, sum and count"
        )
        asks_change = any(one in expression for one in ("rate(", "increase(", "label_values("))
        assert asks_change or not name.endswith("_total"), f"{name}: a counter, of which only the change says something"
        assert labels_of(expression) <= LABELS_OF | {"instance"}
    assert all(expression.count(one) == expression.count(other) for one, other in ("()", "{}", "[]"))


def test_every_metric_is_shown_somewhere():
    asked = "\n".join(expressions())
    assert [name for name in KNOWN if name not in asked] == []


@pytest.mark.parametrize("name", BOARDS)
def test_the_board_is_one_that_grafana_can_load(name):
    board = BOARDS[name]
    assert {"title", "panels", "templating", "schemaVersion", "time"} <= set(board) and board["uid"] == f"lmray-{name}"
    ids = [panel["id"] for panel in board["panels"]]
    assert len(set(ids)) == len(ids)
    taken: set[tuple[int, int]] = set()
    for panel in board["panels"]:
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert place["x"] + place["w"] <= 24 and not cells & taken, f"{panel['title']} lies over another panel"
        taken |= cells
    for panel in panels(board):
        assert panel["title"] and panel["targets"] and panel["fieldConfig"]["defaults"]["unit"]
        assert all(target["datasource"]["uid"] == "${datasource}" for target in panel["targets"])
        assert [target["refId"] for target in panel["targets"]] == list("ABCDEFG"[: len(panel["targets"])])
    variables = set(re.findall(r"\$(\w+)|\$\{(\w+)\}", json.dumps(board)))
    known = {one["name"] for one in board["templating"]["list"]} | {"__rate_interval", "__all"}
    assert {one or other for one, other in variables} <= known


def test_every_rule_says_what_is_wrong():
    rules = [rule for group in RULES["groups"] for rule in group["rules"]]
    assert len({rule["alert"] for rule in rules}) == len(rules)
    for rule in rules:
        assert rule["labels"]["severity"] in ("warning", "critical") and rule["annotations"]["summary"]
        used = set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"]))
        grouped = labels_of(rule["expr"])
        assert "by (" not in rule["expr"] or used <= grouped


def list_exported(tree: ast.Module) -> Iterator[str]:
    """Names of the Prometheus metrics in `tree`."""
    prose = docstrings(tree)
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in prose:
            yield from re.findall(r"\blmray_(?:serve|train|sweep|jobs|gpus)\w*", node.value)


@pytest.mark.integration
def test_code_exports_exactly_the_listed_metrics():
    files = [path for path in python_files("lmray") if name_of(path) != "lmray/store/metrics/names.py"]
    found = {name for path in files for name in list_exported(tree_of(path))}
    assert found == set(SERVE_METRICS) | set(CLUSTER_METRICS) - {
        f"lmray_{name.replace('.', '_')}" for name in EXPORTED_TRAIN_METRICS
    }
    assert set(STAT_READERS) < found and not set(KNOWN) & set(METRICS)


def test_every_endpoint_metric_has_help():
    for name, metric in KNOWN.items():
        assert NAME.fullmatch(name) and metric.help.endswith(".") and metric.better in ("", "min", "max"), name


def test_labels_are_those_that_metrics_have():
    labels = {label for one in vars(GatewayMetrics()).values() for label in getattr(one, "_labelnames", ())}
    assert labels | ELSEWHERE == LABELS_OF


def test_the_rule_sees_a_label_and_a_metric_that_are_not_there():
    expression = 'sum by (modell) (rate(lmray_serve_request_total{stat="200"}[5m]))'
    assert labels_of(expression) == {"modell", "stat"}
    assert [name for name in NAME.findall(expression) if name not in SERVE_METRICS] == ["lmray_serve_request_total"]
