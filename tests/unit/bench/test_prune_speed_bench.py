"""`lmray bench prune-speed` on a tiny model, with a clock that counts the decoder layers that have run."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from lmray.models.loading.load import load_model
from lmray.models.ops.paged_attention import PagedAttention
from lmray.testing.tiny import tiny_model_folder

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "benchmarks"))
import prune_speed


def test_half_the_layers_are_reported_as_twice_as_fast(tmp_path, monkeypatch):
    dense = load_model(tiny_model_folder(tmp_path / "model", intermediate_size=256), "float32")
    models = prune_speed.build_models(dense, [0.5])
    with patch.object(PagedAttention, "write", autospec=True, side_effect=PagedAttention.write) as write:
        monkeypatch.setattr(prune_speed, "time", SimpleNamespace(perf_counter=lambda: write.call_count))
        speeds, profile = prune_speed.compare_models(models, [1, 8], num_rounds=2)

    assert speeds["layers, MLP width"] == {"dense": "2, 256", "width 0.5": "2, 64", "depth 0.5": "1, 256"}
    for load, dense_rate in [("prefill", "128.0"), ("decoding, batch of 1", "0.5"), ("decoding, batch of 8", "4.0")]:
        assert [speeds[load][name].split()[0] for name in models] == [dense_rate, "1.00", "2.00"]
    assert profile["the rest"] == profile["whole step"]


def test_ratios_are_paired_by_round():
    assert prune_speed.describe_ratio([2.0, 30.0, 4.0], [1.0, 10.0, 4.0]) == "2.00 (1.00-3.00)"
