"""Invalid arguments of the Serve config application. Needs no cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lmray.errors import ConfigError
from lmray.on_ray.application import endpoint

DEMO = str(Path(__file__).parents[2] / "configs" / "serve" / "demo.yaml")
MERGED = [{"artifact": "function-calls", "merged": True}]


@pytest.mark.parametrize(
    ("args", "found"),
    [
        ({}, "has no `job`"),
        ({"job": DEMO, "engine.max_bach_size": 3}, "max_batch_size"),
        ({"job": DEMO.replace("serve", "train")}, "of kind `train`"),
        ({"job": DEMO, "adapters": MERGED}, "`lmray run`"),
        ({"job": DEMO, "http.route_prefix": "/a"}, "no effect in a Serve config"),
        ({"job": DEMO}, "no API key"),
    ],
)
def test_bad_arguments_are_rejected_before_anything_starts(args: dict[str, Any], found: str):
    with pytest.raises(ConfigError, match=found):
        endpoint(args)
