"""Published configs shrink to models that run."""

from __future__ import annotations

import pytest
import torch

from lmray.models.loading.load import load_model
from lmray.train.rehearsal.small_model import write_small_model
from tests.large_models import MODELS


@pytest.mark.slow
def test_published_configs_shrink_without_their_weights(tmp_path):
    for name, config in MODELS.items():
        small = tmp_path / "small" / name
        config.save_pretrained(tmp_path / name)
        write_small_model(tmp_path / name, small, width=64, trust_remote_code=False, pooling=None)

        model = load_model(small, "float32")
        logits = model(input_ids=torch.tensor([[5, 6, 7]])).logits
        assert model.num_parameters() < 50 * 10**6, name
        assert logits.shape[-1] == config.get_text_config().vocab_size, name
        assert logits.isfinite().all(), name
