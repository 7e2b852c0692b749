"""What lmray changes in Ray Serve's controller, for which Ray has no setting. Runs there."""

from __future__ import annotations

import os
from typing import Any

from lmray.on_ray import private
from lmray.on_ray.serve.haproxy import edit_template_for_node
from lmray.on_ray.serve.proxy import HAPROXY_VARIABLE
from lmray.scheduling.autoscaling import TokenPolicy, count_first_replicas


def customize() -> None:
    """Called by Ray Serve when its controller starts, before any proxy."""
    if os.environ.get(HAPROXY_VARIABLE) != "0":
        private.customize_haproxy(edit_template_for_node)
    private.customize_cold_start(count_cold_start_replicas)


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
