"""Records the outputs of the weights that a run saves, while the trainer still holds them. Runs on every rank.

All ranks run the same rows in one pass, which suits sharded weights and context parallelism alike.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from lmray.common.heartbeat import HEARTBEAT
from lmray.components.sharding.base import ParallelModel
from lmray.data.tokenization.table import TokenizedExample
from lmray.job import TrainJob
from lmray.models.precision import get_compute_dtype, mixed_precision
from lmray.models.probe import Probe, ProbeRow, compute_outputs, describe_rope
from lmray.models.registration import PROBE_FILE
from lmray.train.callbacks.base import TrainerCallback, TrainerControl, TrainerState
from lmray.train.micro_batches import MicroBatchCollator
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.result_validation import drops_quantization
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


class BestProbeCallback(TrainerCallback):
    """Keeps the probe of the best step in the checkpoints. Those weights are never loaded back into shards."""

    def __init__(
        self, job: TrainJob, prepared: PreparedTraining, collator: MicroBatchCollator, others: Sequence[TrainerCallback]
    ):
        self._record = partial(_record_probe, job, prepared, collator.policy.parallel, collator.ctx.device)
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
        probe = _record_probe(trainer.job, trainer.prepared, parallel, ctx.device)
    else:  # there is none if an earlier release, or an attempt without shards, took the best step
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


def _record_probe(job: TrainJob, prepared: PreparedTraining, parallel: ParallelModel, device: str) -> Probe | None:
    """None if there are no finite outputs to compare."""
    HEARTBEAT.beat("recording the trained model's outputs")
    model: Any = parallel.model
    task = job.method.pooling or ("generate" if job.method.is_generative else "reward")
    if _is_plugin(job.method, "with_head"):  # what its head takes and returns is unknown
        return Probe(task, (), (), "float32", 32, "none", is_advisory=True)
    rows = _select_rows(prepared, model.config, NUM_SCORED_ROWS if task in ("reward", "rerank") else NUM_ROWS)

    was_training = model.training
    model.eval()
    with mixed_precision(model):
        outputs = compute_outputs(model, task, rows, pooler=prepared.pooler, device=device).tolist()
    model.train(was_training)
    parallel.reshard()
    if not outputs or not all(map(math.isfinite, outputs)):
        return None

    dtype = str(get_compute_dtype(model)).removeprefix("torch.")
    is_advisory = _is_plugin(job.method, "finalizer", "make_callback") or _is_plugin(job.adapter, "attach", "save")
    return Probe(task, rows, outputs, dtype, _count_bits(job, dtype, device), describe_rope(model.config), is_advisory)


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
    return ProbeRow(example.input_ids[kept].tolist(), int((kept < first_length).sum()))
