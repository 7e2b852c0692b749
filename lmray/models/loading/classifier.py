"""A language model that scores texts instead of writing them: `transformers`' sequence classifier with one output.

While it is trained it is the causal model with another head, of one row, which begins at zero: every text is as good.
A text ends, as `transformers` sees it, at its last token that is no padding. Shapes: B rows, T tokens, E texts.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification

from lmray.errors import ArtifactError, ConfigError
from lmray.models.kernels.head import plain_head
from lmray.models.loading.load import is_classifier, unreadable
from lmray.models.precision import resolve_dtype
from lmray.models.quiet import quiet
from lmray.models.tensors import copy_buffers

HEAD = "lm_head"
"""What causal models call their output head."""


def with_score(model: Any) -> Any:
    """`model`, a causal one, with a head that scores. Raises ConfigError where no classifier is built like it."""
    name, head = type(model).__name__, plain_head(model)
    if head is None or getattr(model, HEAD, None) is not head:
        raise ConfigError("method.name", f"{name} does something to its logits, which no classifier does")
    try:
        with quiet(), torch.device("meta"):
            names = AutoModelForSequenceClassification.from_config(_config(model.config)).state_dict().keys()
    except ValueError:
        raise ConfigError("method.name", f"`transformers` has no classifier that is built like {name}") from None
    if "score.weight" not in names or not names - {"score.weight"} <= model.state_dict().keys():
        raise ConfigError("method.name", f"the weights of {name} and of its classifier have other names")
    own = {"dtype": head.weight.dtype, "device": head.weight.device}
    scores = torch.nn.Linear(head.in_features, 1, bias=False, **own).requires_grad_(False)
    torch.nn.init.zeros_(scores.weight)
    model.set_output_embeddings(scores)
    model.all_tied_weights_keys = {}
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = False
    return model


def padding_of(config: Any) -> int:
    """The token that texts of a batch are filled up with; where the model names none, the one that ends a text."""
    found = config.eos_token_id if config.pad_token_id is None else config.pad_token_id
    return (found[0] if isinstance(found, list) else found) or 0


def end_scores(model: Any, inputs: dict[str, Any], lengths: Sequence[Sequence[int]]) -> torch.Tensor:
    """(E,) the scores of the texts of `lengths` tokens that lie in the rows of `inputs`; float32, with gradient."""
    ids_BT, padding = inputs["input_ids"].tolist(), padding_of(model.config)
    rows, places = [], []
    for row, of_row in enumerate(lengths):
        start = 0
        for length in of_row:
            text = ids_BT[row][start : start + length]
            rows.append(row)
            places.append(start + next((at for at in reversed(range(length)) if text[at] != padding), 0))
            start += length

    head = model.get_output_embeddings()
    *_, weight = head.parameters()  # the trained one, where there is a copy that is not

    def pick(_head: Any, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        own_BTD = args[0][:, -inputs["input_ids"].shape[1] :]  # an adapter's virtual tokens stand before them
        return (own_BTD[rows, places].unsqueeze(0).to(weight.dtype), *args[1:])

    handle = head.register_forward_pre_hook(pick)
    try:
        return model(**inputs, use_cache=False).logits.flatten().float()
    finally:
        handle.remove()


def as_classifier(model: Any) -> Any:
    """The classifier that `model`, of `with_score` and without adapters, is, on the CPU."""
    with quiet(), torch.device("meta"):
        found = AutoModelForSequenceClassification.from_config(_config(model.config), dtype=model.dtype)
    names = found.state_dict().keys()
    state = {name: tensor.cpu() for name, tensor in model.state_dict().items() if name in names}
    state["score.weight"] = model.get_output_embeddings().weight.detach().cpu()
    found.load_state_dict(state, assign=True)
    copy_buffers(model, found)
    return found


def _config(config: Any) -> Any:
    changed = deepcopy(config)
    changed.num_labels, changed.pad_token_id = 1, padding_of(config)
    return changed


def load_classifier(folder: Path, *, device: str) -> Any:
    """The classifier in `folder` with one output, in the type that it lies in where `device` computes fast in that.
    Raises ArtifactError where there is none."""
    with quiet():
        try:
            model = AutoModelForSequenceClassification.from_pretrained(
                folder, dtype="auto", use_safetensors=True, local_files_only=True
            )
        except Exception as error:  # whatever a spoilt file leads the library to
            raise unreadable(folder, error) from None
    if model.config.num_labels != 1 or not is_classifier(model.config):
        hint = "`method: reward` trains one"
        raise ArtifactError(f"model folder {folder}", "holds no model that gives a text one score", hint=hint)
    fast = resolve_dtype("auto", device)[0] == "bfloat16"
    return (model if fast else model.float()).eval().to(device)
