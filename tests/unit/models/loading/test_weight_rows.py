"""Rows read by their byte ranges are those of the stored matrix."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import save_file

from lmray.errors import ArtifactError
from lmray.models.loading.weight_rows import list_matrices


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_rows_equal_the_tensor_and_a_truncated_file_is_refused(tmp_path, dtype):
    path = tmp_path / "model.safetensors"
    matrix = torch.randn(9, 5).to(dtype)
    save_file({"bias": matrix[0].clone(), "weight": matrix}, path, metadata={"format": "pt"})
    (stored,) = list_matrices(path).values()
    assert stored.read_rows(range(3, 9)).tolist() == matrix[3:].tolist()

    path.write_bytes(path.read_bytes()[:-2])
    with pytest.raises(ArtifactError):
        stored.read_rows(range(3, 9))
