"""The tolerances of the comparison, on a model that no run has trained."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch

from lmray.errors import ArtifactError
from lmray.models import probe_comparison
from lmray.models.loading.load import load_model
from lmray.models.probe import Probe, ProbeRow, compute_outputs
from lmray.models.saved import SavedModel
from lmray.store.metrics.progress_state import ignore_progress


def test_a_models_own_sensitivity_excuses_rounding_and_no_more(tiny_model, monkeypatch):
    rows = [ProbeRow(list(range(10, 50)), 40)]
    outputs = compute_outputs(load_model(tiny_model, "bfloat16"), "generate", rows).tolist()
    probe = Probe("generate", rows, outputs, "bfloat16", 16, "none")
    monkeypatch.setitem(probe_comparison.TOLERANCES, 16, replace(probe_comparison.TOLERANCES[16], max_difference=0.0))
    saved = SavedModel.from_folder(tiny_model)
    compare = partial(probe_comparison.compare_with_probe, saved, bits=32, device="cpu", progress=ignore_progress)

    assert compare(probe) > 0
    with pytest.raises(ArtifactError, match="outputs differ"):
        compare(replace(probe, outputs=outputs[::-1]))
    with pytest.raises(ArtifactError, match="reward"):
        compare(replace(probe, task="reward"))


def test_rounding_that_shifts_all_scores_alike_is_rarely_a_mismatch():
    torch.manual_seed(0)
    num_refused = 0
    for _ in range(300):
        head = torch.nn.Linear(64, 1, bias=False).requires_grad_(False)
        hidden = torch.randn(64)
        rounded = head(hidden * torch.normal(1.0, 0.09, (64,)))  # about the error of NF4
        probe = Probe("reward", (), rounded.tolist(), "float32", 4, "none")
        tolerance = replace(probe_comparison.TOLERANCES[4], max_difference=0.0)
        difference, limit = probe_comparison._measure(head, partial(head, hidden), probe, tolerance)
        num_refused += difference > limit
    assert num_refused <= 3
