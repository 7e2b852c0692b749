"""Estimates the memory of one training worker by part, from the tensors saved for the backward pass.

Per layer and token, autograd saves (T: sequence length): the inputs of the adapters' A matrices (a shared input once)
and their r outputs; queries, keys, values and the attention output, plus one float32 per head; the float32 inputs of
two norms; and the gate, activated gate and up projection of the gated MLP. A packed sequence also needs a mask of T
values per token and, on a CPU, keys and values repeated for every query head. A pruning mask search also saves values,
gate and up before masking. Trainable norms also save their normalized input; frozen matrices save no activations. For
fused kernels see `_count_fused_bytes`, for experts `_count_expert_bytes`, and for images `_count_tower_bytes`.
`tests/unit/train/planning/test_memory.py` checks this sum against `saved_tensors_hooks`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import psutil

from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.engines.native import MAX_OFFLINE_PREFILL_TOKENS
from lmray.models.loading.quantization import NF4_BLOCK_SIZE
from lmray.models.shape import DTYPE_BYTES, AdaptedLinear, ModelShape
from lmray.ops.distillation import NUM_CHUNK_COPIES, get_distillation_chunk_rows
from lmray.ops.linear_cross_entropy import get_chunk_rows
from lmray.sharding.base import Sharding

HEAP_OVERHEAD = 0.5
"""Heap fragmentation on a CPU, as a fraction of the saved tensors: freed temporaries leave holes that are not reused.
`lmray bench memory` measured 0.3 to 0.9, and 0.5 on average."""
FUSED_OVERHEAD = {4: 0.0, 2: 0.35}
"""Heap fragmentation with fused kernels, which free few temporaries, by bytes per element."""
FUSED_BYTES = 140 * 2**20
"""Total code and buffers of the matmuls in fused kernels."""
CUDA_OVERHEAD = 0.1
"""Fragmentation in PyTorch's CUDA caching allocator."""
CUDA_PROCESS_BYTES = 512 * 2**20
"""CUDA context and kernels of one process."""
SAMPLING_BYTES = 48
"""Temporaries of sampling per logit, most of them float64."""
NUM_WHOLE_HIDDEN_STATES = 2
"""Under context parallelism, hidden states of the whole sequence that exist at a time, or their gradients."""
USABLE_FRACTION = 0.9
"""Fraction of a machine's memory that a micro-batch may fill."""


@dataclass(frozen=True)
class PlannedBatch:
    """The worst-case micro-batch: `count` sequences of the maximum length, with the most supervised tokens."""

    count: int
    tokens: int
    """Length of the longest sequence."""
    supervised: int
    """Mean supervised tokens of the `count` sequences with the most."""
    packed: bool
    """Some sequence holds several examples, which a dense mask keeps apart."""
    fused: bool = False
    """Steps use `lmray.models.kernels.fused`."""
    eager: bool = False
    """Eager attention, which saves T weights per token and head."""
    checkpointed: bool = False
    """Layers save only their inputs, and are recomputed one at a time."""
    searched: bool = False
    """The batch trains pruning masks, which need the unmasked activations."""
    distilled: bool = False
    """The loss has a divergence from a teacher's logits."""
    search: PlannedBatch | None = None
    """The largest single sequence of the mask search, which runs `get_search_batch_size` at a time."""
    image_tokens: int = 0
    """The most image tokens in one sequence."""
    teacher: ModelShape | None = None
    """The teacher, if it is a second model."""
    padding_free: bool = False
    """Its attention needs neither a mask nor padding."""
    offloaded: bool = False
    """The inputs that checkpointed layers save are in host memory."""
    context_parallel: int = 1
    """Workers that share each sequence."""


def find_worst_batch(
    sequences: batch.PackedDataset | ChunkedDataset, count: int, *, fused: bool = False
) -> PlannedBatch:
    """The micro-batch of `count` sequences that needs the most memory."""
    supervised = np.sort(sequences.supervised)[-count:]
    tokens = int(sequences.lengths.max())
    packed = bool((sequences.sizes > 1).any())
    return PlannedBatch(count, tokens, -(-int(supervised.sum()) // len(supervised)), packed, fused)


def get_search_batch_size(micro_batch: int) -> int:
    """Micro-batch size of the mask search. Its sequences save up to 40% more than in training and fragment a CPU's heap
    more; half the batch was measured to be no slower."""
    return max(1, micro_batch // 2)


def count_saved_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, *, device: str = "cpu") -> int:
    """Bytes that autograd saves in all layers for one micro-batch; the module docstring lists the tensors."""
    if micro_batch.checkpointed:
        inputs = micro_batch.count * micro_batch.tokens * shape.hidden * DTYPE_BYTES[dtype]
        all_layers = count_saved_bytes(shape, replace(micro_batch, checkpointed=False), dtype, device=device)
        return (2 if micro_batch.offloaded and device == "cuda" else shape.layers) * inputs + all_layers // shape.layers
    if micro_batch.fused:
        return micro_batch.count * micro_batch.tokens * shape.layers * _count_fused_bytes(shape, DTYPE_BYTES[dtype])
    width = DTYPE_BYTES[dtype]
    repeated = micro_batch.packed and device == "cpu"
    keys = shape.query_width if repeated else shape.key_value_width
    layer = width * (2 * shape.query_width + 2 * keys + 3 * shape.intermediate) + 4 * shape.heads
    layer += 2 * (4 * shape.hidden + 4)
    if micro_batch.packed:
        layer += width * micro_batch.tokens
    if micro_batch.searched:
        layer += width * (shape.key_value_width + 2 * shape.intermediate)
    if micro_batch.eager:
        layer += shape.heads * micro_batch.tokens * (4 + (width if width < 4 else 0))
    per_token = shape.layers * layer + 4 * shape.trained_norms + _count_adapter_bytes(shape, width)
    tokens = micro_batch.count * micro_batch.tokens
    return tokens * per_token + _count_expert_bytes(shape, tokens, width)


def _count_expert_bytes(shape: ModelShape, tokens: int, width: int) -> int:
    """Bytes saved in the routed experts: for each token and chosen expert its input, its output before and after
    reordering, and gate, up, activated gate and their product. With LoRA also a copy of the adapted weights, to which
    PEFT adds the update."""
    if (experts := shape.experts) is None:
        return 0
    per_token = experts.top_k * width * (3 * shape.hidden + 4 * experts.width) + 4 * experts.count
    return tokens * experts.layers * per_token + width * experts.adapted


def _count_tower_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str) -> int:
    """Bytes of the vision tower's activations: per layer and patch, eight hidden and two intermediate ones. A trained
    tower saves them for all images; a frozen one holds one layer's, for one image at a time."""
    if (vision := shape.vision) is None:
        return 0
    patch_bytes = micro_batch.image_tokens * vision.patches_per_token * DTYPE_BYTES[dtype]
    layer = patch_bytes * (8 * vision.hidden + 2 * vision.intermediate)
    if "tower" not in vision.trained_parts:
        return layer
    if micro_batch.checkpointed:
        return layer + micro_batch.count * vision.layers * patch_bytes * vision.hidden
    return micro_batch.count * vision.layers * layer


def _count_teacher_bytes(teacher: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes of a teacher's forward pass, which holds one layer's activations at a time."""
    unpacked = PlannedBatch(micro_batch.count, micro_batch.tokens, 0, packed=False, eager=teacher.attention == "eager")
    return count_saved_bytes(teacher, unpacked, dtype, device=device) // teacher.layers


def _count_fused_bytes(shape: ModelShape, width: int) -> int:
    """Bytes saved per token and fused layer: the norms' inputs and outputs plus one float32 each; queries, keys, values
    and the attention output, which is saved again as the next input; gate, up and their product; the adapters' r
    outputs, twice for gate and up because they share those buffers."""
    saved = 4 * shape.hidden + 3 * shape.query_width + 2 * shape.key_value_width + 3 * shape.intermediate
    saved += sum(layer.r * (1 + (layer.out_features == shape.intermediate)) for layer in shape.adapted) // shape.layers
    return width * saved + 4 * (shape.heads + 2)


def _count_adapter_bytes(shape: ModelShape, width: int) -> int:
    """Bytes per token of the inputs and low-rank outputs of all adapted layers. With dropout, each layer has its own
    input and mask. The output projection's input is already counted as the attention output."""
    inner = sum(linear.r for linear in shape.adapted) * width
    if any(linear.dropout for linear in shape.adapted):
        return inner + 2 * width * sum(linear.in_features for linear in shape.adapted)
    if shape.trained_norms and width < 4:  # norms then output float32, and each layer casts its own copy
        return inner + width * (sum(linear.in_features for linear in shape.adapted) - shape.layers * shape.query_width)
    shared = {(linear.parent, linear.in_features) for linear in shape.adapted if not _follows_attention(linear, shape)}
    return inner + width * sum(in_features for _, in_features in shared)


def _follows_attention(linear: AdaptedLinear, shape: ModelShape) -> bool:
    is_output = linear.in_features == shape.query_width and linear.out_features == shape.hidden
    return is_output and shape.query_width != shape.hidden


def estimate_memory(
    shape: ModelShape,
    micro_batch: PlannedBatch,
    dtype: str,
    *,
    optimizer_bytes: int,
    device: str,
    process_bytes: int,
    averages_weights: bool = False,
    workers: int = 1,
    sharding: Sharding | None = None,
    loads_unsharded: bool = False,
) -> dict[str, int]:
    """Bytes by part and in `total`.

    `sharding` divides weights, gradients and optimizer state among the `workers`, and may add `masters` (fp32 master
    weights), `buffers` and `gathered` (all-gathered weights). A GPU does not hold offloaded state. With
    `loads_unsharded`, `loading` is a CPU's extra peak from loading all weights before sharding. Mixed precision also
    holds bf16 copies of the fp32 trainable weights. `teacher` is the weights of a second model, which are never
    sharded. `averaged` is the weight average, in float32.
    """
    sharded = sharding.sharded_state if sharding else frozenset()
    copies = shape.trained * DTYPE_BYTES[dtype] if shape.trained_bytes > shape.trained * DTYPE_BYTES[dtype] else 0
    state = count_state_bytes(
        shape, optimizer_bytes=optimizer_bytes, averages_weights=averages_weights, workers=workers, sharding=sharding
    )
    offloaded = sharding.offloaded_state if sharding and device == "cuda" else {}
    parts = {part: 0 if part in offloaded else size for part, size in state.items()}
    shards_weights = workers > 1 and "weights" in sharded
    if sharding and shards_weights:
        casts = bool(copies) and sharding.gathers_master_weights
        parts["gathered"] = _count_gathered_bytes(shape, "float32" if casts else dtype)
        copies = copies if casts else 0  # each matmul saves its own copy for the backward pass
    parts |= {
        **({"teacher": micro_batch.teacher.weights_bytes} if micro_batch.teacher else {}),
        "activations": _activation_bytes(shape, micro_batch, dtype, device) + copies,
        "logits": _logit_bytes(shape, micro_batch, dtype, device),
        **({"search": _count_search_bytes(shape, micro_batch, dtype, device)} if micro_batch.search else {}),
        "process": CUDA_PROCESS_BYTES if device == "cuda" else process_bytes,
    }
    if shards_weights and device == "cuda":  # at the start of a pass, embedding and head are also in a buffer
        parts["gathered"] += max(0, shape.embedding * DTYPE_BYTES[dtype] - parts["activations"] - parts["logits"])
    if shards_weights and loads_unsharded and device == "cpu":
        parts["loading"] = max(
            0, shape.weights_bytes + parts["process"] + parts.get("teacher", 0) - sum(parts.values())
        )
    return parts | {"total": sum(parts.values())}


def count_state_bytes(
    shape: ModelShape, *, optimizer_bytes: int, averages_weights: bool, workers: int, sharding: Sharding | None
) -> dict[str, int]:
    """The parts of `estimate_memory` that a worker holds between steps too, wherever it holds them."""
    sharded = sharding.sharded_state if sharding else frozenset()
    shards = sharding.count_shards(workers) if sharding else workers
    sizes = {"weights": shape.weights_bytes, "gradients": shape.trained_bytes, "optimizer": optimizer_bytes}
    parts = {part: -(-size // (shards if part in sharded else 1)) for part, size in sizes.items()}
    if shape.is_quantized and "weights" in sharded:  # a byte for each block's scale, on every worker
        parts["weights"] += (shape.language - shape.embedding) // NF4_BLOCK_SIZE * (shards - 1) // shards
    if averages_weights:
        parts["averaged"] = -(-4 * shape.trained // (shards if "weights" in sharded else 1))
    if sharding and sharding.has_master_weights:
        parts["masters"] = -(-4 * shape.trained // shards)
        parts["buffers"] = sharding.buffer_bytes(shape.trained)
    return parts


def _count_gathered_bytes(shape: ModelShape, dtype: str) -> int:
    """All-gathered weights in the compute dtype: embedding, head, the current block and the prefetched one."""
    blocks = (shape.language - shape.embedding) // shape.layers * 2
    if shape.is_quantized and shape.experts is None:  # and one matrix is dequantized
        blocks = blocks // 2 // DTYPE_BYTES[dtype] + shape.hidden * shape.intermediate
    return (shape.embedding + blocks) * DTYPE_BYTES[dtype]


def estimate_sequence_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, *, device: str) -> int:
    """An upper bound on the bytes that each further sequence adds; a mask search runs half as many."""
    training = _sequence_bytes(shape, micro_batch, dtype, device)
    search = micro_batch.search
    return training if search is None else max(training, -(-_sequence_bytes(shape, search, dtype, device) // 2))


def _count_search_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Extra memory of a mask search over a training step. With m sequences a step takes m s bytes and a search max(1, m
    // 2) t. Both are at most m r + max(0, t - r) with r = max(s, t / 2), which is planned for any m."""
    assert micro_batch.search is not None
    training, searched = (_sequence_bytes(shape, part, dtype, device) for part in (micro_batch, micro_batch.search))
    each = estimate_sequence_bytes(shape, micro_batch, dtype, device=device)
    return micro_batch.count * (each - training) + max(0, searched - each)


def _sequence_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    larger = replace(micro_batch, count=micro_batch.count + 1)
    activations = _activation_bytes(shape, larger, dtype, device) - _activation_bytes(shape, micro_batch, dtype, device)
    return activations + _logit_bytes(shape, larger, dtype, device) - _logit_bytes(shape, micro_batch, dtype, device)


def _activation_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    saved = count_saved_bytes(shape, micro_batch, dtype, device=device)
    if micro_batch.context_parallel > 1:  # masks, embeddings and last hidden states stay whole
        split = count_saved_bytes(shape, replace(micro_batch, packed=False), dtype, device=device)
        hidden = micro_batch.count * micro_batch.tokens * shape.hidden * DTYPE_BYTES[dtype]
        saved += split // micro_batch.context_parallel - split + NUM_WHOLE_HIDDEN_STATES * hidden
    saved += _count_tower_bytes(shape, micro_batch, dtype)
    if teacher := micro_batch.teacher:  # its pass is over before the student's begins
        saved = max(saved, _count_teacher_bytes(teacher, micro_batch, dtype, device))
    if experts := shape.experts:  # one layer's gradient of the adapted weights, from which LoRA's is computed
        saved += DTYPE_BYTES[dtype] * experts.adapted // experts.layers
    if micro_batch.fused:
        return int(saved * (1 + FUSED_OVERHEAD[DTYPE_BYTES[dtype]])) + FUSED_BYTES
    return int(saved * (1 + (CUDA_OVERHEAD if device == "cuda" else HEAP_OVERHEAD)))


def _logit_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Logits of the supervised tokens. With chunked cross-entropy: one chunk in the compute dtype and in float32, every
    token's hidden state and gradient, and for a trainable head its float32 gradient and one chunk's update. Otherwise:
    all logits in the compute dtype, and in float32 with their gradient."""
    width = DTYPE_BYTES[dtype]
    tokens = micro_batch.count * micro_batch.supervised
    low = width if width < 4 else 0
    if micro_batch.distilled:
        return _count_distillation_bytes(shape, micro_batch.teacher or shape, tokens, width, device)
    if not shape.has_linear_head:
        return tokens * shape.vocabulary * (2 * 4 + low)
    chunk_tokens = min(tokens, get_chunk_rows(shape.vocabulary, device))
    chunk = chunk_tokens * shape.vocabulary * (4 + low)
    return chunk + tokens * shape.hidden * 2 * width + shape.trained_head * (4 + width)


def _count_distillation_bytes(shape: ModelShape, teacher: ModelShape, tokens: int, width: int, device: str) -> int:
    """One chunk's temporaries, and per token the input of each model's head, or without a linear head its logits:
    twice for the teacher, whose examples are concatenated, and with their gradient for the student."""
    chunk = min(tokens, get_distillation_chunk_rows(shape.vocabulary, device)) * shape.vocabulary * 4 * NUM_CHUNK_COPIES
    student = 2 * shape.hidden if shape.has_linear_head else 4 * shape.vocabulary  # also before a soft cap
    taught = 2 * (teacher.hidden if teacher.has_linear_head else teacher.vocabulary)
    return chunk + tokens * width * (student + taught) + shape.trained_head * (4 + width)


def estimate_forward_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str) -> int:
    """A GPU's peak in a forward pass without gradient: one layer's activations, and the logits."""
    layers = count_saved_bytes(shape, replace(micro_batch, checkpointed=False), dtype, device="cuda")
    activations = layers // shape.layers + _count_tower_bytes(shape, micro_batch, dtype)
    return int(activations * (1 + CUDA_OVERHEAD)) + _logit_bytes(shape, micro_batch, dtype, "cuda")


def estimate_generation_bytes(shape: ModelShape, dtype: str, *, rows: int, tokens: int) -> int:
    """A GPU's peak while it generates `rows` sequences of `tokens`: their KV cache, one layer of it gathered for
    attention, and the larger of a prefill and of sampling."""
    cache = shape.kv_cache_bytes(dtype, rows=rows, tokens=tokens)
    num_prefilled = min(rows, -(-MAX_OFFLINE_PREFILL_TOKENS // tokens))
    prefill = PlannedBatch(num_prefilled, tokens, supervised=1, packed=False, eager=shape.attention == "eager")
    sampling = SAMPLING_BYTES * rows * shape.vocabulary
    return cache + cache // shape.layers + max(estimate_forward_bytes(shape, prefill, dtype), sampling)


def find_max_micro_batch(total_bytes: int, *, rows: int, row_bytes: int, memory_bytes: int) -> int:
    """The largest micro-batch that fits in `memory_bytes`, or 0, given that `rows` sequences of `row_bytes` each bring
    the worker to `total_bytes`."""
    fixed = total_bytes - rows * row_bytes
    return max(0, int((USABLE_FRACTION * memory_bytes - fixed) // row_bytes))


def get_process_bytes() -> int:
    """RSS of this process. With libraries and data loaded but no weights, it is the baseline of a worker."""
    return psutil.Process().memory_info().rss
