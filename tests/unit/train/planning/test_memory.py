"""The activation memory estimate matches what autograd actually saves."""

from __future__ import annotations

from dataclasses import replace
from itertools import chain

import pytest
import torch

from lmray.components.adapters.base import Adapter
from lmray.components.adapters.full import Full
from lmray.components.adapters.lora import Lora
from lmray.components.adapters.partial import Partial
from lmray.components.pruning.gates import MaskGates
from lmray.components.pruning.structure import find_structure
from lmray.components.sharding.deepspeed import Deepspeed
from lmray.components.sharding.fsdp2 import Fsdp2
from lmray.data.batching.batch import collate, make_unpacked, pack
from lmray.data.batching.concat_chunk import ChunkedDataset
from lmray.data.tokenization.tokenize import IGNORED, TokenizedExample
from lmray.models.kernels.fused import FusedKernels
from lmray.models.kernels.lm_loss import supervised_loss
from lmray.models.loading.load import load_model
from lmray.models.precision import mixed_precision
from lmray.models.shape import read_shape
from lmray.testing.tiny import tiny_model_folder
from lmray.train.planning.memory import (
    PlannedBatch,
    count_saved_bytes,
    estimate_memory,
    estimate_sequence_bytes,
    find_max_micro_batch,
    find_worst_batch,
)

pytestmark = pytest.mark.integration


def example(length: int, supervised: int = 4) -> TokenizedExample:
    ids = tuple(range(3, 3 + length))
    return TokenizedExample(ids, (IGNORED,) * (length - supervised) + ids[length - supervised :])


def saved_bytes(folder, adapter: Adapter, rows, dtype: str, *, fused: bool = False, searched: bool = False) -> int:
    """Bytes of all tensors that autograd saves in a forward pass, excluding weights and their copies. With `searched`,
    pruning masks are trained too."""
    model = adapter.attach(load_model(folder, dtype).requires_grad_(False), seed=0).train()
    shapes = {tuple(parameter.shape) for parameter in model.parameters()}
    kept = {}

    def note(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        is_copy = tuple(tensor.shape) in shapes or tuple(tensor.shape[::-1]) in shapes
        if storage.data_ptr() not in weights and not is_copy:
            kept[storage.data_ptr()] = (storage.nbytes(), tensor)  # holding the tensor prevents address reuse
        return tensor

    batch = collate([tuple(chain.from_iterable(rows))] if fused else list(rows), pad_token_id=0)
    run = FusedKernels(model).activate(batch.position_ids_BT) if fused else mixed_precision(model)
    if searched:
        gates = MaskGates(model.eval(), find_structure(model, block=1))
        gates.masks = {kind: mask.clone().requires_grad_() for kind, mask in gates.masks.items()}
    # Only now are the weights at their final addresses; fusing may have freed earlier ones for reuse.
    weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor), run:
        supervised_loss(model, batch.inputs, batch.labels_BT)
    return sum(size for size, _ in kept.values())


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize(
    "adapter",
    [
        Lora(r=4),
        Lora(r=4, target_modules=("q_proj", "v_proj")),
        Lora(r=4, target_modules=("down_proj",)),
        Full(),
        Partial(train_layers=("*.mlp",)),
    ],
    ids=repr,
)
def test_layer_estimate_matches_autograd(tmp_path, dtype, packed, adapter):
    rows = pack([example(20), example(28)] * 2, max_length=48) if packed else make_unpacked([example(48)] * 2)
    sizes, sums = [], []
    for layers in (2, 6):  # the difference cancels embedding and head
        folder = tiny_model_folder(tmp_path / str(layers), num_hidden_layers=layers)
        sizes.append(saved_bytes(folder, adapter, rows, dtype))
        shape = read_shape(folder, lambda model: adapter.attach(model, seed=0), dtype=dtype)
        sums.append(count_saved_bytes(shape, find_worst_batch(rows, 2), dtype))
    assert sums[1] - sums[0] == pytest.approx(sizes[1] - sizes[0], rel=0.03)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_mask_search_estimate_matches_autograd(tmp_path, dtype):
    rows, sizes, sums = make_unpacked([example(48)] * 2), [], []
    for layers in (2, 6):
        folder = tiny_model_folder(tmp_path / str(layers), num_hidden_layers=layers)
        sizes.append(saved_bytes(folder, Lora(r=4), rows, dtype, searched=True))
        shape = read_shape(folder, lambda model: Lora(r=4).attach(model, seed=0), dtype=dtype)
        sums.append(count_saved_bytes(shape, replace(find_worst_batch(rows, 2), searched=True), dtype))
    assert sums[1] - sums[0] == pytest.approx(sizes[1] - sizes[0], rel=0.03)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("length", [32, 144], ids=["short", "long"])
def test_fused_layer_estimate_matches_autograd(tmp_path, dtype, length):
    rows = pack([example(length)] * 4, max_length=2 * length)  # a round length, so no internal padding
    sizes, sums = [], []
    for layers in (2, 6):
        folder = tiny_model_folder(tmp_path / str(layers), num_hidden_layers=layers)
        sizes.append(saved_bytes(folder, Lora(r=4), rows, dtype, fused=True))
        shape = read_shape(folder, lambda model: Lora(r=4).attach(model, seed=0))
        sums.append(count_saved_bytes(shape, find_worst_batch(rows, 2, fused=True), dtype))
    assert sums[1] - sums[0] == pytest.approx(sizes[1] - sizes[0], rel=0.03)


def test_the_worst_batch_knows_its_longest_short_example():
    examples = [example(20), example(50), example(200)]
    assert find_worst_batch(pack(examples, max_length=300), 1).short_tokens == 50
    assert find_worst_batch(make_unpacked(examples[:2]), 1).short_tokens == 50
    assert find_worst_batch(make_unpacked(examples), 1).short_tokens == 0
    assert find_worst_batch(ChunkedDataset(examples, max_length=64, isolate_examples=True), 1).short_tokens == 64


@pytest.mark.parametrize(("dtype", "dropout"), [("float32", 0.0), ("bfloat16", 0.1)])
def test_dora_estimate_matches_autograd(tmp_path, dtype, dropout):
    # Many tokens, because `saved_bytes` also counts the identity matrices that DoRA frees at once.
    rows, sizes, sums = make_unpacked([example(48)] * 8), [], []
    adapter = Lora(r=4, use_dora=True, lora_dropout=dropout)
    for layers in (1, 2):
        folder = tiny_model_folder(tmp_path / str(layers), num_hidden_layers=layers)
        sizes.append(saved_bytes(folder, adapter, rows, dtype))
        shape = read_shape(folder, lambda model: adapter.attach(model, seed=0), dtype=dtype)
        sums.append(count_saved_bytes(shape, replace(find_worst_batch(rows, 8), dora=True), dtype))
    assert sums[1] - sums[0] == pytest.approx(sizes[1] - sizes[0], rel=0.03)


def test_dropout_saves_an_input_and_a_mask_per_adapted_layer(tiny_model):
    shapes = [read_shape(tiny_model, lambda model, p=p: Lora(lora_dropout=p).attach(model, seed=0)) for p in (0.0, 0.1)]
    plain, dropped = (count_saved_bytes(shape, PlannedBatch(1, 16, 4, False), "float32") for shape in shapes)
    assert dropped > plain


def test_the_largest_micro_batch_is_the_last_that_fits(tiny_model):
    shape = read_shape(tiny_model, lambda model: Lora().attach(model, seed=0))
    rows, settings = (
        PlannedBatch(1, 256, 40, True),
        {"device": "cpu", "process_bytes": 10**8, "optimizer_bytes": 8 * shape.trained},
    )
    parts = estimate_memory(shape, rows, "bfloat16", **settings)
    assert parts["total"] == sum(size for part, size in parts.items() if part != "total")
    memory, one = 3 * 10**8, {"rows": 1, "row_bytes": estimate_sequence_bytes(shape, rows, "bfloat16", device="cpu")}
    max_micro_batch = find_max_micro_batch(parts["total"], **one, memory_bytes=memory)
    fits = [
        estimate_memory(shape, replace(rows, count=count), "bfloat16", **settings)["total"] <= 0.9 * memory
        for count in (max_micro_batch, max_micro_batch + 1)
    ]
    assert fits == [True, False]
    assert find_max_micro_batch(parts["total"], **one, memory_bytes=10**8) == 0


def test_gpu_has_its_own_allocator_and_process_overhead(tiny_model):
    shape = read_shape(tiny_model, lambda model: Lora().attach(model, seed=0))
    rows = PlannedBatch(4, 256, 40, False)
    cpu, gpu = (
        estimate_memory(shape, rows, "bfloat16", device=device, optimizer_bytes=0, process_bytes=10**8)
        for device in ("cpu", "cuda")
    )
    assert gpu["activations"] < cpu["activations"] and gpu["weights"] == cpu["weights"]
    assert cpu["process"] == 10**8 != gpu["process"]


def test_chunked_loss_holds_one_chunk_of_logits(tiny_model):
    shape = read_shape(tiny_model, lambda model: Lora().attach(model, seed=0))
    assert (
        shape.has_linear_head
        and not read_shape(tiny_model, lambda m: Lora(target_modules=("lm_head",)).attach(m, seed=0)).has_linear_head
    )
    large = replace(shape, vocabulary=2**20)  # eight tokens per chunk

    def logits(one, tokens, dtype="float32"):
        return estimate_memory(
            one, PlannedBatch(1, 256, tokens, False), dtype, device="cpu", optimizer_bytes=0, process_bytes=0
        )["logits"]

    assert logits(large, 4) == 4 * (2**20 * 4 + 32 * 2 * 4)
    assert logits(large, 200) - logits(large, 100) == 100 * 32 * 2 * 4, "beyond a chunk: inputs and their gradient only"
    assert logits(large, 200, "bfloat16") == 8 * 2**20 * (4 + 2) + 200 * 32 * 2 * 2
    assert logits(replace(large, trained_head=1000), 4) == logits(large, 4) + 8000, (
        "the gradient, and what a chunk adds"
    )
    assert logits(replace(large, has_linear_head=False), 200) == 200 * 2**20 * 16


def test_marginal_sequence_cost_does_not_grow(tiny_model):
    shape = replace(read_shape(tiny_model), vocabulary=2**20)
    few, many = (
        estimate_sequence_bytes(shape, PlannedBatch(count, 64, 4, False), "float32", device="cpu") for count in (1, 8)
    )
    assert few - many == 4 * 2**20 * 4, "the logits of four tokens"


def test_master_weights_and_buckets_are_counted(tiny_model):
    shape = read_shape(tiny_model, lambda model: Full().attach(model, seed=0), dtype="bfloat16")
    settings = {"device": "cpu", "optimizer_bytes": 0, "process_bytes": 0, "workers": 2}
    one, two = (
        estimate_memory(shape, PlannedBatch(1, 64, 4, False), "bfloat16", **settings, sharding=sharding)
        for sharding in (Fsdp2(), Deepspeed(stage=3))
    )
    assert not {"masters", "buffers"} & set(one)
    assert two["masters"] == two["weights"] == 2 * shape.trained
    assert two["buffers"] == 3 * 4 * shape.trained, "a bucket is no larger than the model"
    assert two["gathered"] == 2 * one["gathered"], "in float32"
