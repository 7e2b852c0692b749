"""Tensors in a model's files that `transformers` does not load, such as those of multi-token prediction (MTP).

Other programs need them: vLLM speculates with MTP layers. So a model that is written from a base model gets a copy of
them, bit for bit. Where they no longer fit, they are dropped with a warning, and its config stops announcing them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.common.logs import get_logger
from lmray.models.loading.hub_models import TensorHeader, list_weight_files
from lmray.models.loading.stored_weights import FLOATS, list_loaded_keys, read_stored_headers
from lmray.store.storage.files import write_json

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

    from lmray.models.types import HFModel

MTP_FIELDS = ("mtp_num_hidden_layers", "num_mtp_layers", "num_nextn_predict_layers")
"""The names under which configs state their number of MTP layers."""
COPIED_DTYPES = (*FLOATS, "I64", "I32", "BOOL")
"""Any other dtype means a quantized tensor, which needs the base model's `quantization_config`."""
NUM_NAMED = 3
_SIZE_FIELDS = ("num_hidden_layers", "num_attention_heads", "num_key_value_heads", "intermediate_size")
_COMPUTED = re.compile(r"(inv_freq|position_ids|\.attn\.bias|\.attention\.bias|masked_bias)$")
"""Buffers that old checkpoints stored, and that every loader computes."""
_BY_TOKEN = re.compile(r"(embed_tokens|[._]head)\.weight$")
_LAYER_INDEX = re.compile(r"(?:^|\.)(?:layers|h)\.(\d+)\.")
_TENSOR_NAME = re.compile(r"\.(weight\..+|[^.]+)$")
"""What follows the module in a stored name. bitsandbytes nests its scales: `weight.absmax`."""
_MTP_NAME = re.compile(r"mtp|nextn")
logger = get_logger(__name__)


@dataclass(frozen=True)
class UnloadedWeights:
    """What becomes of the unloaded tensors in `folder` when the model that was loaded from it is written."""

    folder: Path
    kept: Mapping[str, TensorHeader] = field(default_factory=dict)
    dropped: Collection[str] = ()
    reason: str = ""
    """Why they are dropped."""
    has_mtp: bool = False
    """Whether the written model has MTP layers."""

    def drop(self, reason: str) -> UnloadedWeights:
        """The same tensors, for a format that keeps none of them."""
        return UnloadedWeights(self.folder, dropped=[*self.dropped, *self.kept], reason=reason)

    def warn(self) -> None:
        """Says which tensors are dropped, if any."""
        if self.dropped:
            names = ", ".join(f"`{name}`" for name in sorted(self.dropped)[:NUM_NAMED])
            message = "the written model lacks %d tensors of %s that `transformers` does not load, such as %s: %s"
            logger.warning(message, len(self.dropped), self.folder, names, self.reason)

    def report(self, target: Path) -> None:
        """Warns of the dropped tensors, and makes the config in the folder `target` agree with the written ones."""
        self.warn()
        if self.has_mtp:
            return
        for name in _clear_mtp_fields(target / "config.json"):
            logger.warning("the written model has no weights for multi-token prediction, so its `%s` is 0", name)


def find_unloaded_weights(model: Any) -> UnloadedWeights:
    """The tensors that `model`, which may be sharded or on the meta device, has left in the folder it came from."""
    folder = Path(model.config.name_or_path)
    loads_mtp = any(_MTP_NAME.search(name) for name, _ in model.named_modules())
    has_files = bool(model.config.name_or_path) and (folder / "config.json").is_file() and list_weight_files(folder)
    if not has_files or not model.can_generate():  # an embedder or a classifier leaves the output head on purpose
        return UnloadedWeights(folder, has_mtp=loads_mtp)

    base_config = json.loads((folder / "config.json").read_bytes())
    unloaded = _list_unloaded(model, folder, is_quantized="quantization_config" in base_config)
    base_sizes = base_config.get("text_config") or base_config
    text_config = model.config.get_text_config()
    num_layers = base_sizes.get("num_hidden_layers") or text_config.num_hidden_layers

    if unloaded and _is_pruned(text_config, base_sizes):
        dropped = [key for key in unloaded if _is_mtp(key, num_layers) or not _LAYER_INDEX.search(key)]
        return UnloadedWeights(folder, dropped=dropped, reason="they do not fit the pruned model")
    if reason := _find_obstacle(unloaded, text_config):
        return UnloadedWeights(folder, dropped=list(unloaded), reason=reason)
    has_mtp = loads_mtp or any(_is_mtp(key, num_layers) for key in unloaded)
    return UnloadedWeights(folder, kept=unloaded, has_mtp=has_mtp)


def _list_unloaded(model: HFModel, folder: Path, *, is_quantized: bool) -> dict[str, TensorHeader]:
    headers = read_stored_headers(folder)
    loaded = list_loaded_keys(model, headers)
    unloaded = {key: header for key, header in headers.items() if key not in loaded and not _COMPUTED.search(key)}
    if not is_quantized:
        return unloaded

    # The scales of a quantized weight lie in its module, and have gone into the dequantized one.
    modules = {key.rpartition(".")[0] for key in loaded}
    return {key: header for key, header in unloaded.items() if _TENSOR_NAME.sub("", key) not in modules}


def _is_pruned(text_config: PreTrainedConfig, base_sizes: Mapping[str, Any]) -> bool:
    if hasattr(text_config, "block_configs") and "block_configs" not in base_sizes:
        return True
    stated = {name: base_sizes[name] for name in _SIZE_FIELDS if base_sizes.get(name) is not None}
    written = text_config.to_dict()
    return any(written.get(name, size) != size for name, size in stated.items())


def _is_mtp(key: str, num_layers: int) -> bool:
    """DeepSeek and GLM store their MTP layers as further decoder layers."""
    layer = _LAYER_INDEX.search(key)
    return bool(_MTP_NAME.search(key)) or (layer is not None and int(layer[1]) >= num_layers)


def _find_obstacle(unloaded: Mapping[str, TensorHeader], text_config: PreTrainedConfig) -> str | None:
    """Why the tensors cannot be copied, or None. They are copied together, since half of a layer is of no use."""
    for key, header in unloaded.items():
        if header.dtype not in COPIED_DTYPES:
            return "they are quantized, and the written model is not"
        has_row_per_token = _BY_TOKEN.search(key) and _is_mtp(key, text_config.num_hidden_layers)
        if has_row_per_token and header.shape[0] != text_config.vocab_size:
            return "they have another vocabulary"
    return None


def _clear_mtp_fields(path: Path) -> list[str]:
    """Sets the number of MTP layers in the config file `path` to 0. Returns the fields that this changed."""
    config = json.loads(path.read_bytes())
    cleared = []
    for section in (config, config.get("text_config") or {}):
        for name in MTP_FIELDS:
            if section.get(name):
                section[name] = 0
                cleared.append(name)
    if cleared:
        write_json(path, config)
    return cleared
