"""What lmray changes in Ray Serve's controller, for which Ray has no setting. Runs there."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Any

import ray

from lmray.on_ray import private
from lmray.on_ray.leasing import lease_board
from lmray.on_ray.serve.haproxy import edit_template_for_node
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE
from lmray.scheduling.autoscaling import TokenPolicy, count_first_replicas

HOLDS_POLL_S = 0.5


def customize() -> None:
    """Called by Ray Serve when its controller starts, before any proxy. Makes all changes, or raises RemoteError and
    makes none."""
    with_haproxy = os.environ.get(HAPROXY_VARIABLE) != "0"
    private.check_serve_names(with_haproxy=with_haproxy)

    if with_haproxy:
        private.customize_haproxy(edit_template_for_node)
    private.customize_cold_start(count_cold_start_replicas)
    private.customize_scaling(_Holds().get)


class _Holds:
    """Caches `read_holds`, since the controller asks for each deployment, ten times a second."""

    def __init__(self) -> None:
        self._holds: dict[str, set[str]] = {}
        self._due_s = 0.0
        self._is_announced = False

    def get(self) -> dict[str, set[str]]:
        if time.monotonic() < self._due_s:
            return self._holds

        self._holds = {}
        with suppress(Exception):  # the controller must go on scaling, whatever a post contains
            if not self._is_announced:
                lease_board.announce_controller(ray.get_runtime_context().get_actor_id() or "")
                self._is_announced = True
            self._holds = lease_board.read_holds()
        self._due_s = time.monotonic() + HOLDS_POLL_S
        return self._holds


def count_cold_start_replicas(context: Any) -> int:
    """Takes Ray Serve's `AutoscalingContext` while requests wait and no replica runs. 0 for others' deployments."""
    policy = context.config.policy
    if policy.policy_function != f"{TokenPolicy.__module__}.{TokenPolicy.__name__}":
        return 0

    since_asked_s = 0.0
    if context.target_num_replicas > 0:
        since_asked_s = context.current_time - (context.last_scale_up_time or 0.0)
    max_batch_size = policy.policy_kwargs["max_batch_size"]
    return count_first_replicas(context.total_num_requests, max_batch_size, since_asked_s=since_asked_s)
