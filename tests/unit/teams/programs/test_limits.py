"""A validation that takes too much time or memory ends with an error."""

from __future__ import annotations

import threading

import pytest

from lmray.errors import CapacityError
from lmray.teams.programs import validate


@pytest.mark.parametrize(("timeout_s", "fraction", "text"), [(0.0, 1.0, "takes longer"), (600.0, 0.0, "of memory")])
def test_excess_interrupts_the_block(monkeypatch, timeout_s, fraction, text):
    monkeypatch.setattr(validate, "MAX_MEMORY_FRACTION", fraction)
    with pytest.raises(CapacityError, match=text), validate.limit_resources(timeout_s):
        threading.Event().wait(60)
