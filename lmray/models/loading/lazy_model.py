"""Runs a model that does not fit in memory: each weight is read when an operator needs it, and freed afterwards.

A lazy weight is a placeholder, one NaN expanded to its shape, with a function that returns its values. Within
`LazyModel.activate`, operators get those values, so model code and PEFT run unchanged. Outside it they get NaN.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from torch.overrides import TorchFunctionMode
from torch.utils import swap_tensors

from lmray.common.heartbeat import HEARTBEAT
from lmray.common.logs import get_logger
from lmray.common.units import human_bytes
from lmray.models.kernels.recurrent import use_plain_kernels
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.load import load_empty_model, load_model, make_load_error
from lmray.models.loading.progress import track_loading
from lmray.models.loading.quantization import check_not_prequantized
from lmray.models.loading.sharded_load import DeferredModel, find_full_load_reason
from lmray.models.pooling.spec import PoolingTask
from lmray.models.rope import RopeScaling
from lmray.store.metrics.progress_state import ProgressCallback, ignore_progress
from lmray.torch_internals import TorchDispatchMode, mutates_arguments

Reader = Callable[[], torch.Tensor]
"""Returns a weight's values in a new tensor, of any floating-point dtype."""
CHUNK_ELEMENTS = 2**21
"""Elements of a matrix that are converted to another dtype at a time."""
_ALIASING = (torch.ops.aten.detach, torch.ops.aten.alias, torch.ops.aten.set_)
"""Operators that only pass a tensor's storage on, as in `state_dict` and parametrizations."""
logger = get_logger(__name__)


class LazyModel:
    """A `model` on the CPU, some of whose weights are lazy."""

    def __init__(self, model: Any):
        self.model = model
        self._readers: dict[torch.UntypedStorage, Reader] = {}
        self._on_read: Callable[[torch.Tensor], None] = lambda weight: None

    @property
    def has_lazy_weights(self) -> bool:
        return bool(self._readers)

    def is_lazy(self, value: object) -> bool:
        if not isinstance(value, torch.Tensor) or value.layout != torch.strided:
            return False
        return value.untyped_storage() in self._readers

    def make_weight(self, like: torch.Tensor, reader: Reader) -> torch.nn.Parameter:
        """A new lazy weight with the shape and dtype of `like`."""
        placeholder = torch.full((), torch.nan, dtype=like.dtype).expand(like.shape)
        self._readers[placeholder.untyped_storage()] = reader
        return torch.nn.Parameter(placeholder, requires_grad=False)

    def defer_weights(self, find_reader: Callable[[str], Reader]) -> None:
        """Makes all weights of a model on the meta device lazy, each with the reader for its name."""
        for name, weight in self.model.named_parameters():
            swap_tensors(weight, self.make_weight(weight, find_reader(name)))

    def get_reader(self, weight: torch.Tensor) -> Reader:
        return self._readers.get(weight.untyped_storage()) or weight.data.clone

    def set_reader(self, weight: torch.Tensor, reader: Reader) -> None:
        """Makes `weight` lazy, with the values of `reader`."""
        if self.is_lazy(weight):
            self._readers[weight.untyped_storage()] = reader
        else:
            weight.data = self.make_weight(weight, reader).data

    def read(self, weight: torch.Tensor) -> torch.Tensor:
        """The values of `weight`, not yet cast to its dtype."""
        if not self.is_lazy(weight):
            return weight.detach()
        HEARTBEAT.beat("reading weights")
        self._on_read(weight)
        return self.get_reader(weight)()

    @contextmanager
    def activate(self, device: str = "cpu") -> Iterator[None]:
        """Lets the block compute with lazy weights, without gradients. Linear layers multiply on `device`."""
        with torch.no_grad(), use_plain_kernels(), _ReadOnUse(self), _UpcastInChunks(self, device):
            yield

    @contextmanager
    def report_reads(self, task: str, progress: ProgressCallback) -> Iterator[None]:
        """Reports how many of the model's lazy weights the block has read, as `task`."""
        pending = {weight.untyped_storage() for weight in self.model.parameters() if self.is_lazy(weight)}
        total = max(len(pending), 1)

        def report(weight: torch.Tensor) -> None:
            pending.discard(weight.untyped_storage())
            progress(task, total - len(pending), total)

        previous = self._on_read
        self._on_read = report
        try:
            yield
        finally:
            self._on_read = previous
        progress(task, total, total)


class _ReadOnUse(TorchDispatchMode):
    """Replaces lazy weights among the arguments of each operator by their values."""

    def __init__(self, lazy: LazyModel):
        super().__init__()
        self._lazy = lazy
        self._recent: dict[Reader, torch.Tensor] = {}

    def __torch_dispatch__(
        self, func: Any, types: Collection[type], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func.overloadpacket in _ALIASING:
            return func(*args, **(kwargs or {}))
        values = self._substitute(args, func)
        result = func(*values, **{key: self._substitute(value, func) for key, value in (kwargs or {}).items()})
        if mutates_arguments(func) and self._lazy.is_lazy(args[0]):  # what is written stays in memory
            self._lazy.set_reader(args[0], values[0].clone)
            return args[0]
        return result

    def _substitute(self, value: Any, func: object) -> Any:
        if type(value) in (list, tuple):
            return [self._substitute(item, func) for item in value]
        if not self._lazy.is_lazy(value):
            return value
        reader = self._lazy.get_reader(value)
        if reader not in self._recent:
            if func is not torch.ops.aten.select.int:  # a loop over experts takes turns between its stacked matrices
                self._recent.clear()
            self._recent[reader] = self._lazy.read(value).to(value.dtype)
        return self._recent[reader]


class _UpcastInChunks(TorchFunctionMode):
    """Runs embeddings and linear layers without a float32 copy of their matrix, which can be a third of a model."""

    def __init__(self, lazy: LazyModel, device: str):
        super().__init__()
        self._lazy = lazy
        self._device = device

    def __torch_function__(
        self, func: Any, types: Collection[type], args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        is_known = func in (torch.nn.functional.embedding, torch.nn.functional.linear) and len(args) > 1
        if not is_known or not self._lazy.is_lazy(args[1]):
            return func(*args, **(kwargs or {}))
        inputs, weight, *rest = args
        if func is torch.nn.functional.embedding:
            return func(inputs, self._lazy.read(weight), *rest, **(kwargs or {})).to(weight.dtype)
        inputs = inputs.to(self._device)
        chunks = (rows.to(self._device).to(weight.dtype) for rows in split_rows(self._lazy.read(weight)))
        # The outputs are joined on the host, because a trained model may fill the GPU.
        outputs = torch.cat([func(inputs, rows).cpu() for rows in chunks], -1)
        bias = rest[0] if rest else (kwargs or {}).get("bias")
        return outputs if bias is None else outputs + bias


def split_rows(tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Views of about CHUNK_ELEMENTS each; a vector stays whole."""
    return tensor.split(max(CHUNK_ELEMENTS // tensor[0].numel(), 1)) if tensor.dim() > 1 else (tensor,)


def load_lazy_model(
    folder: Path,
    dtype: str,
    *,
    trust_remote_code: bool = False,
    rope_scaling: RopeScaling | None = None,
    pooling: PoolingTask | None = None,
    max_whole_bytes: float | None = None,
    progress: ProgressCallback = ignore_progress,
) -> LazyModel:
    """The model of `load_model`, with lazy weights. If they cannot be read one by one, loads them all, with `progress`:
    after a warning, or else up to `max_whole_bytes`. Raises MemoryError beyond that, and what `load_model` raises, as
    does reading a weight."""
    empty = load_empty_model(
        fetch_weights(folder),
        dtype=dtype,
        trust_remote_code=trust_remote_code,
        rope_scaling=rope_scaling,
        pooling=pooling,
    )
    check_not_prequantized(empty.config, folder)
    if reason := find_full_load_reason(empty, folder):
        num_bytes = sum(weight.nbytes for weight in empty.parameters())
        size = human_bytes(num_bytes)
        if max_whole_bytes is None:
            logger.warning("the model in %s is loaded whole, into %s of host memory: %s", folder, size, reason)
        elif num_bytes > max_whole_bytes:
            raise MemoryError(f"it would take {size} of host memory: {reason}")
        with track_loading(progress):
            model = load_model(
                folder, dtype, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling
            )
        return LazyModel(model)

    deferred = DeferredModel(
        folder, dtype, trust_remote_code=trust_remote_code, rope_scaling=rope_scaling, pooling=pooling
    )
    lazy = LazyModel(deferred.model)
    lazy.defer_weights(lambda name: partial(_read_stored, deferred, name))
    return lazy


def _read_stored(deferred: DeferredModel, name: str) -> torch.Tensor:
    try:
        return deferred.stored.read(name)
    except (SafetensorError, OSError) as error:
        raise make_load_error(deferred.folder, error) from None


def load_lazy_compressed(folder: Path) -> LazyModel:
    """The model as `transformers` loads it, rounding of activations included. Its matrices stay compressed, and each is
    decompressed when it is used."""
    compressors = import_module("compressed_tensors.compressors")
    lazy = LazyModel(load_model(folder, "float32", keep_compressed=True))
    for layer in lazy.model.modules():
        scheme = getattr(layer, "quantization_scheme", None)
        if scheme is None:
            continue
        compressor = compressors.BaseCompressor.get_value_from_registry(scheme.format)
        stored = dict(layer.named_parameters(recurse=False))
        like = torch.empty(layer.out_features, layer.in_features, device="meta")
        layer.weight = lazy.make_weight(like, partial(_read_decompressed, compressor, stored, scheme))
    return lazy


def _read_decompressed(compressor: Any, stored: dict[str, torch.Tensor], scheme: object) -> torch.Tensor:
    return compressor.decompress(stored, scheme)["weight"]
