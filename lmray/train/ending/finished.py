"""A trained run: its saved model, and the record of its training. The ending needs nothing else of a trainer.

The record is `trained.json`. That file is written once the model is saved, and so marks a run as trained.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from lmray.context import RunContext
from lmray.errors import ArtifactError
from lmray.job import TrainJob
from lmray.models.chat import CALL_FILE
from lmray.models.saved import is_saved_folder
from lmray.result_details import TrainingDetails
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import read_json, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record
from lmray.train.callbacks.base import TrainerState
from lmray.train.guards.loss_monitor import LossMonitor
from lmray.train.planning.plan import TrainPlan
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.saving.trained import TrainedModel
from lmray.train.trainer import Trainer, get_metric_sign


@dataclass(frozen=True)
class TrainingRecord:
    """The content of `trained.json`. The field names are stored."""

    state: Mapping[str, Any]
    """The `TrainerState` after the last step."""
    micro_batch: int
    parameters: int
    """The parameters of the model in training, which after slicing are fewer than the plan's."""
    trainable_parameters: int
    saved_parameters: int
    peak_memory_bytes: Sequence[float]
    """By rank."""
    warnings: Sequence[str]
    final_losses: Sequence[tuple[float, int]] | None = None
    last_token_losses: Sequence[float] = ()
    has_finished: bool = False
    """Whether an ending of the run has succeeded before."""
    artifacts: Sequence[str] = ()
    """The names under which those endings have registered the result."""
    has_call: bool = True
    """False if the result was registered without `call.json`. Adding that file would change its version."""

    @classmethod
    def from_training(cls, trainer: Trainer, peaks: Sequence[float]) -> TrainingRecord:
        """The record before the model is saved, and perhaps converted into one with fewer parameters."""
        return cls(
            state=trainer.state.to_json(),
            micro_batch=trainer.micro_batch,
            parameters=trainer.plan.model.parameters,
            trainable_parameters=trainer.plan.model.trainable_parameters,
            saved_parameters=trainer.plan.model.parameters,
            peak_memory_bytes=tuple(peaks),
            warnings=tuple(trainer.warnings),
            final_losses=trainer.final_losses,
            last_token_losses=trainer.last_token_losses,
        )

    def save(self, folder: Path) -> None:
        folder.stat()  # fails if the storage is unmounted, instead of recreating it below the mount point
        write_json(folder / RunFolder.TRAINED, with_format(asdict(self)))


class TrainedRun:
    """What the ending of a run works on, in whichever process and attempt it has been trained."""

    def __init__(
        self,
        job: TrainJob,
        plan: TrainPlan,
        prepared: PreparedTraining,
        ctx: RunContext,
        record: TrainingRecord,
        *,
        is_site: bool = False,
    ):
        """`is_site` marks the run of a federation's site, which must save nothing that tells of its rows."""
        self.job = job
        self.prepared = prepared
        self.ctx = ctx
        self.record = record
        self.is_site = is_site
        self.state = TrainerState.from_json(record.state)
        self.monitor = LossMonitor(**self.state.monitor)
        self.micro_batch = min(record.micro_batch, job.with_planned(plan.settings).micro_batch_size)
        self.warnings = list(record.warnings)

        model = replace(plan.model, parameters=record.parameters, trainable_parameters=record.trainable_parameters)
        self.plan = replace(plan, model=model)
        if job.method.slices:  # the plan is of the dense model, and the sliced one may be unable to share prefixes
            self.plan = replace(self.plan, data=replace(plan.data, prefix_sharing=None))

    @property
    def result_step(self) -> int:
        """The step whose weights are saved."""
        if self.job.train.load_best_model_at_end and self.monitor.best_step is not None:
            return self.monitor.best_step
        return self.state.step

    def open_model(self) -> TrainedModel:
        """The model that the run has saved. It is loaded only when a task needs it."""
        kind = self.job.artifact_kind
        return TrainedModel(
            self.job,
            self.plan,
            self.prepared,
            self.ctx.device,
            weights=self.ctx.folder / kind,
            is_finalized=kind == "model",
            _num_finalized=self.record.saved_parameters,
        )

    def note_registration(self, name: str) -> None:
        """Adds to the stored record that the result is registered under `name`."""
        names = self.record.artifacts
        if name not in names and (self.ctx.folder / RunFolder.TRAINED).is_file():
            replace(self.record, artifacts=[*names, name]).save(self.ctx.folder)


def is_trained(job: TrainJob, folder: Path) -> bool:
    """Whether the run in `folder` has taken its last step and has saved its model."""
    has_record = (folder / RunFolder.TRAINED).is_file() or RunFolder(folder).is_finished
    return has_record and is_saved_folder(folder / job.artifact_kind)


def check_result_is_kept(job: TrainJob, folder: Path) -> None:
    """Raises ArtifactError if the run in `folder` has finished, and has lost the model that an ending starts from.
    Its checkpoints may be gone too, and it must not silently train again."""
    if is_trained(job, folder):
        return
    path = folder / RunFolder.TRAINED
    if RunFolder(folder).is_finished or (path.is_file() and read_json(path, hint=RESTART_HINT).get("has_finished")):
        found = f"is gone, so run `{job.name}` cannot be scored or registered again"
        hint = f"`lmray evaluate` scores a registered version; {RESTART_HINT}"
        raise ArtifactError(str(folder / job.artifact_kind), found, hint=hint)


def read_training_record(job: TrainJob, plan: TrainPlan, folder: Path) -> TrainingRecord | None:
    """The record of the run in `folder`, with what its result has registered. None if the run is not trained.
    Raises ArtifactError for a corrupt file."""
    if not is_trained(job, folder):
        return None
    result = RunFolder(folder).read_result(hint=RESTART_HINT) if RunFolder(folder).is_finished else None
    path = folder / RunFolder.TRAINED
    if path.is_file():
        hint = "remove it, and the same command goes on from the run's result or from its last checkpoint"
        try:
            record = TrainingRecord(**upgrade_record(read_json(path, hint=hint), str(path)))
        except (TypeError, ValueError):
            raise ArtifactError(str(path), "is corrupt: not the record of a training", hint=hint) from None
    else:
        assert result is not None
        record = _derive_record(job, plan, folder, result)
    if result is None:
        return record

    names = set(record.artifacts)
    if result.get("artifact"):
        names.add(result["artifact"].partition("@")[0])
    return replace(record, has_finished=True, artifacts=sorted(names))


def _derive_record(job: TrainJob, plan: TrainPlan, folder: Path, result: Mapping[str, Any]) -> TrainingRecord:
    """The record of a finished run that has no `trained.json`, from its result and its events."""
    metrics = result["metrics"]
    details = TrainingDetails.from_json(result.get("details"))
    monitor = LossMonitor()
    for event in read_events(folder / RunFolder.EVENTS):
        if event["step"] == metrics.get("train.best_step") and job.best_metric in event:
            monitor.best_step = event["step"]
            monitor.best_loss = get_metric_sign(job.best_metric) * event[job.best_metric]

    step = int(metrics["train.steps"])
    samples = min(step * plan.rows_per_step, plan.samples)
    state = TrainerState(plan.run_key, step, samples, metrics.get("run.train_seconds", 0.0), monitor.to_json())
    saved_parameters = int(metrics.get("model.parameters", plan.model.parameters))
    return TrainingRecord(
        state=state.to_json(),
        micro_batch=details.micro_batch or job.micro_batch_size,
        parameters=saved_parameters if job.method.slices else plan.model.parameters,
        trainable_parameters=int(metrics.get("model.trainable_parameters", plan.model.trainable_parameters)),
        saved_parameters=saved_parameters,
        peak_memory_bytes=details.peak_memory_bytes_by_worker or [metrics.get("train.peak_memory_bytes", 0.0)],
        warnings=details.warnings,
        has_call=not result.get("artifact") or (folder / job.artifact_kind / CALL_FILE).is_file(),
    )


def describe_early_stop(job: TrainJob, state: TrainerState, planned_steps: int) -> str | None:
    """When and why the finished training of `job` stopped early. None if it took all its steps."""
    if state.step >= planned_steps:
        return None
    when = f"early, at step {state.step:,} of {planned_steps:,}"
    monitor = LossMonitor(**state.monitor)
    patience = job.train.early_stopping_patience
    if patience is None or monitor.best_loss is None or monitor.without_improvement < patience:
        return when

    name = job.best_metric.removeprefix("eval.")
    best = get_metric_sign(job.best_metric) * monitor.best_loss
    validations = "1 validation" if patience == 1 else f"{patience} validations"
    setting = "(`train.early_stopping_patience`)"
    if monitor.flat_tiebreak is not None:
        own = "loss" if job.method.rollout_config is None else "reward"
        unimproved = f"the validation {own} did not improve in {validations}"
        return f"{when}: `{name}` never got beyond {best:.4g}, and {unimproved} {setting}"

    threshold = job.train.early_stopping_threshold
    margin = f" by more than {threshold:g}" if threshold else ""
    unimproved = f"`{name}` did not improve{margin} in {validations}"
    return f"{when}: {unimproved} {setting}; the best step is {monitor.best_step:,}, with {best:.4g}"
