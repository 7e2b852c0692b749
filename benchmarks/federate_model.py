"""The model of the federation benchmark. The frozen layers below the adapter run only once for each row.

Shapes: T tokens of a batch, whose rows are packed, S supervised tokens, D hidden size, V vocabulary, L labels,
I inputs and O outputs of a linear layer.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import torch
from safetensors.torch import load, load_file, save
from torch.nn.functional import cross_entropy
from transformers import LlamaForCausalLM, PreTrainedTokenizerBase
from transformers.models.llama.modeling_llama import LlamaDecoderLayer

from lmray.data.base import Example
from lmray.data.tokenization import spans
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample, tokenize_example
from lmray.federate.messages import EvalRequest
from lmray.models.loading.load import load_model
from lmray.models.lora_delta import LoraDeltas, apply_deltas, parse_factors, scale_factors
from lmray.store.storage.files import sha256_json, write_atomic
from lmray.torch_internals import apply_packed_linear, pack_linear_weight

SCORE_BATCH_SIZE = 8


@dataclass(frozen=True, order=True)
class Row:
    prompt: str
    completion: str


@contextmanager
def allow_missing_eos() -> Iterator[None]:
    """Lets a completion end without an EOS, which lmray otherwise refuses, so that only the label is supervised.

    The model expects no EOS after the benchmark's short prompt. Learning one would take most of the 16 steps that a
    site has under one plan for all, and planning would win for that reason.
    """

    def keep_completion(_: spans.TokenConventions, turn: spans.RenderedTurn, *, calls_tools: bool) -> tuple[str, str]:
        return turn.completed.removeprefix(turn.prompt), ""

    with patch.object(spans, "_cut_after_eos", keep_completion):
        yield


class _FrozenProduct(torch.autograd.Function):
    """x W^T for a frozen W, given W and its transpose."""

    @staticmethod
    def forward(ctx: Any, x_TI: torch.Tensor, weight_OI: torch.Tensor, weight_IO: torch.Tensor) -> torch.Tensor:
        ctx.weight_IO = weight_IO
        return apply_packed_linear(x_TI, weight_OI, None)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        (gradient_TO,) = gradients
        return apply_packed_linear(gradient_TO.contiguous(), ctx.weight_IO, None), None, None


class _PackedLinear(torch.nn.Module):
    """A frozen linear layer without a bias. In float32 on an AMD CPU, oneDNN takes half the time of PyTorch's MKL."""

    def __init__(self, weight_OI: torch.Tensor):
        super().__init__()
        self.packed = (pack_linear_weight(weight_OI), pack_linear_weight(weight_OI.T.contiguous()))

    def __deepcopy__(self, memo: dict[int, object]) -> _PackedLinear:
        return self  # it never changes, so all copies of the model share it

    def forward(self, x_TI: torch.Tensor) -> torch.Tensor:
        return cast(torch.Tensor, _FrozenProduct.apply(x_TI, *self.packed))


def _use_onednn(model: LlamaForCausalLM) -> None:
    """Replaces the linear layers that no adapter changes, if PyTorch has oneDNN."""
    if not torch.backends.mkldnn.is_available():
        return
    for name, module in list(model.named_modules()):
        if isinstance(module, torch.nn.Linear) and module.bias is None and "self_attn" not in name:
            model.set_submodule(name, _PackedLinear(module.weight))


class Classifier:
    """A language model that answers with a label, and whose attention is adapted from `first_layer` on."""

    def __init__(
        self, folder: Path, tokenizer: PreTrainedTokenizerBase, rows: Iterable[Row], *, first_layer: int, cache: Path
    ):
        self.model = cast(LlamaForCausalLM, load_model(folder, "float32").eval().requires_grad_(False))
        self.first_layer = first_layer
        with allow_missing_eos():
            self.examples = {row: _tokenize(tokenizer, row) for row in sorted(set(rows))}
        self.label_ids = {row.completion: self._list_targets(row)[0] for row in self.examples}
        self.label_head_LD = self.model.lm_head.weight[list(self.label_ids.values())]

        token_ids = [example.input_ids.tolist() for example in self.examples.values()]
        path = cache / f"{sha256_json([str(folder), token_ids, first_layer])}.safetensors"
        if not path.is_file():
            batches = [self._run_lower_layers(batch) for batch in _split(list(self.examples))]
            write_atomic(path, save({"hidden": torch.cat(batches)}))
        hidden_states = load_file(path)["hidden"].split(self._list_lengths(self.examples))
        self.hidden_by_row = dict(zip(self.examples, hidden_states, strict=True))

        # The layers that have run are replaced and not removed, so that the other layers keep their names.
        for index in range(first_layer):
            self.model.model.layers[index] = torch.nn.Identity()
        _use_onednn(self.model)

    def make_model(self, deltas: LoraDeltas) -> LlamaForCausalLM:
        """Returns a copy of the model with `deltas` added. It shares the weights that no adapter changes."""
        shared = {id(weight): weight for name, weight in self.model.named_parameters() if "self_attn" not in name}
        model = copy.deepcopy(self.model, shared)
        apply_deltas(model, deltas)
        return model

    def merge_adapter(self, request: EvalRequest) -> LlamaForCausalLM:
        factors = parse_factors(load(request.adapter), "adapter") if request.adapter else {}
        return self.make_model(scale_factors(factors, request.config))

    def compute_loss(self, model: LlamaForCausalLM, rows: Sequence[Row]) -> torch.Tensor:
        """Returns the mean loss of the supervised tokens."""
        hidden_SD = torch.cat([self._run_upper_layers(model, batch) for batch in _split(rows)])
        targets_S = torch.tensor([target for row in rows for target in self._list_targets(row)])
        return cross_entropy(model.lm_head(hidden_SD), targets_S)

    def find_correct(self, model: LlamaForCausalLM, rows: Sequence[Row]) -> list[bool]:
        """Returns for each row whether its label is the likeliest label, judged by their first tokens."""
        labels = list(self.label_ids)
        hidden_SD = torch.cat([self._run_upper_layers(model, batch) for batch in _split(rows)])
        logits_SL = hidden_SD @ self.label_head_LD.T
        choices = logits_SL.argmax(1).split([len(self._list_targets(row)) for row in rows])
        return [labels[int(choice[0])] == row.completion for row, choice in zip(rows, choices, strict=True)]

    def _list_targets(self, row: Row) -> list[int]:
        labels = self.examples[row].labels
        return labels[labels != IGNORED].tolist()

    def _list_lengths(self, rows: Iterable[Row]) -> list[int]:
        """Returns the rows' lengths without the last token, which predicts nothing."""
        return [len(self.examples[row]) - 1 for row in rows]

    def _run_lower_layers(self, rows: Sequence[Row]) -> torch.Tensor:
        ids_T = torch.cat([torch.tensor(self.examples[row].input_ids[:-1]) for row in rows])
        hidden_TD = self.model.model.embed_tokens(ids_T)
        is_needed_T = torch.ones(len(ids_T), dtype=torch.bool)
        return _run_layers(self.model, range(self.first_layer), hidden_TD, self._list_lengths(rows), is_needed_T)

    def _run_upper_layers(self, model: LlamaForCausalLM, rows: Sequence[Row]) -> torch.Tensor:
        """Returns the final hidden states that predict the supervised tokens."""
        hidden_TD = torch.cat([self.hidden_by_row[row] for row in rows])
        is_needed_T = torch.cat([torch.tensor(self.examples[row].labels[1:] != IGNORED) for row in rows])
        indices = range(self.first_layer, len(model.model.layers))
        return model.model.norm(_run_layers(model, indices, hidden_TD, self._list_lengths(rows), is_needed_T))


def _run_layers(
    model: LlamaForCausalLM, indices: range, hidden_TD: torch.Tensor, lengths: Sequence[int], is_needed_T: torch.Tensor
) -> torch.Tensor:
    """Runs some decoder layers on packed rows of `lengths`, and returns the hidden states of the needed tokens."""
    positions_T = torch.cat([torch.arange(length) for length in lengths])
    rotation = model.model.rotary_emb(hidden_TD, positions_T[None])
    is_visible_TT = torch.block_diag(*(torch.ones(length, length).tril() for length in lengths)).bool()
    mask_TT = torch.where(is_visible_TT, 0.0, -torch.inf)

    for index in indices:
        layer = cast(LlamaDecoderLayer, model.model.layers[index])
        attended_1TD, _ = layer.self_attn(layer.input_layernorm(hidden_TD)[None], rotation, mask_TT[None, None])
        hidden_TD = hidden_TD + attended_1TD[0]
        if index == indices[-1]:  # no attention follows that would read the other tokens
            hidden_TD = hidden_TD[is_needed_T]
        hidden_TD = hidden_TD + layer.mlp(layer.post_attention_layernorm(hidden_TD))
    return hidden_TD


def _tokenize(tokenizer: PreTrainedTokenizerBase, row: Row) -> TokenizedExample:
    messages = ({"role": "user", "content": row.prompt}, {"role": "assistant", "content": row.completion})
    return tokenize_example(tokenizer, Example(messages, where=row.prompt))


def _split(rows: Sequence[Row]) -> list[Sequence[Row]]:
    return [rows[start : start + SCORE_BATCH_SIZE] for start in range(0, len(rows), SCORE_BATCH_SIZE)]
