"""Reconstruction against its naive twin, and the pruned model that is written a layer at a time."""

from __future__ import annotations

import pytest
import torch
from transformers import AutoModelForCausalLM, Gemma2Config

from lmray.components.pruning import reconstruction
from lmray.components.pruning.layerwise import write_pruned_model
from lmray.components.pruning.masks import PruningBudget
from lmray.components.pruning.reconstruction import solve_ridge
from lmray.components.pruning.shrink import build_pruned_model
from lmray.components.pruning.structure import find_structure
from lmray.models.loading.lazy_model import load_lazy_model
from lmray.models.loading.load import load_model

KEPT = {"groups": [[0], [1]], "channels": [list(range(0, 64, 2)), list(range(32))]}
DROPPED = {"groups": [[], [1]], "channels": [[], list(range(32))]}


def make_sequences(count):
    generator = torch.Generator().manual_seed(0)
    return [torch.randint(0, 20, (24 - index % 5,), generator=generator) for index in range(count)]


def prune(folder, target, sequences, kept=KEPT):
    dense = load_lazy_model(folder, "float32")
    structure = find_structure(dense.model, block=1)
    budget = PruningBudget(structure.sizes, 0.5, "uniform")
    target.mkdir()
    write_pruned_model(dense, structure, kept, budget, target, dtype=torch.float32, sequences=sequences)
    return AutoModelForCausalLM.from_pretrained(target)


@torch.no_grad()
def capture(model, module, sequences, *, output=False):
    found = []
    with module.register_forward_hook(lambda _, inputs, result: found.append((result if output else inputs[0])[0])):
        for ids_T in sequences:
            model(ids_T[None])
    return torch.cat(found)


def test_ridge_equals_augmented_least_squares_and_survives_a_singular_gram_matrix():
    torch.manual_seed(0)
    x_NI, y_NE, prior_EI = torch.randn(5, 8).double(), torch.randn(5, 3).double(), torch.randn(3, 8).double()
    x_NI[:, 1], x_NI[:, 2] = 0.0, x_NI[:, 3]
    energy_I = x_NI.square().sum(0)
    root_II = torch.diag((0.1 * (energy_I + 0.01 * energy_I.median())).sqrt())
    wanted = torch.linalg.lstsq(torch.cat([x_NI, root_II]), torch.cat([y_NE, root_II @ prior_EI.T])).solution.T
    found = solve_ridge(x_NI.T @ x_NI, x_NI.T @ y_NE, prior_EI, 0.1)
    torch.testing.assert_close(found, wanted)
    torch.testing.assert_close(found[:, 1], prior_EI[:, 1])
    torch.testing.assert_close(solve_ridge(torch.zeros(8, 8).double(), torch.zeros(8, 3), prior_EI, 0.1), prior_EI)


@pytest.mark.parametrize("kept", [KEPT, DROPPED], ids=["width", "depth"])
def test_each_layer_is_refitted_from_the_pruned_layers_before_it(tiny_model, tmp_path, kept):
    sequences, dense = make_sequences(40), load_model(tiny_model, "float32")
    sliced, found = prune(tiny_model, tmp_path / "a", (), kept), prune(tiny_model, tmp_path / "b", sequences, kept)
    in_memory = build_pruned_model(dense, find_structure(dense, block=1), kept, "uniform")
    torch.testing.assert_close(sliced.state_dict(), in_memory.state_dict(), rtol=0, atol=0)
    last = found.model.layers[-1]
    x_NI = capture(found, last.mlp.down_proj, sequences)
    y_NE = capture(dense, dense.model.layers[-1], sequences, output=True)
    y_NE -= capture(found, last.post_attention_layernorm, sequences)
    prior_EI = sliced.model.layers[-1].mlp.down_proj.weight.detach()
    wanted = solve_ridge(x_NI.T @ x_NI, x_NI.T @ y_NE, prior_EI, x_NI.shape[1] / len(x_NI))
    torch.testing.assert_close(last.mlp.down_proj.weight.double(), wanted, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize(("architecture", "num_rows"), [("llama", 40), ("llama", 1), ("gemma2", 40)])
def test_it_brings_the_hidden_states_closer_to_the_dense_ones(tiny_model, tmp_path, architecture, num_rows):
    folder, sequences = tiny_model, make_sequences(num_rows)
    if architecture == "gemma2":  # it normalizes the projections' outputs
        torch.manual_seed(0)
        sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "head_dim": 8, "vocab_size": 32}
        config = Gemma2Config(**sizes, num_attention_heads=4, num_key_value_heads=2, sliding_window=4)
        AutoModelForCausalLM.from_config(config).save_pretrained(folder := tmp_path / "gemma")
    models = load_model(folder, "float32"), prune(folder, tmp_path / "a", ()), prune(folder, tmp_path / "b", sequences)
    dense, sliced, refitted = (capture(model, model.model.norm, sequences) for model in models)
    assert (refitted - dense).norm() < 0.9 * (sliced - dense).norm()


def test_a_fit_that_is_not_finite_keeps_the_weights(tiny_model, tmp_path, monkeypatch):
    warnings, solve = [], reconstruction.solve_ridge
    monkeypatch.setattr(reconstruction, "solve_ridge", lambda gram, *rest: solve(gram * torch.inf, *rest))
    monkeypatch.setattr(reconstruction.logger, "warning", lambda *words: warnings.append(words))
    sliced, found = prune(tiny_model, tmp_path / "a", ()), prune(tiny_model, tmp_path / "b", make_sequences(2))
    torch.testing.assert_close(found.state_dict(), sliced.state_dict(), rtol=0, atol=0)
    assert len(warnings) == 4
