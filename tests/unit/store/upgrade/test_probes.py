"""A probe is read in each of its forms."""

from __future__ import annotations

from lmray.models.probe import Probe
from lmray.store.upgrade.formats import FORMAT

WITHOUT_WEIGHTS = {
    "task": "generate",
    "rows": [{"ids": [1, 2], "first_length": 2, "first_scored": 1, "images": []}],
    "outputs": [-0.5],
    "dtype": "float32",
    "bits": 32,
    "rope": "none",
}


def test_a_probe_without_samples_of_the_weights_is_read_and_saved_with_a_number():
    probe = Probe.from_json(WITHOUT_WEIGHTS)
    assert (probe.outputs, probe.weights) == ([-0.5], [])
    assert probe.to_json()["format"] == FORMAT
