"""Reward models: the `transformers` sequence classifier with one output.

During training it is the causal LM with a one-row head, initialized to zero, so that all texts score the same. As in
`transformers`, a text is scored at its last non-padding token. Shapes: B batch, T tokens, E texts.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import AutoModelForSequenceClassification

from lmray.errors import ArtifactError, ConfigError
from lmray.models.kernels.attention import forward_packed
from lmray.models.kernels.head import find_linear_head
from lmray.models.loading.load import is_classifier, make_load_error
from lmray.models.loading.quantization import get_bnb_type
from lmray.models.ops.transfer import copy_to_device
from lmray.models.precision import resolve_dtype
from lmray.models.quiet import quiet
from lmray.models.tensors import copy_buffers

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel


HEAD = "lm_head"
"""Attribute name of a causal LM's output head."""


def add_score_head(model: PreTrainedModel) -> Any:
    """Replaces the causal LM's head with a score head. Raises ConfigError if there is no matching classifier class."""
    name = type(model).__name__
    head = find_linear_head(model)
    if head is None or getattr(model, HEAD, None) is not head:
        raise ConfigError("method.name", f"{name} post-processes its logits, which a classifier does not")
    try:
        with quiet(), torch.device("meta"):
            names = AutoModelForSequenceClassification.from_config(_make_config(model.config)).state_dict().keys()
    except ValueError:
        raise ConfigError("method.name", f"`transformers` has no sequence classifier for {name}") from None
    if "score.weight" not in names or not names - {"score.weight"} <= model.state_dict().keys():
        raise ConfigError("method.name", f"the weights of {name} and of its classifier have different names")
    scores = torch.nn.Linear(head.in_features, 1, bias=False, dtype=head.weight.dtype, device=head.weight.device)
    scores.requires_grad_(False)
    torch.nn.init.zeros_(scores.weight)
    model.set_output_embeddings(scores)
    model.all_tied_weights_keys = {}
    for config in (model.config, model.config.get_text_config()):
        config.tie_word_embeddings = False
    return model


def get_classifier_pad_id(config: PreTrainedConfig) -> int:
    """The padding token id; EOS if the model has none."""
    config = config.get_text_config()
    token_id = config.eos_token_id if config.pad_token_id is None else config.pad_token_id
    return (token_id[0] if isinstance(token_id, list) else token_id) or 0


def score_sequences(model: Any, inputs: dict[str, Any], lengths: Sequence[Sequence[int]]) -> torch.Tensor:
    """Scores (E,) of the texts packed in `inputs`, whose `lengths` are given per sequence; float32, with gradient."""
    ids_BT = inputs["input_ids"]
    indices_E = _find_last_tokens(ids_BT, lengths, get_classifier_pad_id(model.config))
    if is_classifier(model.config):  # as saved; its own forward pass would score one text of each sequence
        hidden_BTD = forward_packed(model.base_model, inputs).last_hidden_state
        return model.score(hidden_BTD.flatten(0, 1).index_select(0, indices_E)).flatten().float()

    head = model.get_output_embeddings()
    *_, weight = head.parameters()  # the trainable one, if PEFT also has a frozen copy

    def pick(_head: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...]:
        hidden_BTD = args[0][:, -ids_BT.shape[1] :]  # skips an adapter's virtual tokens
        return (hidden_BTD.flatten(0, 1).index_select(0, indices_E).unsqueeze(0).to(weight.dtype), *args[1:])

    handle = head.register_forward_pre_hook(pick)
    try:
        return forward_packed(model, inputs).logits.flatten().float()
    finally:
        handle.remove()


def _find_last_tokens(ids_BT: torch.Tensor, lengths: Sequence[Sequence[int]], pad_id: int) -> torch.Tensor:
    """(E,) the index in the flattened batch of each text's last token that is not `pad_id`, or else of its first."""
    rows = (accumulate(row_lengths, initial=row * ids_BT.shape[1]) for row, row_lengths in enumerate(lengths))
    spans_E2 = torch.tensor([span for bounds in rows for span in pairwise(bounds)])
    starts_E, stops_E = copy_to_device(spans_E2, ids_BT.device).unbind(dim=1)
    indices = torch.arange(ids_BT.numel(), device=ids_BT.device) * (ids_BT.flatten() != pad_id)
    return indices.cummax(dim=0).values.index_select(0, stops_E - 1).maximum(starts_E)


def to_classifier(model: Any) -> Any:
    """Converts a model from `add_score_head`, without adapters, to a sequence classifier on the CPU."""
    with quiet(), torch.device("meta"):
        classifier = AutoModelForSequenceClassification.from_config(_make_config(model.config), dtype=model.dtype)
    names = classifier.state_dict().keys()
    state = {name: tensor.cpu() for name, tensor in model.state_dict().items() if name in names}
    state["score.weight"] = model.get_output_embeddings().weight.detach().cpu()
    classifier.load_state_dict(state, assign=True)
    copy_buffers(model, classifier)
    return classifier


def _make_config(config: PreTrainedConfig) -> PreTrainedConfig:
    changed = deepcopy(config)
    changed.num_labels = 1
    changed.pad_token_id = get_classifier_pad_id(config)
    changed.get_text_config().pad_token_id = changed.pad_token_id
    return changed


def load_classifier(folder: Path, *, device: str, dtype: str = "auto", trust_remote_code: bool = False) -> Any:
    """Loads a one-output classifier; with `auto` in its own dtype, or in float32 without native bf16. Raises
    ArtifactError if `folder` has none."""
    with quiet():
        try:
            model = AutoModelForSequenceClassification.from_pretrained(
                folder,
                dtype=dtype,
                use_safetensors=True,
                local_files_only=True,
                trust_remote_code=trust_remote_code,
                use_kernels=False,
            )
        except Exception as error:  # a corrupt file can raise anything
            raise make_load_error(folder, error) from None
    if model.config.num_labels != 1 or not is_classifier(model.config):
        hint = "`method: reward` trains one"
        raise ArtifactError(f"model folder {folder}", "does not contain a reward model with a single output", hint=hint)
    keeps_dtype = dtype != "auto" or resolve_dtype("auto", device)[0] == "bfloat16"
    if not keeps_dtype and get_bnb_type(model.config):
        model = model.dequantize()  # `transformers` refuses to cast a quantized model
    return (model if keeps_dtype else model.float()).eval().to(device)
