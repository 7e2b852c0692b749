"""Estimates the memory of one training worker by part, from the tensors saved for the backward pass.

Start at `estimate_memory`. Throughout, `element_bytes` is the size of one element in the compute dtype.

The estimate adds up what autograd saves, tensor by tensor: `_count_layer_bytes` for a decoder layer,
`_count_adapter_bytes` for LoRA of rank r, `_count_fused_bytes` for both in fused kernels, `_count_expert_bytes` for
experts and `_count_tower_bytes` for images. A frozen matrix saves no activations. T is the sequence length.
`tests/unit/train/planning/test_memory.py` checks this sum against `saved_tensors_hooks`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np
import psutil

from lmray.components.sharding.base import Sharding
from lmray.data.batching import batch
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.inference.engines.native import MAX_OFFLINE_PREFILL_TOKENS
from lmray.models.loading.quantization import NF4_BLOCK_SIZE
from lmray.models.ops.distillation import NUM_CHUNK_COPIES, get_distillation_chunk_rows
from lmray.models.ops.linear_cross_entropy import get_chunk_rows
from lmray.models.ops.packed_attention import LENGTH_MULTIPLE, MAX_SHORT_TOKENS
from lmray.models.shape import DTYPE_BYTES, AdaptedLinear, ModelShape

FLOAT32_BYTES = DTYPE_BYTES["float32"]
HEAP_OVERHEAD = 0.5
"""Heap fragmentation on a CPU, as a fraction of the saved tensors: freed temporaries leave holes that are not reused.
`lmray bench memory` measured 0.3 to 0.9, and 0.5 on average."""
FUSED_OVERHEAD = {4: 0.0, 2: 0.35}
"""Heap fragmentation with fused kernels, which free few temporaries, by bytes per element. Fitted to measured runs."""
FUSED_BYTES = 140 * 2**20
"""Total code and buffers of the matmuls in fused kernels. Fitted to the same runs."""
CUDA_OVERHEAD = 0.1
"""Fragmentation in PyTorch's CUDA caching allocator. An allowance, not a measurement."""
CUDA_PROCESS_BYTES = 512 * 2**20
"""CUDA context and kernels of one process. An allowance, not a measurement."""
SAMPLING_BYTES = 48
"""Bytes per logit of the temporary tensors of sampling, most of which are float64: room for six of those."""
NUM_WHOLE_HIDDEN_STATES = 2
"""Hidden states of the whole sequence outside the layers that exist at a time, or their gradients."""
NUM_INPUTS_ON_GPU = 2
"""With activation offloading, how many of the layers' saved inputs the estimate puts on the GPU at a time."""
NUM_SOFTMAX_TENSORS = 3
"""Float32 tensors that exist at once in a softmax's backward pass: its output, that one's gradient, and its input's."""
NUM_DORA_TEMPORARIES = 3
"""Float32 tensors of the size of a DoRA layer's output that exist at once: two scaled parts, and their sum."""
NUM_IA3_TEMPORARIES = 3
"""Float32 tensors of an MLP's width in the backward pass of its scaling: a gradient, and its two products."""
NUM_POOLING_TEMPORARIES = 4
"""Tensors of an MLP's width, and float32 ones of the model's, that an embedder holds beyond what its layers save."""
USABLE_FRACTION = 0.9
"""Fraction of a machine's or a GPU's memory that a worker's estimate may fill."""


@dataclass(frozen=True)
class PlannedBatch:
    """The worst-case micro-batch: `count` sequences of the maximum length, with the most supervised tokens."""

    count: int
    """Number of sequences."""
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
    """This batch is itself one of a mask search: it trains pruning masks, which need the unmasked activations."""
    distilled: bool = False
    """The loss has a divergence from a teacher's logits."""
    search: PlannedBatch | None = None
    """For a pruning method, a second batch beside this one of training: the largest single sequence of its mask search,
    which runs `get_search_batch_size` at a time."""
    image_tokens: int = 0
    """The most image tokens in one sequence."""
    teacher: ModelShape | None = None
    """The teacher, if it is a second model."""
    padding_free: bool = False
    """The attention implementation needs neither a mask nor padding."""
    offloaded: bool = False
    """The inputs that checkpointed layers save are in host memory."""
    context_parallel: int = 1
    """Workers that share each sequence."""
    lacks_flash: bool = False
    """SDPA runs on a GPU without its flash kernel, so keys and values are repeated for every query head; see
    `lmray.models.ops.efficient_attention`."""
    emulates_bfloat16: bool = False
    """It computes in bfloat16 on a GPU that has no attention kernel for that, so attention runs in float32."""
    dora: bool = False
    """The adapted layers are DoRA's."""
    ia3: bool = False
    """The trained weights are IA3's vectors."""
    pooled: bool = False
    """The model is an embedder or a reranker. It has no logits, in whose place its backward pass would find room."""
    short_tokens: int = 0
    """The longest of the examples whose attention probabilities the fused kernels keep; 0 if the batch has none."""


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
    """The peak memory of one worker during a training step, in bytes by part and in `total`.

    - `weights`, `gradients`, `optimizer`: `sharding` divides them among the `workers`. A GPU holds none that is
      offloaded.
    - `masters`, `buffers`, `gathered`: a sharding's float32 master weights, its buffers, and all-gathered weights.
    - `averaged`: the weight average, in float32. `teacher`: the weights of a second model, which are never sharded.
    - `activations`: what autograd saves, with mixed precision's 16-bit copies of the float32 trainable weights.
    - `logits`: what the loss needs. `search`: what a pruning method's mask search needs beyond a step.
    - `process`: the libraries, or the CUDA context.
    - `loading`: with `loads_unsharded`, a CPU's extra peak from loading all weights before sharding.
    """
    parts = count_state_bytes(
        shape, optimizer_bytes=optimizer_bytes, averages_weights=averages_weights, workers=workers, sharding=sharding
    )
    if sharding and device == "cuda":
        parts |= {part: 0 for part in parts if part in sharding.offloaded_state}

    copy_bytes = _count_weight_copy_bytes(shape, dtype)
    shards_weights = sharding is not None and workers > 1 and "weights" in sharding.sharded_state
    if sharding and shards_weights:
        if copy_bytes and sharding.gathers_master_weights:
            parts["gathered"] = _count_gathered_bytes(shape, "float32")
        else:  # the weights arrive in the compute dtype, so no matmul casts a copy
            parts["gathered"] = _count_gathered_bytes(shape, dtype)
            copy_bytes = 0

    if micro_batch.teacher:
        parts["teacher"] = micro_batch.teacher.weights_bytes
    parts["activations"] = _count_activation_bytes(shape, micro_batch, dtype, device) + copy_bytes
    parts["logits"] = _count_logit_bytes(shape, micro_batch, dtype, device)
    if micro_batch.search:
        parts["search"] = _count_search_bytes(shape, micro_batch, dtype, device)
    parts["process"] = CUDA_PROCESS_BYTES if device == "cuda" else process_bytes

    # These peaks do not coincide with that of the loss, so only their excess over it counts.
    if shards_weights and device == "cuda":
        # At the start of a pass, embedding and head are also in a buffer.
        buffer_bytes = shape.embedding * DTYPE_BYTES[dtype]
        at_start = buffer_bytes + _count_held_bytes(shape, micro_batch, dtype, parts["activations"])
        in_layers = _count_unreduced_bytes(shape, dtype) + parts["activations"]
        parts["gathered"] += max(0, max(at_start, in_layers) - parts["activations"] - parts["logits"])
    if shards_weights and loads_unsharded and device == "cpu":
        loading_peak = shape.weights_bytes + parts["process"] + parts.get("teacher", 0)
        parts["loading"] = max(0, loading_peak - sum(parts.values()))

    return parts | {"total": sum(parts.values())}


def _count_held_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, activation_bytes: int) -> int:
    """The part of a GPU's `activation_bytes` that exists when the backward pass starts: all but a recomputed layer."""
    if not micro_batch.checkpointed:
        return activation_bytes
    all_layers = count_saved_bytes(shape, replace(micro_batch, checkpointed=False), dtype, device="cuda")
    return max(0, activation_bytes - all_layers // shape.layers // micro_batch.context_parallel)


def _count_unreduced_bytes(shape: ModelShape, dtype: str) -> int:
    """Bytes of a trained layer's unsharded gradient, and of the float32 buffer in which the previous layer's is still
    being reduced. An adapter's gradients are too small to count."""
    if all(linear.r for linear in shape.adapted):
        return 0
    layer_parameters = (shape.language - shape.embedding) // shape.layers
    return min(layer_parameters, shape.trained) * (DTYPE_BYTES[dtype] + FLOAT32_BYTES)


def find_worst_batch(
    sequences: batch.PackedDataset | ChunkedDataset, count: int, *, fused: bool = False
) -> PlannedBatch:
    """The micro-batch of `count` sequences that needs the most memory."""
    largest_supervised = np.sort(sequences.supervised)[-count:]
    return PlannedBatch(
        count,
        tokens=int(sequences.lengths.max()),  # a micro-batch is padded to its longest sequence
        supervised=math.ceil(int(largest_supervised.sum()) / len(largest_supervised)),
        packed=bool((sequences.sizes > 1).any()),
        fused=fused,
        short_tokens=_find_longest_short_example(sequences),
    )


def _find_longest_short_example(sequences: batch.PackedDataset | ChunkedDataset) -> int:
    """The length of the longest example of up to MAX_SHORT_TOKENS that may fill the worst micro-batch; 0 if none."""
    longest = int(sequences.lengths.max())
    if (sequences.sizes == 1).all():
        return longest if longest <= MAX_SHORT_TOKENS else 0
    if isinstance(sequences, ChunkedDataset):  # a chunk may cut an example to any length
        return min(longest, MAX_SHORT_TOKENS)
    lengths = sequences.table.lengths
    return int(lengths[lengths <= MAX_SHORT_TOKENS].max(initial=0))


def get_search_batch_size(micro_batch: int) -> int:
    """Micro-batch size of the mask search. Its sequences save up to 40% more than in training and fragment a CPU's heap
    more; half the batch was measured to be no slower."""
    return max(1, micro_batch // 2)


def count_saved_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, *, device: str = "cpu") -> int:
    """Bytes that autograd saves in all layers for one micro-batch."""
    element_bytes = DTYPE_BYTES[dtype]
    tokens = micro_batch.count * micro_batch.tokens

    if micro_batch.checkpointed:
        # Each layer saves only its input, and the backward pass recomputes one layer at a time.
        input_bytes = tokens * shape.hidden * element_bytes
        is_offloaded = micro_batch.offloaded and device == "cuda"
        num_inputs = NUM_INPUTS_ON_GPU if is_offloaded else shape.layers
        all_layers = count_saved_bytes(shape, replace(micro_batch, checkpointed=False), dtype, device=device)
        return num_inputs * input_bytes + all_layers // shape.layers

    if micro_batch.fused:
        return tokens * shape.layers * _count_fused_bytes(shape, element_bytes, micro_batch.short_tokens)

    per_token = shape.layers * _count_layer_bytes(shape, micro_batch, element_bytes)
    per_token += FLOAT32_BYTES * shape.trained_norms  # their total width: each also saves its normalized input
    per_token += _count_adapter_bytes(shape, element_bytes)
    if micro_batch.ia3:  # the gradient of a vector needs what it scales, which PEFT casts to float32
        per_token += FLOAT32_BYTES * shape.trained
    saved = tokens * per_token + _count_expert_bytes(shape, tokens, element_bytes)
    if micro_batch.dora:
        saved += _count_dora_bytes(shape, tokens, element_bytes)
    return saved


def _count_layer_bytes(shape: ModelShape, micro_batch: PlannedBatch, element_bytes: int) -> int:
    """Bytes saved per token in one decoder layer of `transformers`, apart from its adapters and routed experts."""
    repeats_keys = micro_batch.packed or micro_batch.eager or micro_batch.lacks_flash
    key_width = shape.query_width if repeats_keys else shape.key_value_width
    attention_bytes = FLOAT32_BYTES if micro_batch.emulates_bfloat16 else element_bytes

    saved = attention_bytes * 2 * shape.query_width  # queries and the attention output
    saved += attention_bytes * 2 * key_width  # keys and values
    if micro_batch.emulates_bfloat16:  # the output again, as the output projection reads it
        saved += element_bytes * shape.query_width
    saved += FLOAT32_BYTES * shape.heads  # the log-sum-exp of each head's attention scores
    saved += element_bytes * 3 * shape.intermediate  # gate, activated gate and up projection
    saved += 2 * FLOAT32_BYTES * (shape.hidden + 1)  # the input and the scale of two norms
    saved += shape.count_recurrent_bytes(element_bytes)

    if micro_batch.packed:  # this token's row of the attention mask
        saved += attention_bytes * micro_batch.tokens
    if micro_batch.searched:  # values, gate and up before masking
        saved += element_bytes * (shape.key_value_width + 2 * shape.intermediate)
    if micro_batch.eager:  # the attention weights, whose softmax is computed in float32 and then cast
        saved += shape.heads * micro_batch.tokens * (FLOAT32_BYTES + _count_cast_bytes(element_bytes))
    return saved


def _count_cast_bytes(element_bytes: int) -> int:
    """Bytes per element of a float32 tensor's copy in the compute dtype: 0 in float32, which needs no copy."""
    return element_bytes if element_bytes < FLOAT32_BYTES else 0


def _count_expert_bytes(shape: ModelShape, tokens: int, element_bytes: int) -> int:
    """Bytes saved in the routed experts of all layers."""
    experts = shape.experts
    if experts is None:
        return 0

    per_expert = 3 * shape.hidden  # its input, and its output before and after reordering
    per_expert += 4 * experts.width  # gate, up, activated gate and their product
    per_token = experts.top_k * element_bytes * per_expert
    per_token += FLOAT32_BYTES * experts.count  # the router's score of every expert

    # PEFT adds LoRA's update to a copy of the adapted weights; `adapted` is their number.
    copy_bytes = element_bytes * experts.adapted
    return tokens * experts.layers * per_token + copy_bytes


def _count_tower_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str) -> int:
    """Bytes of the vision tower's activations. A trained tower saves them for all images; a frozen one holds one
    layer's, for one image at a time."""
    vision = shape.vision
    if vision is None:
        return 0

    patch_bytes = micro_batch.image_tokens * vision.patches_per_token * DTYPE_BYTES[dtype]
    width = 4 * vision.hidden  # the inputs and outputs of two norms
    width += 4 * vision.hidden  # queries, keys, values and the attention output
    width += 2 * vision.intermediate  # the MLP's activation, before and after
    layer_bytes = patch_bytes * width

    if "tower" not in vision.trained_parts:
        return layer_bytes
    if micro_batch.checkpointed:  # every layer's input, and the one layer that is being recomputed
        return layer_bytes + micro_batch.count * vision.layers * patch_bytes * vision.hidden
    return micro_batch.count * vision.layers * layer_bytes


def _count_teacher_bytes(teacher: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes of a teacher's forward pass, which holds one layer's activations at a time."""
    unpacked = PlannedBatch(
        micro_batch.count,
        micro_batch.tokens,
        supervised=0,
        packed=False,
        eager=teacher.attention == "eager",
        lacks_flash=micro_batch.lacks_flash,
        emulates_bfloat16=micro_batch.emulates_bfloat16,
    )
    return count_saved_bytes(teacher, unpacked, dtype, device=device) // teacher.layers


def _count_fused_bytes(shape: ModelShape, element_bytes: int, short_tokens: int) -> int:
    """Bytes saved per token in one layer of `lmray.models.kernels.fused`, with its adapters."""
    elements = 4 * shape.hidden  # the inputs and outputs of two norms
    elements += 2 * shape.query_width  # queries, and the output projection's input
    elements += 2 * shape.key_value_width  # keys and values
    elements += 3 * shape.intermediate  # gate, up and their product

    # Gate and up are computed as one matmul. The estimate allows each of them twice its r outputs.
    low_rank = 0
    for linear in shape.adapted:
        is_gate_or_up = linear.out_features == shape.intermediate
        low_rank += 2 * linear.r if is_gate_or_up else linear.r
    elements += low_rank // shape.layers

    # Attention keeps its output and a float32 for each head, or else the probabilities of a short example.
    long_bytes = element_bytes * shape.query_width + FLOAT32_BYTES * shape.heads
    num_keys = LENGTH_MULTIPLE * math.ceil(short_tokens / LENGTH_MULTIPLE)
    short_bytes = element_bytes * shape.heads * num_keys
    norm_bytes = 2 * FLOAT32_BYTES
    return element_bytes * elements + max(long_bytes, short_bytes) + norm_bytes


def _count_adapter_bytes(shape: ModelShape, element_bytes: int) -> int:
    """Bytes per token of the inputs and low-rank outputs of all adapted layers."""
    low_rank_bytes = element_bytes * sum(linear.r for linear in shape.adapted)
    all_inputs = sum(linear.in_features for linear in shape.adapted)

    # With dropout, each adapted layer saves an input of its own and a mask.
    if any(linear.dropout for linear in shape.adapted):
        return low_rank_bytes + 2 * element_bytes * all_inputs

    # The cases below leave out the output projection's input, which is already counted as the attention output.
    if shape.trained_norms and element_bytes < FLOAT32_BYTES:
        # Trained norms output float32, and each adapted layer casts its own copy.
        return low_rank_bytes + element_bytes * (all_inputs - shape.layers * shape.query_width)

    # Layers with the same parent and input size read one tensor, as the query, key and value projections do.
    distinct_inputs = {
        (linear.parent, linear.in_features) for linear in shape.adapted if not _follows_attention(linear, shape)
    }
    return low_rank_bytes + element_bytes * sum(in_features for _, in_features in distinct_inputs)


def _count_dora_bytes(shape: ModelShape, tokens: int, element_bytes: int) -> int:
    """Bytes that DoRA saves in all layers beyond what LoRA does."""
    linears = [linear for linear in shape.adapted if linear.r]

    # The gradient of the magnitudes needs the outputs of the base layer and of the low-rank update.
    saved = tokens * element_bytes * sum(2 * linear.out_features for linear in linears)

    # With dropout, PEFT multiplies by the base weight a second time, and that matmul saves it dequantized.
    if shape.is_quantized:
        saved += element_bytes * sum(linear.in_features * linear.out_features for linear in linears if linear.dropout)
    return saved


def _count_dora_temporary_bytes(linear: AdaptedLinear, tokens: int, element_bytes: int) -> int:
    """Bytes that one DoRA layer holds only while it runs."""
    # PEFT gets B A by passing an identity matrix through both factors, and takes the norm of W + s B A.
    identity_bytes = linear.in_features**2 * (FLOAT32_BYTES + _count_cast_bytes(element_bytes))
    norm_bytes = linear.in_features * linear.out_features * (3 * element_bytes + FLOAT32_BYTES)
    output_bytes = NUM_DORA_TEMPORARIES * tokens * linear.out_features * FLOAT32_BYTES
    return max(identity_bytes, norm_bytes) + output_bytes


def _follows_attention(linear: AdaptedLinear, shape: ModelShape) -> bool:
    """Whether the shape of `linear` shows it to be the attention's output projection. A square one cannot be told from
    the query projection, and counts as sharing its input."""
    is_output = linear.in_features == shape.query_width and linear.out_features == shape.hidden
    return is_output and shape.query_width != shape.hidden


def _count_weight_copy_bytes(shape: ModelShape, dtype: str) -> int:
    """Bytes of the trainable weights' copies in the compute dtype, which each matmul saves for the backward pass under
    mixed precision. 0 if the weights are held in that dtype already."""
    in_compute_dtype = shape.trained * DTYPE_BYTES[dtype]
    return in_compute_dtype if shape.trained_bytes > in_compute_dtype else 0


def count_state_bytes(
    shape: ModelShape, *, optimizer_bytes: int, averages_weights: bool, workers: int, sharding: Sharding | None
) -> dict[str, int]:
    """The parts of `estimate_memory` that a worker holds between steps too, wherever it holds them."""
    sharded = sharding.sharded_state if sharding else frozenset()
    num_shards = sharding.count_shards(workers) if sharding else workers

    parts = {"weights": shape.weights_bytes, "gradients": shape.trained_bytes, "optimizer": optimizer_bytes}
    for part in parts:
        if part in sharded:
            parts[part] = math.ceil(parts[part] / num_shards)

    # Every worker keeps the scales of all quantization blocks, a byte each: add those of the other shards.
    if shape.is_quantized and "weights" in sharded:
        scale_bytes = (shape.language - shape.embedding) // NF4_BLOCK_SIZE
        parts["weights"] += scale_bytes * (num_shards - 1) // num_shards

    float32_bytes = FLOAT32_BYTES * shape.trained
    if averages_weights:
        parts["averaged"] = math.ceil(float32_bytes / num_shards) if "weights" in sharded else float32_bytes
    if sharding and sharding.has_master_weights:
        parts["masters"] = math.ceil(float32_bytes / num_shards)
        parts["buffers"] = sharding.buffer_bytes(shape.trained)
    return parts


def _count_gathered_bytes(shape: ModelShape, dtype: str) -> int:
    """Bytes of the all-gathered weights in `dtype`: embedding, head, the current layer and the prefetched one."""
    element_bytes = DTYPE_BYTES[dtype]
    decoder_parameters = shape.language - shape.embedding  # both count parameters
    two_layers = 2 * (decoder_parameters // shape.layers)
    layer_bytes = two_layers * element_bytes
    if shape.is_quantized and shape.experts is None:
        # NF4 packs two weights into a byte, and one matrix at a time is dequantized.
        packed_elements = two_layers // 2 // element_bytes
        layer_bytes = (packed_elements + shape.hidden * shape.intermediate) * element_bytes
    return shape.embedding * element_bytes + layer_bytes


def estimate_kept_attention_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str) -> int:
    """A GPU's bytes for attention's outputs in the layers that have it, with the log-sum-exp of each head's scores."""
    tokens = micro_batch.count * micro_batch.tokens
    if micro_batch.search:
        tokens = max(tokens, get_search_batch_size(micro_batch.count) * micro_batch.search.tokens)

    element_bytes = FLOAT32_BYTES if micro_batch.emulates_bfloat16 else DTYPE_BYTES[dtype]
    num_layers = shape.layers - shape.num_layers_without_attention
    per_token = num_layers * (element_bytes * shape.query_width + FLOAT32_BYTES * shape.heads)
    kept = tokens * per_token // micro_batch.context_parallel  # each worker of a group has its share of the heads
    return int(kept * (1 + CUDA_OVERHEAD))


def estimate_sequence_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, *, device: str) -> int:
    """An upper bound on the bytes that each further sequence in the micro-batch adds."""
    training_bytes = _count_sequence_bytes(shape, micro_batch, dtype, device)
    if micro_batch.search is None:
        return training_bytes

    # A mask search runs half as many sequences at a time; see `get_search_batch_size`.
    search_bytes = _count_sequence_bytes(shape, micro_batch.search, dtype, device)
    return max(training_bytes, math.ceil(search_bytes / 2))


def _count_search_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes that a pruning method's mask search may need beyond a training step."""
    assert micro_batch.search is not None
    training_bytes = _count_sequence_bytes(shape, micro_batch, dtype, device)
    search_bytes = _count_sequence_bytes(shape, micro_batch.search, dtype, device)
    row_bytes = estimate_sequence_bytes(shape, micro_batch, dtype, device=device)

    # With m sequences, a step takes m * training_bytes, and a search max(1, m // 2) * search_bytes. The plan takes
    # m * row_bytes + max(0, search_bytes - row_bytes), which bounds both for any m and is linear in m, as
    # `find_max_micro_batch` assumes. The step's own share is counted in the other parts.
    return micro_batch.count * (row_bytes - training_bytes) + max(0, search_bytes - row_bytes)


def _count_sequence_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes of activations and logits that one more sequence adds to `micro_batch`."""

    def count(planned: PlannedBatch) -> int:
        activation_bytes = _count_activation_bytes(shape, planned, dtype, device)
        logit_bytes = _count_logit_bytes(shape, planned, dtype, device)
        return activation_bytes + logit_bytes

    return count(replace(micro_batch, count=micro_batch.count + 1)) - count(micro_batch)


def _count_activation_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes of the activations at the peak of a step, with the allocator's fragmentation."""
    element_bytes = DTYPE_BYTES[dtype]
    saved = count_saved_bytes(shape, micro_batch, dtype, device=device)

    # Context parallelism divides what the layers save, but masks, embeddings and last hidden states stay whole.
    hidden_state = micro_batch.count * micro_batch.tokens * shape.hidden * element_bytes
    if micro_batch.context_parallel > 1:
        divisible = count_saved_bytes(shape, replace(micro_batch, packed=False), dtype, device=device)
        masks = saved - divisible
        saved = divisible // micro_batch.context_parallel + masks + NUM_WHOLE_HIDDEN_STATES * hidden_state
    elif device == "cuda":  # the last norm's input and output
        saved += NUM_WHOLE_HIDDEN_STATES * hidden_state

    saved += _count_tower_bytes(shape, micro_batch, dtype)
    if micro_batch.teacher:  # its pass is over before the student's begins
        saved = max(saved, _count_teacher_bytes(micro_batch.teacher, micro_batch, dtype, device))
    if shape.experts:  # one layer's gradient of the adapted weights, from which LoRA's is computed
        saved += element_bytes * shape.experts.adapted // shape.experts.layers
    saved += _count_temporary_bytes(shape, micro_batch, element_bytes, device)

    if micro_batch.fused:
        return int(saved * (1 + FUSED_OVERHEAD[element_bytes])) + FUSED_BYTES
    overhead = CUDA_OVERHEAD if device == "cuda" else HEAP_OVERHEAD
    return int(saved * (1 + overhead))


def _count_temporary_bytes(shape: ModelShape, micro_batch: PlannedBatch, element_bytes: int, device: str) -> int:
    """Bytes of the temporary tensors of one layer that are too large for the allowance for fragmentation."""
    tokens = micro_batch.count * math.ceil(micro_batch.tokens / micro_batch.context_parallel)
    sizes = [0]
    if micro_batch.dora:
        sizes += [_count_dora_temporary_bytes(linear, tokens, element_bytes) for linear in shape.adapted if linear.r]
    if micro_batch.eager and device == "cuda":  # the softmax's output is counted as saved
        sizes.append((NUM_SOFTMAX_TENSORS - 1) * tokens * shape.heads * micro_batch.tokens * FLOAT32_BYTES)
    if micro_batch.ia3:
        sizes.append(NUM_IA3_TEMPORARIES * tokens * shape.intermediate * FLOAT32_BYTES)
    if micro_batch.pooled and device == "cuda":  # gradients in an MLP, and the last hidden states with theirs
        width = NUM_POOLING_TEMPORARIES * (element_bytes * shape.intermediate + FLOAT32_BYTES * shape.hidden)
        sizes = [size + tokens * width for size in sizes]
    return max(sizes)


def _count_logit_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str, device: str) -> int:
    """Bytes that the loss needs for the logits, which are computed for the supervised tokens only."""
    element_bytes = DTYPE_BYTES[dtype]
    tokens = micro_batch.count * micro_batch.supervised
    if micro_batch.distilled:
        teacher = micro_batch.teacher or shape  # without a second model, the base model is the teacher
        return _count_distillation_bytes(shape, teacher, tokens, element_bytes, device)

    # Without chunking, all logits exist at once: in the softmax, and as a soft cap saves them.
    if not shape.has_linear_head:
        return tokens * shape.vocabulary * (NUM_SOFTMAX_TENSORS * FLOAT32_BYTES + element_bytes)

    # Chunked cross-entropy holds the logits of one chunk, and every token's hidden state with its gradient.
    chunk_tokens = min(tokens, get_chunk_rows(shape.vocabulary, device))
    chunk_bytes = chunk_tokens * shape.vocabulary * (FLOAT32_BYTES + _count_cast_bytes(element_bytes))
    hidden_bytes = 2 * tokens * shape.hidden * element_bytes
    return chunk_bytes + hidden_bytes + _count_head_gradient_bytes(shape, element_bytes)


def _count_head_gradient_bytes(shape: ModelShape, element_bytes: int) -> int:
    """Bytes that a chunked loss needs for a trainable head: its float32 gradient, and one chunk's update to that."""
    return shape.trained_head * (FLOAT32_BYTES + element_bytes)


def _count_distillation_bytes(
    shape: ModelShape, teacher: ModelShape, tokens: int, element_bytes: int, device: str
) -> int:
    """Bytes that the chunked distillation loss needs for `tokens` supervised tokens."""
    chunk_tokens = min(tokens, get_distillation_chunk_rows(shape.vocabulary, device))
    chunk_bytes = NUM_CHUNK_COPIES * chunk_tokens * shape.vocabulary * FLOAT32_BYTES

    # Per token, each model keeps the input of its head or, without a linear head, its logits.
    if shape.has_linear_head:
        student_width = 2 * shape.hidden  # with its gradient
    else:
        student_width = 4 * shape.vocabulary  # before and after a tanh that caps them (Gemma), each with its gradient
    # The teacher's exist twice, since its examples are concatenated.
    keeps_head_input = teacher.has_linear_head and not teacher.trained_head  # see `supervised_lazy_logits`
    teacher_width = 2 * teacher.hidden if keeps_head_input else 2 * teacher.vocabulary
    token_bytes = tokens * element_bytes * (student_width + teacher_width)

    return chunk_bytes + token_bytes + _count_head_gradient_bytes(shape, element_bytes)


def estimate_forward_bytes(shape: ModelShape, micro_batch: PlannedBatch, dtype: str) -> int:
    """A GPU's peak in a forward pass without gradient: one layer's activations, and the logits."""
    all_layers = count_saved_bytes(shape, replace(micro_batch, checkpointed=False), dtype, device="cuda")
    activations = all_layers // shape.layers + _count_tower_bytes(shape, micro_batch, dtype)
    return int(activations * (1 + CUDA_OVERHEAD)) + _count_logit_bytes(shape, micro_batch, dtype, "cuda")


def estimate_generation_bytes(shape: ModelShape, dtype: str, *, rows: int, tokens: int) -> int:
    """A GPU's peak while it generates `rows` sequences of `tokens`: their KV cache, one layer of it gathered for
    attention, and the larger of a prefill and of sampling."""
    cache = shape.kv_cache_bytes(dtype, rows=rows, tokens=tokens)

    num_prefilled = min(rows, math.ceil(MAX_OFFLINE_PREFILL_TOKENS / tokens))
    prefill = PlannedBatch(num_prefilled, tokens, supervised=1, packed=False, eager=shape.attention == "eager")
    prefill_bytes = estimate_forward_bytes(shape, prefill, dtype)
    sampling_bytes = SAMPLING_BYTES * rows * shape.vocabulary

    return cache + cache // shape.layers + max(prefill_bytes, sampling_bytes)


def find_max_micro_batch(total_bytes: int, *, rows: int, row_bytes: int, memory_bytes: int) -> int:
    """The largest micro-batch that fits in `memory_bytes`, or 0, given that `rows` sequences of `row_bytes` each bring
    the worker to `total_bytes`."""
    fixed_bytes = total_bytes - rows * row_bytes
    free_bytes = USABLE_FRACTION * memory_bytes - fixed_bytes
    return max(0, int(free_bytes // row_bytes))


def get_process_bytes() -> int:
    """RSS of this process. With libraries and data loaded but no weights, it is the baseline of a worker."""
    return psutil.Process().memory_info().rss
