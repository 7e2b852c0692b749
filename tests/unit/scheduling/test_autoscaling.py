"""The autoscaling policy and its Ray Serve configuration."""

from __future__ import annotations

import ast
import subprocess
import sys
import typing
from pathlib import Path

import cloudpickle
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lmray import scheduling
from lmray.config.endpoint import Autoscaling
from lmray.scheduling import autoscaling
from lmray.scheduling.autoscaling import (
    PRESETS,
    AggregateLoad,
    TokenPolicy,
    aggregate_load,
    build_autoscaling_arguments,
    compute_num_replicas,
    compute_shutdown_timeout_s,
)

BALANCED = PRESETS["balanced"]


@pytest.mark.parametrize(
    ("demand", "wanted"),
    [
        (AggregateLoad(replicas=3, requests=0), 0),
        (AggregateLoad(replicas=0, requests=1), 1),
        (AggregateLoad(replicas=1, requests=24), 1),
        (AggregateLoad(replicas=1, requests=25), 2),
        (AggregateLoad(replicas=1, requests=9, waiting_tokens=10_000, tokens_per_s=1000), 5),
        (AggregateLoad(replicas=1, requests=1, waiting_tokens=10_000, tokens_per_s=1000, first_token_s=2.5), 1),
        (AggregateLoad(replicas=1, requests=4, waiting_tokens=10_000), 1),
        (AggregateLoad(replicas=2, requests=4, waiting_tokens=100, tokens_per_s=1000, first_token_s=2.5), 3),
        (AggregateLoad(replicas=2, requests=4, first_token_s=2.5), 1),
    ],
)
def test_batch_slots_queued_tokens_and_ttft_each_add_replicas(demand, wanted):
    assert compute_num_replicas(demand, BALANCED, max_batch_size=32) == wanted


@given(
    st.builds(AggregateLoad, replicas=st.integers(0, 9), requests=st.floats(0, 1e3), waiting_tokens=st.floats(0, 1e6)),
    st.floats(1, 1e3),
    st.floats(1, 1e6),
)
def test_replica_count_is_monotonic_in_demand(demand, requests, tokens):
    more = AggregateLoad(
        demand.replicas, demand.requests + requests, demand.waiting_tokens + tokens, demand.tokens_per_s
    )
    assert compute_num_replicas(more, BALANCED, max_batch_size=8) >= compute_num_replicas(
        demand, BALANCED, max_batch_size=8
    )


def test_faster_presets_scale_up_more_and_sooner():
    demand = AggregateLoad(replicas=1, requests=40, waiting_tokens=4000, tokens_per_s=1000)
    wanted = [compute_num_replicas(demand, PRESETS[name], max_batch_size=32) for name in ("cheap", "balanced", "fast")]
    assert wanted == [2, 2, 8]
    presets = [PRESETS[name] for name in ("cheap", "balanced", "fast")]
    for field in ("upscale_delay_s", "look_back_period_s", "load_fraction", "first_token_s"):
        values = [getattr(preset, field) for preset in presets]
        assert values == sorted(values, reverse=True), field


def test_unassigned_requests_count_with_the_mean_prompt_length():
    reported = {
        "waiting_tokens": {"a": 100.0, "b": 50.0},
        "tokens_per_s": {"a": 1000.0, "b": 0.0},
        "tokens_per_request": {"a": 200.0, "b": 0.0},
        "first_token_s": {"a": 0.1, "b": 3.0},
    }
    demand = aggregate_load(reported, replicas=2, requests=9.0, unassigned=4.0)
    assert demand == AggregateLoad(2, 9.0, waiting_tokens=950.0, tokens_per_s=1000.0, first_token_s=3.0)
    assert aggregate_load({}, replicas=0, requests=1.0, unassigned=1.0) == AggregateLoad(0, 1.0)


def test_stats_calls_do_not_count_as_requests():
    idle = {"requests": {"a": 0.0, "b": 0.0}}
    assert aggregate_load(idle, replicas=2, requests=1.5, unassigned=0.0).requests == 0.0
    assert aggregate_load(idle, replicas=2, requests=3.5, unassigned=2.0).requests == 2.0
    assert aggregate_load({"requests": {"a": 4.0, "b": 1.0}}, replicas=2, requests=7.0, unassigned=1.0).requests == 6.0


def test_policy_pickles_by_value_without_dependencies(tmp_path):
    cloudpickle.register_pickle_by_value(autoscaling)
    try:
        (tmp_path / "policy").write_bytes(cloudpickle.dumps(TokenPolicy))
    finally:
        cloudpickle.unregister_pickle_by_value(autoscaling)
    program = """
import pickle, sys, types
sys.modules["lmray"] = None
policy = pickle.load(open(sys.argv[1], "rb"))(preset="balanced", max_batch_size=32)
context = types.SimpleNamespace(
    aggregated_metrics=None, current_num_replicas=1, total_num_requests=25.0, total_queued_requests=None
)
print(policy(context))
"""
    found = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "policy")], capture_output=True, text=True, check=False
    )
    assert (found.stdout, found.stderr) == ("(2, {})\n", "")


def test_job_schema_lists_exactly_the_presets():
    assert set(typing.get_args(Autoscaling.model_fields["preset"].annotation)) == set(PRESETS)


@pytest.mark.parametrize("path", sorted(Path(scheduling.__file__).parent.glob("*.py")), ids=lambda path: path.name)
def test_policies_import_the_standard_library_only(path):
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
        names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
        others = [name for name in names if not name.startswith(f"{scheduling.__name__}.")]
        assert all(name.split(".")[0] in sys.stdlib_module_names for name in others), others


def test_scale_to_zero_starts_with_one_replica():
    told = build_autoscaling_arguments("fast", min_replicas=0, max_replicas=3)
    assert (told["min_replicas"], told["initial_replicas"], told["max_replicas"]) == (0, 1, 3)
    with pytest.raises(KeyError):
        build_autoscaling_arguments("slow", min_replicas=1, max_replicas=1)


def test_shutdown_outlasts_the_response_timeout():
    assert compute_shutdown_timeout_s(600.0) == 610.0
