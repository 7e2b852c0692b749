"""The `monitor` section of a serving job."""

from __future__ import annotations

import pytest

from lmray.config import Document, decode
from lmray.config.monitor import Monitor
from lmray.errors import ConfigError


def test_monitoring_and_retention_are_off_by_default():
    told = Monitor()
    assert (told.sample_fraction, told.retention) == (0.0, 0)


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"refusals": ["("]}, "regular expression"),
        ({"refusals": ["x*"]}, "matches the empty string"),
        ({"sample_fraction": 1.5}, "sample_fraction"),
        ({"window": 5}, "window"),
        ({"false_alarms": 0}, "false_alarms"),
        ({"retention": -1}, "retention"),
        ({"baseline": "stage"}, "baseline"),
    ],
    ids=str,
)
def test_invalid_settings_are_refused(fields, found):
    with pytest.raises(ConfigError, match=found):
        decode(Monitor, Document("test", fields))
