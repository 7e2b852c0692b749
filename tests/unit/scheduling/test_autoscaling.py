"""The autoscaling policy and its Ray Serve configuration."""

from __future__ import annotations

import ast
import subprocess
import sys
import typing
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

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
    ScalingSettings,
    ScalingState,
    TokenPolicy,
    aggregate_load,
    build_autoscaling_arguments,
    compute_num_replicas,
    compute_shutdown_timeout_s,
    decide_num_replicas,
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
    assert demand == AggregateLoad(
        2, 9.0, waiting_tokens=950.0, tokens_per_s=1000.0, first_token_s=3.0, tokens_per_request=200.0
    )
    assert aggregate_load({}, replicas=0, requests=1.0, unassigned=1.0) == AggregateLoad(0, 1.0)


def test_stats_calls_do_not_count_as_requests():
    idle = {"requests": {"a": 0.0, "b": 0.0}}
    assert aggregate_load(idle, replicas=2, requests=1.5, unassigned=0.0).requests == 0.0
    assert aggregate_load(idle, replicas=2, requests=3.5, unassigned=2.0).requests == 2.0
    assert aggregate_load({"requests": {"a": 4.0, "b": 1.0}}, replicas=2, requests=7.0, unassigned=1.0).requests == 6.0


@pytest.mark.parametrize(
    ("load", "wanted"),
    [
        (AggregateLoad(1, requests=60, decoding=60, kv_cache_usage=0.7), 1),
        (AggregateLoad(1, requests=60, decoding=60, kv_cache_usage=0.8), 2),
        (AggregateLoad(1, requests=180, decoding=60, kv_cache_usage=1.0), 4),
        (AggregateLoad(1, requests=1, decoding=1, kv_cache_usage=0.9), 1),
        (AggregateLoad(1, requests=400, decoding=400, kv_cache_usage=0.1), 2),
        (AggregateLoad(1, requests=50, decoding=0.2, kv_cache_usage=0.1), 1),
    ],
    ids=["room", "nearly full", "full", "one request", "slots are the limit", "embedder"],
)
def test_kv_cache_limits_a_large_batch(load, wanted):
    assert compute_num_replicas(load, BALANCED, max_batch_size=512) == wanted


def test_jobs_own_target_replaces_that_of_the_preset():
    reported = {"requests": 4.0, "waiting_tokens": 100.0, "first_token_s": 3.0}
    context = SimpleNamespace(
        aggregated_metrics={name: {"a": value} for name, value in reported.items()},
        current_num_replicas=1,
        target_num_replicas=1,
        total_num_requests=4.0,
        total_queued_requests=0.0,
        current_time=0.0,
        policy_state={},
    )
    assert TokenPolicy("balanced", 32)(context)[0] == 2
    assert TokenPolicy("balanced", 32, target_ttft_s=4.0)(context)[0] == 1


class Policy:
    """`decide_num_replicas` with its state, for a batch of 32."""

    def __init__(self, replicas: int, *, start_s: float | None = None, preset: str = "balanced"):
        self.state = ScalingState(called_s=0.0, replicas=replicas, measured_start_s=start_s)
        self._settings = ScalingSettings(PRESETS[preset], 32, start_timeout_s=900.0)

    def decide(self, now_s: float, load: AggregateLoad, *, target: int) -> int:
        desired, self.state = decide_num_replicas(self.state, load, self._settings, target=target, now_s=now_s)
        return desired

    def follow(self, seconds: range, get_load: Callable[[int], AggregateLoad], *, target: int) -> list[int]:
        return [self.decide(now_s, get_load(now_s), target=target) for now_s in seconds]


def test_first_replica_is_kept_for_the_start_timeout_after_the_last_request():
    policy = Policy(0)
    idle = AggregateLoad(0, 0.0)
    assert policy.decide(1.0, idle, target=0) == 0
    # Ray Serve skips the policy while a request waits: until 30 s, and from 500 to 530 s.
    assert set(policy.follow(range(30, 500), lambda _: idle, target=1)) == {1}
    assert set(policy.follow(range(530, 1430), lambda _: idle, target=1)) == {1}
    assert policy.decide(1431.0, idle, target=1) == 0


def test_downscale_delay_begins_when_the_first_replica_runs():
    policy = Policy(0)
    assert policy.follow(range(240, 242), lambda _: AggregateLoad(1, 0.0), target=1) == [1, 0]


def test_further_replica_is_kept_if_its_start_outlasts_the_delay_but_not_on_a_full_cluster():
    calm = AggregateLoad(1, 2.0)
    slow = Policy(1, start_s=200.0, preset="cheap")
    assert [slow.decide(now_s, calm, target=2) for now_s in (1.0, 399.0, 401.0)] == [2, 2, 1]
    assert Policy(1, start_s=60.0, preset="cheap").decide(1.0, calm, target=2) == 1


def test_duration_of_a_start_is_learned():
    policy = Policy(0)
    policy.decide(200.0, AggregateLoad(1, 1.0), target=1)
    assert policy.state.start_s == 200.0, "although the policy was not called during it"

    for now_s, replicas, target in [(300, 1, 1), (301, 1, 2), (340, 1, 2), (341, 1, 3), (400, 2, 3)]:
        policy.decide(now_s, AggregateLoad(replicas, 1.0), target=target)
    assert policy.state.start_s == (200 + 100) / 2
    policy.decide(390 + 60, AggregateLoad(3, 1.0), target=3)
    assert policy.state.start_s == (150 + 110) / 2 and policy.state.asked_s == ()


def test_replicas_that_a_restarted_controller_finds_again_did_not_start():
    policy = Policy(0)
    policy.decide(0.0, AggregateLoad(0, 0.0), target=3)
    policy.decide(1.0, AggregateLoad(3, 9.0), target=3)
    assert policy.state.measured_start_s is None


def test_ramp_asks_before_the_batch_is_full_if_starts_are_slow():
    def ramp(now_s: int) -> AggregateLoad:
        return AggregateLoad(1, now_s * 64 / 240)

    slow = Policy(1, start_s=150.0).follow(range(100), ramp, target=1)
    quick = Policy(1, start_s=10.0).follow(range(100), ramp, target=1)
    assert slow.index(2) < 45 and quick.index(2) > 85


@pytest.mark.parametrize(
    "count",
    [lambda now_s: 2 if now_s < 65 else 22, lambda now_s: 16 + now_s % 60 / 10],
    ids=["step", "noise"],
)
def test_step_and_noise_are_no_ramp(count):
    policy = Policy(1, start_s=150.0)
    assert set(policy.follow(range(200), lambda now_s: AggregateLoad(1, count(now_s)), target=1)) == {1}


def test_chance_swing_of_long_requests_is_no_ramp():
    policy = Policy(4, start_s=150.0)
    assert max(policy.follow(range(42), lambda now_s: AggregateLoad(4, 45.0 + now_s), target=4)) == 4


def test_replicas_that_take_over_a_queue_are_no_ramp():
    policy = Policy(1, start_s=150.0)
    for now_s in range(42):
        policy.decide(now_s, AggregateLoad(1 + now_s // 11, 140.0), target=6)
    assert policy.state.ramp_replicas == 0


@pytest.mark.parametrize(("arrivals_per_s", "wanted"), [(0.0, 1), (8.0, 4)])
def test_queue_from_zero_adds_only_replicas_that_will_find_work(arrivals_per_s, wanted):
    def drain(now_s: int) -> AggregateLoad:
        return AggregateLoad(1, 200 + (now_s - 150) * (arrivals_per_s - 4.0), finished_per_s=4.0)

    assert max(Policy(0).follow(range(150, 175), drain, target=1)) == wanted


def test_moment_of_load_does_not_keep_a_replica_but_asks_for_one():
    calm = AggregateLoad(2, 10.0)
    policy = Policy(2)
    policy.follow(range(20), lambda _: calm, target=2)
    assert policy.decide(20.0, replace(calm, requests=30.0), target=2) == 1
    assert policy.decide(21.0, replace(calm, requests=60.0), target=2) == 3


@pytest.mark.parametrize(
    ("prompt_tokens", "per_s", "target", "wanted"),
    [(12_000, 0.125, 4, 2), (12_000, 0.125, 1, 1), (12_000, 0.02, 4, 1), (1000, 4.0, 4, 1)],
    ids=["kept", "not added", "rare", "short"],
)
def test_replica_stays_if_requests_would_wait_behind_long_prompts_without_it(prompt_tokens, per_s, target, wanted):
    load = AggregateLoad(target, 6.0, tokens_per_s=5000.0, finished_per_s=per_s, tokens_per_request=prompt_tokens)
    assert Policy(target).follow(range(30), lambda _: load, target=target)[-1] == wanted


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
    aggregated_metrics=None, current_num_replicas=1, total_num_requests=25.0, total_queued_requests=None,
    target_num_replicas=1, current_time=0.0, policy_state={}
)
_, context.policy_state = policy(context)
context.current_time = 1.0
print(policy(context)[0])
"""
    found = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "policy")], capture_output=True, text=True, check=False
    )
    assert (found.stdout, found.stderr) == ("2\n", "")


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
