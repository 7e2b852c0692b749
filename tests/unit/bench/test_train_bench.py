"""What `lmray bench train` makes of what it measured."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import train

MEASURED = train.Measured(tokens_per_s=250.0, median_step_s=1.0, first_loss=1.5, peak_bytes=2**30, start_s=5.0)


@pytest.mark.parametrize(
    "speeds, share",
    [
        ({"float32": 200e9, "bfloat16": 55e9}, "50.0%"),  # a CPU that only emulates bfloat16
        ({"float32": 200e9, "bfloat16": 1000e9}, "10.0%"),
    ],
)
def test_mfu_is_a_share_of_what_the_machine_does_in_its_fastest_type(speeds, share):
    [line] = train.table({"lmray": [MEASURED]}, 400e6, speeds).splitlines()[2:]
    assert line.split("|")[4].strip() == share
