"""The alert rules under promtool: they parse, fire on the faults they are for, and stay quiet otherwise."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.cluster.programs import require_program

pytestmark = pytest.mark.slow

ALERTS = Path(__file__).parents[2] / "dashboards" / "alerts.yaml"
MINUTES = 400
ENDPOINT, RAY = 'up{job="lmray",instance="e"}', 'up{job="ray",instance="head"}'
REPLICAS, RUNNING = 'lmray_serve_replicas{instance="e"}', 'lmray_serve_running_requests{instance="e",model="m"}'
OK, FAILED = (f'lmray_serve_requests_total{{instance="e",model="m",status="{status}"}}' for status in (200, 503))
FAST, ALL = (f'lmray_serve_time_to_first_token_seconds_bucket{{model="m",le="{le}"}}' for le in ("1", "+Inf"))
SLOW = 'lmray_serve_time_to_first_token_seconds_bucket{model="m",le="30"}'
CRASHES = 'ray_serve_health_check_failures_total{application="a",deployment="engine",replica="r"}'
PENDING = 'ray_placement_groups{instance="head",State="PENDING"}'
STEP, LOSS, EVAL = (f'ray_lmray_{name}{{run="r"}}' for name in ("train_step", "train_loss", "eval_loss"))
ENDED = 'ray_lmray_jobs_ended_total{kind="train",state="failed"}'
HEALTHY = {
    ENDPOINT: f"1x{MINUTES}",
    RAY: f"1x{MINUTES}",
    REPLICAS: f"1x{MINUTES}",
    RUNNING: f"2x{MINUTES}",
    **dict.fromkeys((OK, FAST, SLOW, ALL), f"0+60x{MINUTES}"),
    'ray_placement_groups{instance="head",State="CREATED"}': f"1x{MINUTES}",
    'ray_lmray_jobs{run="r",kind="train",state="running"}': f"1x{MINUTES}",
    STEP: f"0+1x{MINUTES}",
    LOSS: f"2x{MINUTES}",
    EVAL: f"2x{MINUTES}",
}
"""Series with a sample a minute, in promtool's notation."""
CASES: dict[str, tuple[dict[str, str], int, list[str]]] = {
    "healthy": ({}, 390, []),
    "dead endpoint": ({ENDPOINT: "1x5 0x9"}, 9, ["LmrayEndpointDown"]),
    "one missed scrape": ({ENDPOINT: "1x5 0 1x9"}, 6, []),
    "requests without a replica": ({REPLICAS: "0x20"}, 15, ["LmrayNoReplicas"]),
    "scaled to zero": ({REPLICAS: "0x20", RUNNING: "0x20"}, 15, []),
    "refusals without a replica": (
        {REPLICAS: "0x20", RUNNING: "0x20", FAILED: "0+9x20"},
        15,
        ["LmrayNoReplicas", "LmrayErrors"],
    ),
    "first engine crash": ({CRASHES: "_x20 1x40"}, 22, ["LmrayEngineEnded"]),
    "another engine crash": ({CRASHES: "1x20 2x40"}, 25, ["LmrayEngineEnded"]),
    "old engine crash": ({CRASHES: "_x20 1x40"}, 40, []),
    "slow first tokens": ({FAST: "0x30"}, 25, ["LmraySlowFirstToken"]),
    "small KV cache": ({'lmray_serve_preemptions_total{replica="r"}': "0+60x30"}, 25, ["LmrayBlocksRunOut"]),
    "bad adapter": ({"lmray_serve_adapter_cache_failures_total": "0x5 1x5"}, 9, ["LmrayAdapterCannotBeLoaded"]),
    "drift": ({"lmray_serve_drift_alert": "1x5"}, 1, ["LmrayDrift"]),
    "regression": ({"lmray_serve_evaluation_worse": "1x5"}, 1, ["LmrayGotWorse"]),
    "overdue evaluation": ({"lmray_serve_evaluation_due": f"1x{MINUTES}"}, 370, ["LmrayNotEvaluated"]),
    "all pods gone": ({RAY: "1x5 stale"}, 15, ["LmrayRayDown"]),
    "dead worker": ({'up{job="ray",instance="worker"}': "1x5 0x20"}, 15, ["LmrayRayNodeDown"]),
    "no node comes": ({PENDING: "1x30"}, 20, ["LmrayWaitingForNodes"]),
    "a node comes in time": ({PENDING: "1x10 0x20"}, 20, []),
    "stalled run": ({STEP: "7x60"}, 45, ["LmrayRunStandsStill"]),
    "infinite loss": ({LOSS: "2 Inf Inf"}, 2, ["LmrayLossNotFinite"]),
    "NaN loss": ({LOSS: "2 NaN NaN"}, 2, ["LmrayLossNotFinite"]),
    "overfitting": ({EVAL: "2x5 3x60"}, 45, ["LmrayLossRises"]),
    "queued job": ({'ray_lmray_jobs{run="q",kind="train",state="waiting"}': "1x90"}, 70, ["LmrayJobWaits"]),
    "failed job": ({ENDED: "_x20 1x20"}, 22, ["LmrayJobFailed"]),
}
"""Changes to the healthy series, the minute to look at, and all alerts that fire then."""


def run_promtool(*arguments: str | Path) -> None:
    done = subprocess.run([require_program("promtool"), *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_rules_parse():
    run_promtool("check", "rules", ALERTS)


def test_every_rule_has_a_case():
    groups = yaml.safe_load(ALERTS.read_text(encoding="utf-8"))["groups"]
    tested = {name for *_, firing in CASES.values() for name in firing}
    assert tested == {rule["alert"] for group in groups for rule in group["rules"]}


@pytest.mark.parametrize("case", CASES)
def test_exactly_these_alerts_fire(tmp_path, case):
    changes, minute, firing = CASES[case]
    query = {"expr": 'max by (alertname) (ALERTS{alertstate="firing"})', "eval_time": f"{minute}m"}
    query["exp_samples"] = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing]
    series = [{"series": name, "values": values} for name, values in (HEALTHY | changes).items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    run_promtool("test", "rules", tmp_path / "test.yaml")
