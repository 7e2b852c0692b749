"""Records the outputs of the weights that a run saves, while the trainer still holds them. Runs on every rank.

All ranks run the same rows in one pass, which suits sharded weights and context parallelism alike. A second
pass runs without the adapter. Some of the trained weights are sampled too, and only those are gathered, one at a time.

Shapes: S sampled values; I inputs, O outputs and the rank R of a LoRA layer.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.adapters._peft import ADAPTER_NAME, PeftAdapter
from lmray.components.adapters.lora import Lora
from lmray.components.sharding.base import ParallelModel
from lmray.context import RunContext
from lmray.data.tokenization.table import TokenizedExample
from lmray.job import TrainJob
from lmray.models.loading.lazy_model import load_lazy_model
from lmray.models.lora_format import PREFIX
from lmray.models.peft_internals import is_plain_lora
from lmray.models.precision import get_compute_dtype, mixed_precision
from lmray.models.probe import Probe, ProbeRow, compute_outputs, describe_rope
from lmray.models.quiet import quiet
from lmray.models.registration import PROBE_FILE
from lmray.models.weight_samples import WeightSample, choose_indices, find_scaling
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.ending.result_validation import drops_quantization
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.step.policy import Policy, disable_adapter
from lmray.train.trainer import Trainer

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


NUM_ROWS = 3
NUM_SCORED_ROWS = 8
"""The rows of a model that has only one output for each."""
MAX_TOKENS = 48
NUM_FIRST_TOKENS = 4
"""A long row keeps its end, where the completion is, and these tokens: models are erratic without their first."""
NUM_CANDIDATES = 32
MAX_SAMPLED_WEIGHTS = 64
MAX_GATHERED_VALUES = 2**27
"""The size of all sampled weights together, which the trainer gathers and the verification reads."""
MIN_SAMPLED_WEIGHTS = 4
"""No weight is sampled that is too large for this many of its size to be sampled, such as most embeddings."""


class BestProbeCallback(TrainerCallback):
    """Keeps the probe of the best step in the checkpoints. Those weights are never loaded back into shards."""

    def __init__(
        self, job: TrainJob, prepared: PreparedTraining, collator: MicroBatchCollator, others: Sequence[TrainerCallback]
    ):
        self._record = partial(_record_probe, job, prepared, collator.policy, collator.ctx)
        self._others = tuple(others)
        self._state: dict[str, Any] = {}

    def on_evaluate(self, state: TrainerState, metrics: dict[str, float], control: TrainerControl) -> None:
        if state.monitor["best_step"] != state.step:
            return
        with ExitStack() as stack:
            for callback in self._others:
                stack.enter_context(callback.use_result_weights(state))
            probe = self._record()
        self._state = {"step": state.step, "probe": probe.to_json()} if probe else {}

    def find_probe(self, step: int | None) -> Probe | None:
        return Probe.from_json(self._state["probe"]) if self._state.get("step") == step else None

    def state_dict(self) -> dict[str, Any]:
        return self._state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self._state = dict(state_dict)

    def on_train_end(self, state: TrainerState) -> None:
        del self._record


def save_probe(trainer: Trainer) -> None:
    """Writes the probe of the run's result into its folder. Collective."""
    ctx = trainer.ctx
    parallel = trainer.policy.parallel
    if trainer.best_folder is None or parallel.is_replicated:
        probe = _record_probe(trainer.job, trainer.prepared, trainer.policy, ctx)
    else:  # there is none if the attempt that took the best step kept none, as one without shards does
        (keeper,) = (callback for callback in trainer.callbacks if isinstance(callback, BestProbeCallback))
        probe = keeper.find_probe(trainer.monitor.best_step)

    path = ctx.folder / PROBE_FILE

    def write() -> None:
        ctx.folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
        if probe is None:
            path.unlink(missing_ok=True)
        else:
            probe.save(path)

    hint = f"once {ctx.folder} can be written, the same command resumes"
    ctx.broadcast_from_rank0(lambda: ctx.retry(f"saving the result of {ctx.folder}", write, hint=hint))


def _record_probe(job: TrainJob, prepared: PreparedTraining, policy: Policy, ctx: RunContext) -> Probe | None:
    """None if there are no finite outputs to compare. Only rank 0's probe has samples of the weights. Collective."""
    HEARTBEAT.beat("recording the trained model's outputs")
    model: Any = policy.model
    task = job.method.pooling or ("generate" if job.method.is_generative else "reward")
    if _is_plugin(job.method, "with_head"):  # what its head takes and returns is unknown
        return Probe(task, (), (), "float32", 32, "none", is_advisory=True)
    rows = _select_rows(prepared, model.config, NUM_SCORED_ROWS if task in ("reward", "rerank") else NUM_ROWS)

    was_training = model.training
    model.eval()
    base_outputs = []
    with mixed_precision(model), policy.use_training_kernels():
        outputs = compute_outputs(model, task, rows, pooler=prepared.pooler, device=ctx.device).tolist()
        if _can_measure_effect(job):
            with disable_adapter(model):
                base_outputs = compute_outputs(model, task, rows, device=ctx.device).tolist()
    model.train(was_training)
    policy.parallel.reshard()

    # This comes before any return, since the outputs may be finite on only some of the ranks.
    is_advisory = _is_plugin(job.method, "finalizer", "make_callback") or _is_plugin(job.adapter, "attach", "save")
    weights = [] if is_advisory else _sample_weights(job, prepared, policy.parallel, ctx.rank)
    if not outputs or not all(map(math.isfinite, outputs)):
        return None

    dtype = str(get_compute_dtype(model)).removeprefix("torch.")
    return Probe(
        task,
        rows,
        outputs,
        dtype,
        bits=_count_bits(job, dtype, ctx.device),
        rope=describe_rope(model.config),
        is_advisory=is_advisory,
        base_outputs=base_outputs if all(map(math.isfinite, base_outputs)) else (),
        weights=weights,
    )


def _can_measure_effect(job: TrainJob) -> bool:
    """Whether the result is an adapter, and disabling it leaves the model that it is saved for."""
    adapter = job.adapter
    is_base_lost = adapter.changes_base or adapter.init_reads_quantization_error
    return job.artifact_kind == "adapter" and not is_base_lost and not adapter.virtual_tokens


@torch.no_grad()
def _sample_weights(
    job: TrainJob, prepared: PreparedTraining, parallel: ParallelModel, rank: int
) -> list[WeightSample]:
    """On rank 0, samples of the weights that the run's result must have. Collective."""
    if job.method.prunes:  # slicing moves the weights, and reconstruction changes them
        return []
    if job.merges_adapter:
        return _sample_merged_weights(job, prepared, parallel, rank)

    model = parallel.model
    trained = job.adapter.trainable_parameters(model)
    samples = []
    for name in _choose_weights({name: _count_values(weight) for name, weight in trained.items()}):
        weight = parallel.gather_weight(trained[name], trained[name].dtype, 0)
        if weight is None or rank != 0:
            continue
        if isinstance(job.adapter, PeftAdapter):  # PiSSA is saved with more ranks, and AdaLoRA with fewer
            (weight,) = job.adapter.to_saved_state(model, {name.replace(f".{ADAPTER_NAME}", ""): weight}).values()
        if weight.numel():
            samples.append(WeightSample.take(name, weight, scaling=find_scaling(model, name)))
    return samples


def _sample_merged_weights(
    job: TrainJob, prepared: PreparedTraining, parallel: ParallelModel, rank: int
) -> list[WeightSample]:
    """On rank 0, samples of W + s B A for plain LoRA layers. As in the merge, W is read from the base model's files:
    the trainer may hold it rounded or quantized. Collective."""
    adapter = job.adapter
    if not isinstance(adapter, Lora) or adapter.init_modifies_base or adapter.init_reads_quantization_error:
        return []
    layers: dict[str, Any] = {}
    for name, module in parallel.model.named_modules():
        if is_plain_lora(module):
            layers[f"{name.removeprefix(PREFIX)}.weight"] = module

    updates = {}
    for name in _choose_weights({name: layer.in_features * layer.out_features for name, layer in layers.items()}):
        layer = layers[name]
        a_RI = parallel.gather_weight(layer.lora_A[ADAPTER_NAME].weight, torch.float32, 0)
        b_OR = parallel.gather_weight(layer.lora_B[ADAPTER_NAME].weight, torch.float32, 0)
        if a_RI is None or b_OR is None or rank != 0:
            continue
        indices_S = torch.tensor(choose_indices(name, layer.in_features * layer.out_features))
        if layer.fan_in_fan_out:
            inputs_S, outputs_S = indices_S // layer.out_features, indices_S % layer.out_features
        else:
            outputs_S, inputs_S = indices_S // layer.in_features, indices_S % layer.in_features
        products_SR = b_OR.cpu().float()[outputs_S] * a_RI.cpu().float().T[inputs_S]
        updates[name] = layer.scaling[ADAPTER_NAME] * products_SR.sum(-1)
    return _add_base_weights(job, prepared, updates) if updates else []


def _add_base_weights(
    job: TrainJob, prepared: PreparedTraining, updates: Mapping[str, torch.Tensor]
) -> list[WeightSample]:
    """Samples of the base model's weights, with the `updates` of the sampled values added."""
    try:
        # Building a model may draw random numbers, and training may go on.
        with quiet(), torch.random.fork_rng(devices=[]):
            base = load_lazy_model(
                prepared.model.folder,
                "float32",
                trust_remote_code=job.model.trust_remote_code,
                pooling=job.method.pooling,
                max_whole_bytes=0,
            )
    except MemoryError:  # its weights cannot be read one by one
        return []

    weights = dict(base.model.named_parameters())
    samples = []
    for name, update_S in updates.items():
        if name in weights:
            sample = WeightSample.take(name, base.read(weights[name]))
            samples.append(replace(sample, values=(torch.tensor(sample.values) + update_S).tolist()))
    return samples


def _choose_weights(sizes: Mapping[str, int]) -> list[str]:
    """The names of the weights to sample, from all over the model, and the same on every rank."""
    names = sorted(sizes)
    random.Random(0).shuffle(names)

    chosen = []
    num_left = MAX_GATHERED_VALUES
    for name in names:
        if sizes[name] <= min(num_left, MAX_GATHERED_VALUES // MIN_SAMPLED_WEIGHTS):
            chosen.append(name)
            num_left -= sizes[name]
    return chosen[:MAX_SAMPLED_WEIGHTS]


def _count_values(weight: torch.Tensor) -> int:
    return getattr(weight, "ds_numel", weight.numel())  # ZeRO-3 empties its weights


def _is_plugin(component: object, *methods: str) -> bool:
    return any(not getattr(component, name).__module__.startswith("lmray.") for name in methods)


def _count_bits(job: TrainJob, dtype: str, device: str) -> int:
    """See `Probe.bits`."""
    if job.model.quantization == "int8":
        return 8
    if drops_quantization(job):
        return 4
    # Some GPU kernels compute in TF32 or in 16 bits, whatever the model's dtype.
    return 32 if dtype == "float32" and device == "cpu" and not job.model.quantization else 16


def _select_rows(prepared: PreparedTraining, config: PreTrainedConfig, count: int) -> list[ProbeRow]:
    """Rows from all over the training data; or one with images, which cannot be cut as short."""
    sequences = prepared.sequences
    num_candidates = min(NUM_CANDIDATES if prepared.has_images else count, len(sequences))
    indices = np.linspace(0, len(sequences) - 1, num_candidates, dtype=int).tolist()
    examples = [sequences[index][0] for index in indices]

    with_images = [example for example in examples if example.images]
    if not with_images:
        return [_cut_text(example) for example in examples[:count]]
    example = min(with_images, key=len)
    end = int(np.flatnonzero(example.input_ids == config.image_token_id)[-1]) + 1
    ids = example.input_ids[: end + MAX_TOKENS].tolist()
    return [ProbeRow(ids, len(ids), first_scored=end + 1, images=example.images)]


def _cut_text(example: TokenizedExample) -> ProbeRow:
    kept = np.arange(len(example))
    if len(example) > MAX_TOKENS:
        kept = np.concatenate([kept[:NUM_FIRST_TOKENS], kept[NUM_FIRST_TOKENS - MAX_TOKENS :]])
    first_length = example.extras.get("first_length", len(example))

    # The output at a row's first position is left out. That position is the attention sink, and after tuning, 16 bits
    # can change its output by several nats. All rows begin alike, so this one error would outweigh all others.
    first_scored = 2 if len(kept) > 2 else 1
    return ProbeRow(example.input_ids[kept].tolist(), int((kept < first_length).sum()), first_scored)
