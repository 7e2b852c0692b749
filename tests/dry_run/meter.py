"""Runs the operators that touch `cuda` on fake tensors, and counts what a GPU would do.

Tensors on the CPU stay real, and mixing the two raises. Integers and small tensors that derive only from host values
keep those values, so lengths, positions and masks are the real ones. Any other value that the host reads is 1.
Not modeled: the caching allocator, NCCL's buffers, workspaces, and operators that take several launches.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import torch
import torch.distributed._tools.fake_collectives
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from tests.dry_run.shape_cache import ShapeCache

HERE = str(Path(__file__).parent)
GET_DEVICE = torch.ops.prim.device.default
NO_KERNEL = ("empty", "new_empty", "detach", "_unsafe_view", "set_", "record_stream", "lift_fresh", "sym_", "is_")
MATMULS = ("mm", "addmm", "addmm_", "bmm", "baddbmm", "_grouped_mm")
ATTENTION_KERNELS = {
    "_scaled_dot_product_cudnn_attention": "cudnn",
    "_scaled_dot_product_flash_attention": "flash",
    "_scaled_dot_product_efficient_attention": "efficient",
    "_safe_softmax": "math",
    "_varlen_attn": "varlen",
    "flex_attention": "flex",
}
READS = ("_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2", "bincount")
"""Operators whose result, or its shape, the host must read from the device."""
MAX_KNOWN_INTEGERS = 2**22
MAX_KNOWN_FLOATS = 2**12
MIN_QUADRATIC_LENGTH = 1024


@dataclass
class Counts:
    """Of one phase of a run."""

    peak_bytes: int = 0
    peak_at: str = ""
    launches: Counter[str] = field(default_factory=Counter)
    syncs: Counter[str] = field(default_factory=Counter)
    """By caller."""
    matmul_flops: float = 0.0
    engine_flops: float = 0.0
    """The part of `matmul_flops` that generates completions."""
    attention_flops: float = 0.0
    num_recomputed_attention: int = 0
    """Forward kernels of attention that run within a backward pass."""
    collective_bytes: int = 0
    attention_kernels: set[str] = field(default_factory=set)
    lookups: list[tuple[int, int, int, bool]] = field(default_factory=list)
    """Of each embedding of a batch: the table's rows, the batch's rows and their length, and whether autograd is on."""
    quadratic: set[str] = field(default_factory=set)
    """Tensors whose last two of at least three dimensions are one long length: dense masks and attention scores."""


class Meter(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.fake = FakeTensorMode(allow_non_fake_inputs=True)
        self.shapes = ShapeCache(self.fake)
        self.max_known_floats = MAX_KNOWN_FLOATS
        self.live_bytes = 0
        self.open_counts: list[Counts] = []
        self.invent: Callable[[torch.Tensor, str], None] = lambda values, caller: None
        """May overwrite the ones that the host reads in `caller`."""
        self._sizes: dict[int, int] = {}
        self._values: dict[int, torch.UntypedStorage] = {}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled, and the guard would be paid for on every operator

    def begin(self) -> Counts:
        self.open_counts.append(counts := Counts(self.live_bytes))
        return counts

    def end(self, counts: Counts) -> Counts:
        self.open_counts = [other for other in self.open_counts if other is not counts]
        return counts

    def launch(self, name: str, *, matmul_flops: float = 0.0, attention_flops: float = 0.0) -> None:
        for counts in self.open_counts:
            counts.launches[name] += 1
            counts.matmul_flops += matmul_flops
            counts.attention_flops += attention_flops

    def read_known(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """The values of `tensor` on the host, if they are known; without a synchronization."""
        if not isinstance(tensor, FakeTensor):
            return tensor
        if (storage := self._values.get(tensor.untyped_storage()._cdata)) is None:
            return None
        return torch.empty(0, dtype=tensor.dtype, device="cpu").set_(
            storage, tensor.storage_offset(), tensor.shape, tensor.stride()
        )

    def track(self, storage: torch.UntypedStorage, name: str) -> None:
        key = storage._cdata
        if key not in self._sizes:
            weakref.finalize(storage, self._free, key).atexit = False
        size = -(-storage.nbytes() // 512) * 512
        self.live_bytes += size - self._sizes.get(key, 0)
        self._sizes[key] = size
        for counts in self.open_counts:
            if self.live_bytes > counts.peak_bytes:
                counts.peak_bytes, counts.peak_at = self.live_bytes, f"{name} in {_find_caller()}"

    def is_tracked(self, storage: torch.UntypedStorage) -> bool:
        return storage._cdata in self._sizes

    def _free(self, key: int) -> None:
        self.live_bytes -= self._sizes.pop(key)
        self._values.pop(key, None)

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        if op is GET_DEVICE and isinstance(args[0], FakeTensor):  # most calls
            return args[0].device
        kwargs = kwargs or {}
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented
        if op is GET_DEVICE or torch._C._get_dispatch_mode(torch._C._TorchDispatchModeKey.FAKE):
            return op(*args, **kwargs)  # the latter: the shape propagation of DTensor, or a probe of lmray
        inputs = _list_tensors((args, tuple(kwargs.values())))
        target = torch.device(kwargs["device"]).type if kwargs.get("device") is not None else None
        if target != "cuda" and not any(isinstance(tensor, FakeTensor) for tensor in inputs):
            return op(*args, **kwargs)
        if torch.is_inference_mode_enabled():  # in which composite operators arrive whole
            with self:
                if (result := op.decompose(*args, **kwargs)) is not NotImplemented:
                    return result
        name = op._schema.name.partition("::")[2]
        if _synchronizes(name, args, kwargs, target):
            for counts in self.open_counts:
                counts.syncs[_find_caller()] += 1
        if target == "cpu" or name == "_local_scalar_dense" or (name == "copy_" and args[0].is_cpu):
            return op(*tree_map_only(FakeTensor, self._read, args), **kwargs)
        if target == "meta":
            return op(
                *tree_map_only(FakeTensor, lambda tensor: torch.empty(tensor.shape, dtype=tensor.dtype), args), **kwargs
            )
        result = self._run(op, name, args, kwargs, inputs)
        self._count(op, name, args, inputs, result)
        return result

    def _read(self, tensor: FakeTensor) -> torch.Tensor:
        if (known := self.read_known(tensor)) is not None:
            return known
        values = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        if values.numel() <= MAX_KNOWN_INTEGERS:  # the pages of a larger one stay untouched
            self.invent(values.fill_(1), _find_caller())
        return values

    def _run(self, op, name: str, args, kwargs, inputs):
        reads_shape = name in READS or _indexes_by_mask(name, args) or name == "repeat_interleave"
        if reads_shape and not name.endswith("_") and kwargs.get("output_size") is None:
            return tree_map_only(torch.Tensor, self._upload, op(*tree_map_only(FakeTensor, self._read, args), **kwargs))
        result = self.shapes.run(op, args, kwargs, inputs)
        outputs = [x for x in _list_tensors(result) if isinstance(x, FakeTensor) and x.device.type == "cuda"]
        for output in outputs:
            self.track(output.untyped_storage(), name)
        if not op.is_view and name not in ("detach", "record_stream"):
            self._propagate_values(op, name, args, kwargs, inputs, outputs)
        return result

    def _propagate_values(self, op, name: str, args, kwargs, inputs, outputs) -> None:
        is_small = all(
            x.numel() <= (self.max_known_floats if x.is_floating_point() else MAX_KNOWN_INTEGERS) for x in outputs
        )
        is_known = all(not isinstance(x, FakeTensor) or x.untyped_storage()._cdata in self._values for x in inputs)
        if outputs and is_small and is_known and op.namespace == "aten" and "empty" not in name:
            real_args, real_kwargs = tree_map_only(FakeTensor, self.read_known, (args, kwargs))
            real = op(*real_args, **real_kwargs | ({"device": "cpu"} if "device" in kwargs else {}))
            for output, values in zip(outputs, tree_leaves(real), strict=True):
                if output.untyped_storage()._cdata not in self._values:
                    self._remember(output, values)
        elif op._schema.is_mutable:
            arguments = dict(zip((argument.name for argument in op._schema.arguments), args, strict=False)) | kwargs
            written = [arguments.get(one.name) for one in op._schema.arguments if one.is_write]
            for tensor in tree_leaves(written):
                if isinstance(tensor, FakeTensor):
                    self._values.pop(tensor.untyped_storage()._cdata, None)

    def _upload(self, values: torch.Tensor) -> FakeTensor:
        with self.fake:
            tensor = torch.empty(values.shape, dtype=values.dtype, device="cuda:0")
        self.track(tensor.untyped_storage(), "read")
        self._remember(tensor, values)
        return tensor

    def _remember(self, tensor: FakeTensor, values: torch.Tensor) -> None:
        self._values[tensor.untyped_storage()._cdata] = torch.UntypedStorage(
            tensor.untyped_storage().nbytes(), device="cpu"
        )
        self.read_known(tensor).copy_(values)

    def _count(self, op, name: str, args, inputs, result) -> None:
        if op.namespace in ("c10d", "_c10d_functional"):
            for counts in self.open_counts:
                counts.collective_bytes += max((tensor.nbytes for tensor in inputs), default=0)
            return
        if op.is_view or name.startswith(NO_KERNEL):
            return
        outputs = _list_tensors(result)
        for shape in (tensor.shape for tensor in outputs if tensor.dim() > 2 and not tensor.requires_grad):
            if shape[-1] == shape[-2] >= MIN_QUADRATIC_LENGTH and (len(shape) == 4 or outputs[0].dtype == torch.bool):
                for counts in self.open_counts:
                    counts.quadratic.add(f"{list(shape)} from {name} in {_find_caller()}")
        for counts in self.open_counts:
            if name == "embedding" and args[1].dim() == 2:
                counts.lookups.append((len(args[0]), *args[1].shape, torch.is_grad_enabled()))
            if name in ATTENTION_KERNELS:
                counts.attention_kernels.add(ATTENTION_KERNELS[name])
                counts.num_recomputed_attention += _is_in_backward()
        if name in MATMULS:
            left, right = args[1:3] if "add" in name else args[:2]
            self.launch(name, matmul_flops=2 * left.numel() * right.shape[-1])
        elif name == "gemm_4bit":
            self.launch(name, matmul_flops=2 * args[0].numel() * outputs[0].shape[-1])
        elif "attention" in name or "varlen_attn" in name:
            self.launch(name, attention_flops=self._count_attention_flops(op, name, args))
        else:
            self.launch(name)

    def _count_attention_flops(self, op, name: str, args) -> float:
        """Two matmuls forward and five backward, over the pairs of query and key that the kernel does not skip."""
        is_backward = "backward" in name
        q, k = args[is_backward : is_backward + 2]
        if "varlen" in name:
            starts = args[6:8] if is_backward else args[3:5]
            window = args[13] if is_backward else args[9]
            pairs = q.shape[1] * _count_causal_pairs(*(self.read_known(one).diff() for one in starts), window[0])
        elif "flex" in name:
            pairs = q.shape[1] * args[-1]
        else:
            arguments = dict(zip((argument.name for argument in op._schema.arguments), args, strict=False))
            pairs = q.shape[:3].numel() * k.shape[2] / (2 if arguments.get("is_causal") else 1)
        return (10 if is_backward else 4) * pairs * q.shape[-1]


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1


def _list_tensors(value) -> list[torch.Tensor]:
    if isinstance(value, (list, tuple)):
        return [tensor for item in value for tensor in _list_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) else []


def _count_causal_pairs(num_queries: torch.Tensor, num_keys: torch.Tensor, window_left: int) -> int:
    seen = [torch.arange(keys - queries, keys) + 1 for queries, keys in zip(num_queries, num_keys, strict=True)]
    return int(torch.cat(seen).clamp(max=window_left + 1 if window_left >= 0 else 2**31).sum())


def _indexes_by_mask(name: str, args) -> bool:
    is_indexing = name in ("index", "index_put", "index_put_", "_index_put_impl_")
    return is_indexing and any(index is not None and index.dtype == torch.bool for index in args[1])


def _synchronizes(name: str, args, kwargs, target: str | None) -> bool:
    """Whether CUDA would: to read values, to index by a mask or from the host, or for a blocking copy either way."""
    if name == "_to_copy":
        return (target == "cpu" or args[0].is_cpu) and not kwargs.get("non_blocking")
    if name == "copy_":
        is_blocking = not (kwargs.get("non_blocking") or args[2:] == (True,))
        return args[0].is_cpu or (args[1].is_cpu and args[1].dim() > 0 and is_blocking)
    if name.startswith(("index_put", "_index_put")) or name == "index":
        return any(index is not None and (index.dtype == torch.bool or index.is_cpu) for index in args[1])
    is_unsized = name == "repeat_interleave" and kwargs.get("output_size") is None
    return name in READS or is_unsized


def _find_caller() -> str:
    frame = sys._getframe(1)
    while frame and ("/torch/" in frame.f_code.co_filename or frame.f_code.co_filename.startswith(HERE)):
        frame = frame.f_back
    return f"{Path(frame.f_code.co_filename).name}:{frame.f_code.co_name}" if frame else "the backward pass"
