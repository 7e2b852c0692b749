"""Nested tensors and values survive saving and loading."""

from __future__ import annotations

import pytest
import torch

from lmray.errors import CheckpointError
from lmray.models.tensors import load_tree, save_tree


def test_tree_round_trip(tmp_path):
    table = torch.arange(4, dtype=torch.uint8)
    tree = {
        "state": {0: {"step": 3, "inner": {"table": table}}, 7: {"step": torch.tensor(2.0), "inner": {"table": table}}},
        "groups": [
            {"betas": (0.9, 0.999), "foreach": None, "fused": True, "名": "赤", "seed": 2**62, "params": [0, 7]}
        ],
    }
    save_tree(tree, tmp_path / "kept")
    found = load_tree(tmp_path / "kept")
    assert found["groups"] == tree["groups"] and isinstance(found["groups"][0]["betas"], tuple)
    assert list(found["state"]) == [0, 7] and found["state"][0]["step"] == 3
    assert torch.equal(found["state"][7]["step"], torch.tensor(2.0))
    tables = [facts["inner"]["table"] for facts in found["state"].values()]
    assert torch.equal(tables[0], table) and tables[0].dtype == torch.uint8 and tables[0] is tables[1]


def test_unsupported_value_is_rejected(tmp_path):
    with pytest.raises(CheckpointError, match=r"object at `kept\.state\.1`"):
        save_tree({"state": [1, object()]}, tmp_path / "kept")
    assert not list(tmp_path.iterdir())
