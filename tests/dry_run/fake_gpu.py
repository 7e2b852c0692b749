"""A fake GPU for this process. Everything that is replaced here belongs to another library,
and would need a real GPU or the real weights; nothing belongs to lmray."""

from __future__ import annotations

import json
import math
import shutil
import struct
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import safetensors.torch
import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.distributed.fsdp._fully_shard import _fsdp_init
from torch.distributed.tensor import DTensor
from torch.optim import optimizer
from torch.utils import _foreach_utils

from tests.dry_run.fake_fla import install_fla
from tests.dry_run.gpus import GPUS, Gpu, SdpaCall, choose_sdpa_kernel
from tests.dry_run.meter import Meter

DEVICE = "cuda:0"
FLEX_BLOCK_SIZE = 128
MAX_WRITTEN_BYTES = 2**28
DTYPE_NAMES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
STOCK_SDPA = torch.nn.functional.scaled_dot_product_attention


def install(meter: Meter) -> None:
    """Call before transformers is imported. The GPU is an H100 until another is selected."""
    _fake_cuda_module()
    select_gpu(GPUS["H100"])
    _fake_tensor_methods(meter)
    _fake_triton(meter)
    install_fla(meter)
    _write_large_files_sparsely()
    _fake_flex_attention(meter)
    _fake_4bit_parameters()


def select_gpu(gpu: Gpu) -> None:
    major, minor = gpu.capability
    properties = SimpleNamespace(
        name=gpu.device_name,
        major=major,
        minor=minor,
        total_memory=gpu.memory_bytes,
        multi_processor_count=gpu.num_multiprocessors,
        memory_clock_rate=2619000,
        memory_bus_width=5120,
    )
    cuda = torch.cuda
    cuda.is_bf16_supported = lambda including_emulation=True: including_emulation or gpu.is_ampere_or_newer
    cuda.get_device_capability = lambda *_: gpu.capability
    cuda.get_device_name = lambda *_: gpu.device_name
    cuda.get_device_properties = lambda *_: properties
    cuda.mem_get_info = lambda *_: (gpu.memory_bytes, gpu.memory_bytes)
    torch.nn.functional.scaled_dot_product_attention = partial(_attend, gpu)


def _fake_cuda_module() -> None:
    class Nothing:
        def __init__(self, *_, **__): ...
        def __enter__(self): ...
        def __exit__(self, *_): ...
        def __getattr__(self, name):
            return lambda *_, **__: Nothing()

    cuda = torch.cuda
    for name in ("_lazy_init", "set_device", "synchronize", "set_rng_state", "empty_cache"):
        setattr(cuda, name, lambda *_, **__: None)
    cuda.Stream = cuda.Event = cuda.stream = cuda.current_stream = cuda.device = torch.Event = Nothing
    torch.accelerator.current_stream = Nothing
    cuda.get_rng_state = lambda *_: torch.zeros(16, dtype=torch.uint8)
    cuda.current_device = lambda: 0
    cuda.device_count = lambda: 8
    cuda.max_memory_allocated = cuda.max_memory_reserved = cuda.memory_allocated = cuda.memory_reserved = lambda *_: 0
    cuda.amp.common.amp_definitely_not_available = lambda: False
    torch._C._set_only_lift_cpu_tensors(True)


def _fake_tensor_methods(meter: Meter) -> None:
    resize = torch.UntypedStorage.resize_
    data_ptr = torch.UntypedStorage.data_ptr

    def resize_and_track(storage, size):  # FSDP2 frees gathered weights this way
        result = resize(storage, size)
        if meter.is_tracked(storage):
            meter.track(storage, "resize_")
        return result

    def get_address(storage):  # by which libraries find the weights that share memory
        return storage._cdata << 40 if meter.is_tracked(storage) else data_ptr(storage)

    @torch.no_grad()
    def convert(model, fn, recurse=True):  # the stock one swaps tensors in place, which fake ones refuse
        converted = {}
        for module in model.modules():
            for key, old in module._parameters.items():
                if old is not None and id(old) not in converted:
                    new = fn(old)
                    converted[id(old)] = old if new is old else torch.nn.Parameter(new, old.requires_grad)
                module._parameters[key] = converted.get(id(old))
            module._buffers.update({key: fn(old) for key, old in module._buffers.items() if old is not None})
        return model

    def move_states(parameters, buffers, device):  # FSDP2 would assign to `.data`
        for tensor in (*parameters, *buffers):
            if tensor.is_cpu:
                moved = tensor.detach().to(device)
                is_parameter = isinstance(tensor, torch.nn.Parameter)
                moved = torch.nn.Parameter(moved, tensor.requires_grad) if is_parameter else moved
                tensor.__class__, moved.__class__ = type(moved), type(tensor)  # `swap_tensors` refuses weak references
                tensor.__dict__, moved.__dict__ = vars(moved), vars(tensor)
                torch._C._swap_tensor_impl(tensor, moved)

    _fsdp_init._move_states_to_device = move_states
    for types in (_foreach_utils._foreach_supported_types, optimizer._foreach_supported_types):
        types.append(FakeTensor)
    torch.UntypedStorage.resize_ = resize_and_track
    torch.UntypedStorage.data_ptr = get_address
    FakeTensor.data_ptr = lambda self: self.untyped_storage().data_ptr() + self.storage_offset() * self.element_size()
    torch.nn.Module._apply = convert
    torch.Tensor.pin_memory = lambda self: self
    FakeTensor.tolist = lambda self: self.cpu().tolist()


def _attend(
    gpu: Gpu, query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, *, scale=None, enable_gqa=False
):
    """`scaled_dot_product_attention` with the kernel that `gpu` would run."""
    if not query.is_cuda:
        return STOCK_SDPA(query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa)
    inputs = query, key, value
    if torch.is_autocast_enabled("cuda"):
        inputs = tuple(tensor.to(torch.get_autocast_dtype("cuda")) for tensor in inputs)
    dtype = inputs[0].dtype
    call = SdpaCall(
        dtype=str(dtype).removeprefix("torch."),
        head_size=query.shape[-1],
        has_mask=attn_mask is not None,
        has_grouped_queries=query.shape[-3] != key.shape[-3],
        is_causal_with_more_keys=is_causal and query.shape[-2] != key.shape[-2],
        needs_gradient=any(tensor.requires_grad for tensor in inputs),
        allows_cudnn=torch.backends.cuda.cudnn_sdp_enabled(),
    )
    assert enable_gqa or not call.has_grouped_queries

    bias = attn_mask
    if bias is not None:
        if bias.dtype == torch.bool:
            bias = torch.where(bias, inputs[0].new_zeros(()), -torch.inf)
        bias = bias.to(dtype).expand(*query.shape[:3], key.shape[2])

    aten = torch.ops.aten
    kernel = choose_sdpa_kernel(gpu, call)
    assert not (kernel == "cudnn" and call.has_mask and call.needs_gradient), "may return NaN: pytorch/pytorch#196678"
    if kernel == "flash":
        return aten._scaled_dot_product_flash_attention(*inputs, 0.0, is_causal, scale=scale)[0]
    if kernel == "math":
        with torch.autocast("cuda", enabled=False):
            math_kernel = aten._scaled_dot_product_attention_math
            return math_kernel(*inputs, bias, 0.0, is_causal, scale=scale, enable_gqa=enable_gqa)[0]
    fused = getattr(aten, f"_scaled_dot_product_{kernel}_attention")
    return fused(*inputs, bias, call.needs_gradient, 0.0, is_causal, scale=scale)[0]


def _fake_triton(meter: Meter) -> None:
    """Liger allocates in PyTorch, so its memory is right without running its kernels."""
    from triton.runtime.jit import JITFunction  # noqa: PLC0415

    def run(kernel, *args, **kwargs):
        tensors = [value for value in (*args, *kwargs.values()) if isinstance(value, torch.Tensor)]
        assert all(type(tensor) is not DTensor and tensor.is_cuda for tensor in tensors), kernel.__name__
        meter.launch(kernel.__name__)

    JITFunction.run = run


@torch.library.custom_op("dry_run::flex_attention", mutates_args=())
def _flex(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, pairs: int) -> tuple[torch.Tensor, torch.Tensor]:
    raise NotImplementedError


@torch.library.custom_op("dry_run::flex_attention_backward", mutates_args=())
def _flex_backward(
    output: torch.Tensor, q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, pairs: int
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    raise NotImplementedError


def _save_flex_inputs(ctx, inputs, output) -> None:
    ctx.save_for_backward(output[0], *inputs[:3])
    ctx.pairs = inputs[3]


_flex.register_fake(lambda q, k, v, pairs: (torch.empty_like(q), q.new_empty(q.shape[:3], dtype=torch.float32)))
_flex_backward.register_fake(lambda output, q, k, v, pairs: tuple(map(torch.empty_like, (q, k, v))))
_flex.register_autograd(
    lambda ctx, *_: (*_flex_backward(*ctx.saved_tensors, ctx.pairs), None), setup_context=_save_flex_inputs
)


def _fake_flex_attention(meter: Meter) -> None:
    """Its kernels are compiled for a GPU. A block counts as computed if the real mask admits one of its corners."""
    from torch.nn.attention.flex_attention import BlockMask  # noqa: PLC0415
    from transformers import masking_utils  # noqa: PLC0415
    from transformers.integrations.flex_attention import WrappedFlexAttention  # noqa: PLC0415

    def create_block_mask(mask_mod, B, H, Q_LEN, KV_LEN, device, _compile):
        firsts = torch.arange(0, Q_LEN, FLEX_BLOCK_SIZE, device=device)
        corners = torch.stack([firsts, (firsts + FLEX_BLOCK_SIZE - 1).clamp(max=Q_LEN - 1)], dim=1).flatten()
        rows = torch.arange(B, device=device)[:, None, None]
        admitted = meter.read_known(mask_mod(rows, rows * 0, corners[:, None], corners[None]))
        block_mask = object.__new__(BlockMask)
        block_mask.seq_lengths, block_mask.kv_indices = (Q_LEN, KV_LEN), torch.empty(B, 1, 0, 0)
        blocks = admitted.reshape(-1, len(firsts), 2, len(firsts), 2).any(dim=(2, 4))
        block_mask.pairs = int(blocks.sum()) * FLEX_BLOCK_SIZE**2
        return block_mask

    def attend(q, k, v, *, block_mask, **_):
        output, lse = _flex(*(tensor.to(v.dtype) for tensor in (q, k, v)), block_mask.pairs)
        return output, SimpleNamespace(lse=lse)

    masking_utils.create_block_mask = create_block_mask
    WrappedFlexAttention.__call__ = lambda self: attend


def _fake_4bit_parameters() -> None:
    """A fake tensor cannot become bitsandbytes' parameter class, so a plain parameter carries its attributes."""
    from transformers.integrations.bitsandbytes import Bnb4bitQuantize  # noqa: PLC0415

    def convert(self, input_dict, full_layer_name=None, model=None, **_):
        from bitsandbytes.functional import quantize_4bit  # noqa: PLC0415

        ((values,),), layer = input_dict.values(), model.get_submodule(full_layer_name.removesuffix(".weight"))
        packed, layer.quant_state = quantize_4bit(values, compress_statistics=True, quant_type="nf4")
        weight = torch.nn.Parameter(packed, requires_grad=False)
        vars(weight).update(quant_state=layer.quant_state, compress_statistics=True, quant_type="nf4")
        layer._is_hf_initialized = True
        return {full_layer_name: weight}

    Bnb4bitQuantize.convert = convert


def write_sparse_weights(path: Path, shapes: Mapping[str, tuple[torch.dtype, tuple[int, ...]]]) -> None:
    """A safetensors file of zeros that takes no disk space."""
    header, end = {"__metadata__": {"format": "pt"}}, 0
    for name, (dtype, shape) in shapes.items():
        start, end = end, end + math.prod(shape) * dtype.itemsize
        header[name] = {"dtype": DTYPE_NAMES[dtype], "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(8 + len(text) + end)


def _write_large_files_sparsely() -> None:
    stock = safetensors.torch.save_file

    def save_file(tensors, filename, metadata=None):
        on_host = {name: tensor.cpu() for name, tensor in tensors.items()}
        if sum(tensor.nbytes for tensor in on_host.values()) <= MAX_WRITTEN_BYTES:
            return stock(on_host, filename, metadata)
        return write_sparse_weights(Path(filename), {name: (x.dtype, tuple(x.shape)) for name, x in on_host.items()})

    safetensors.torch.save_file = save_file
    shutil.disk_usage = lambda path: SimpleNamespace(total=4 * 10**12, free=4 * 10**12)
