"""Ray Tune Trainables: one for the trials of a sweep, one for a user's own Tuner. They run in Tune's workers.

With `reuse_actors`, a worker keeps its imports, tokenized data and base model between trials. A multi-worker trial
reserves almost nothing itself and starts a Ray Train run, which reserves all its workers together.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import ray
from ray import tune
from ray.util.placement_group import get_current_placement_group, placement_group_table

from lmray.context import Result
from lmray.errors import ConfigError, RemoteError, UnsharedStoreError
from lmray.job import Resources, SweepJob, TrainJob
from lmray.job.space import with_values
from lmray.on_ray.capacity.auto_gpus import resolve_auto_gpus
from lmray.on_ray.connection.compatibility import check_installed_ray
from lmray.on_ray.connection.environment import joins_existing_cluster
from lmray.on_ray.dashboard.worker_logs import WORKERS_VARIABLE
from lmray.on_ray.placement import to_bundle
from lmray.on_ray.tune.mailbox import Mailbox
from lmray.on_ray.tune.train_run import TrainRun
from lmray.on_ray.workers.driver_log import relay_to_driver
from lmray.on_ray.workers.workdir import call_in_workdir
from lmray.programs import open_local_context, run_program
from lmray.result_details import ModelDetails
from lmray.scheduling.queue import to_request
from lmray.scheduling.resources.hardware import Machine, freeze_gc
from lmray.store.metrics.events import extract_metrics, read_events
from lmray.store.metrics.polling import polling
from lmray.store.metrics.save_cost import estimate_save_cost_s
from lmray.store.run_folder import RunFolder
from lmray.store.runs.marker import StoreMarker, write_marker
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import read_json, write_json
from lmray.store.storage.store import open_store
from lmray.sweep.step import advance_trial
from lmray.train.choices import choose_values
from lmray.train.model import free_memory
from lmray.train.planning.prepare import PreparedTraining, hash_preparation_inputs, prepare_training
from lmray.train.shared import sharing

TRIAL_KEY = "trial"
"""Key of a sweep trial's config that holds the name of its folder."""
POLL_S = 1.0
Program = Callable[..., Result]


class _Training(tune.Trainable):
    """Base of both Trainables. A subclass is created for each job, and holds it in class attributes."""

    cwd: ClassVar[str]
    marker: ClassVar[StoreMarker]
    machines: ClassVar[Sequence[Machine]] = ()
    program: ClassVar[Program | None] = None
    has_report: ClassVar[bool] = False
    _prepared: tuple[str, PreparedTraining] | None = None
    _run: TrainRun | None = None

    @cached_property
    def _shared(self) -> dict[str, tuple[str, Any]]:
        return {}

    def reset_config(self, new_config: dict[str, Any]) -> bool:
        self.cleanup()
        self.setup(new_config)
        return True

    def cleanup(self) -> None:
        if self._run is not None:
            self._run.close()
            self._run = None

    def get_machines(self, job: TrainJob) -> Sequence[Machine]:
        """The machines that `job` is planned for; empty for the worker's own."""
        return self.machines

    def run_training(self, job: TrainJob, place: str, until: int | None, *, mailbox: Mailbox | None = None) -> Result:
        """Trains up to step `until`. `mailbox` is a sweep's; see `TrainRun`."""
        free_memory()  # trials share this process, and the last one's model has reference cycles
        if needs_ray_train(job.resources):
            if self._run is None or self._run.has_ended:
                self.cleanup()
                self._run = TrainRun(job, place, until, mailbox=mailbox)
            return self._run.advance(until)

        machines = self.get_machines(job)
        program = type(self).program
        if program is None:
            program = partial(run_program, prepared=self._prepare(job))
        cpus = max(1, int(self.trial_resources.required_resources.get("CPU", 1)))  # type: ignore[union-attr]
        # A worker of a driver that was killed may outlive it by seconds.
        with (
            open_local_context(job, place, cpus=cpus, has_report=self.has_report, as_worker=True) as context,
            sharing(self._shared),
        ):
            return program(job, context, machines=machines, until=until)

    def _prepare(self, job: TrainJob) -> PreparedTraining:
        key = hash_preparation_inputs(job)
        if self._prepared is None or self._prepared[0] != key:
            self._prepared = key, prepare_training(job)
            freeze_gc()
        return self._prepared[1]


class SweepTrial(_Training):
    """A trial of a sweep; each iteration is one rung."""

    sweep: ClassVar[SweepJob]
    default_cpus: ClassVar[int]
    workers_file: ClassVar[str] = ""
    """Where the driver of a trial on Ray Train lists its workers; see `lmray.on_ray.dashboard.worker_logs`."""

    @classmethod
    def default_resource_request(cls, config: dict[str, Any]) -> tune.PlacementGroupFactory:
        job = cls.sweep.job
        values = {key: value for key, value in config.items() if key.startswith("resources")}
        with suppress(ConfigError):  # the worker records it as the trial's failure
            job = with_values(job, values) if values else job
        return request_resources(job.resources, default_cpus=cls.default_cpus)

    def get_machines(self, job: TrainJob) -> Sequence[Machine]:
        own = job.resources
        shared = self.sweep.job.resources
        same_nodes = (own.accelerator_type, own.label_selector) == (shared.accelerator_type, shared.label_selector)
        return self.machines if same_nodes else ()

    def setup(self, config: dict[str, Any]) -> None:
        self.marker.adopt_actor()
        self._trial_id = config[TRIAL_KEY]
        relay_to_driver(f"trial {self._trial_id}", is_subject=True)
        os.environ[WORKERS_VARIABLE] = self.workers_file
        self._reported_step = 0
        self._mailbox = Mailbox.of_trial(self._trial_id)

    def step(self) -> dict[str, Any]:
        if not self._reported_step:
            self.marker.check(open_run_storage(self.sweep))
            self._post_placement()
        report = call_in_workdir(self.cwd, advance_trial, self.sweep, self._trial_id, self._reported_step, self._train)
        self._reported_step = report["step"]
        if report["done"]:  # the trial may resume in another actor, which needs its folder's lock
            self.cleanup()
        return report

    def _post_placement(self) -> None:
        self._mailbox.clear()  # of a worker that died
        group = get_current_placement_group()
        if group is not None:
            self._mailbox.write("group", group.id.hex())
            if "CPU" in group.bundle_specs[0]:  # else the workers are those of a Ray Train run
                self._mailbox.write_groups([placement_group_table(group)])

    def _train(self, job: TrainJob, place: str, until: int | None) -> Result:
        try:
            with _post_costs(open_run_storage(job, place).folder, self._mailbox):
                return self.run_training(job, place, until, mailbox=self._mailbox)
        except UnsharedStoreError as error:
            # As a ConfigError, it would count against the trial's values, and the trial would never run again.
            raise RemoteError(error.where, error.found, hint=error.hint) from None


class JobTrial(_Training):
    """A trial of a user's Tuner: an ordinary run, named after the job and Tune's trial id."""

    job: ClassVar[TrainJob]
    report_steps: ClassVar[int | None]
    has_report = True

    @classmethod
    def default_resource_request(cls, config: dict[str, Any]) -> tune.PlacementGroupFactory:
        return request_resources(cls._apply(config).resources, default_cpus=1)

    @classmethod
    def _apply(cls, config: dict[str, Any]) -> TrainJob:
        return with_values(cls.job, {key: to_python(value) for key, value in config.items()})

    def setup(self, config: dict[str, Any]) -> None:
        self.marker.check(open_run_storage(self.job, "runs"))
        self.marker.adopt_actor()
        job = self._apply(config)
        trackers = tuple(tracker.with_group(job.name) for tracker in job.report_to)
        name = f"{job.name[: 63 - len(self.trial_id)]}-{self.trial_id}"
        self._job = job.model_copy(update={"name": name, "output": job.unregistered_output, "report_to": trackers})
        self._reported_step = 0
        has_gpu = self.trial_resources is not None and self.trial_resources.required_resources.get("GPU", 0) > 0
        if has_gpu and not job.resources.num_gpus:
            hint = "set `resources.gpus_per_worker` in the job; `tune.with_resources` is not needed"
            raise ConfigError("lmray.trainable", "the trial reserves a GPU, and its job trains on CPUs", hint=hint)

    def step(self) -> dict[str, Any]:
        until = self._reported_step + self.report_steps if self.report_steps else None
        result = call_in_workdir(self.cwd, self.run_training, self._job, f"runs/{self._job.name}", until)
        events = read_events(Path(result.run) / RunFolder.EVENTS)
        self._reported_step = events[-1]["step"] if events else 0
        is_paused = result.status == "stopped" and until is not None and self._reported_step >= until
        metrics = extract_metrics(events[-1]) if events and result.status == "stopped" else result.metrics
        made = ModelDetails.from_json(result.details)
        paths = {made.kind: made.folder} if made.folder else {}
        return {**metrics, **paths, "run": result.run, "step": self._reported_step, "done": not is_paused}

    def save_checkpoint(self, checkpoint_dir: str) -> None:
        """Saves only a pointer for Tune: the weights are in the run's own checkpoints."""
        write_json(Path(checkpoint_dir) / "run.json", {"name": self._job.name, "step": self._reported_step})

    def load_checkpoint(self, checkpoint: Any) -> None:
        pointer = read_json(Path(checkpoint) / "run.json", hint="start the trial again")
        if pointer["name"] != self._job.name:
            hint = "population based training is not supported; use ASHA, HyperBand or the median stopping rule"
            raise ConfigError(f"run `{self._job.name}`", f"cannot resume from run `{pointer['name']}`", hint=hint)
        self._reported_step = pointer["step"]


def trainable(job: TrainJob, *, report_steps: int | None = None) -> type[tune.Trainable]:
    """Returns a Trainable for your own `tune.Tuner`. The keys of a trial's config are dotted fields of `job`.

    Args:
        job: The training job. Each trial requests the job's `resources`.
        report_steps: A trial reports its metrics and its `step` at this interval of optimizer steps, and at its end.
            The default is the job's `train.eval_steps`.

    Raises:
        ConfigError: If `job` is not a training job, or `report_steps` is less than 1.
    """
    if not isinstance(job, TrainJob):
        problem = f"got {f'a job of kind `{job.kind}`' if hasattr(job, 'kind') else type(job).__name__}"
        hint = 'pass `lmray.load("train.yaml")`, or the field `job` of a sweep'
        raise ConfigError("lmray.trainable", problem, allowed="a job of kind `train`", hint=hint)
    if report_steps is not None and report_steps < 1:
        raise ConfigError("lmray.trainable", f"`report_steps` is {report_steps}", allowed="1 or more")
    check_installed_ray()
    job = resolve_auto_gpus(choose_values(job), on_cluster=joins_existing_cluster())
    resolved = job.model_copy(update={"storage": open_store(job.storage).location})  # a worker's default may differ
    fields = {"job": resolved, "report_steps": report_steps or job.train.eval_steps, "cwd": os.getcwd()}
    # Nothing tells lmray when the user's Tuner has ended, so each machine has one marker, which stays.
    fields["marker"] = write_marker(open_run_storage(resolved, "runs"), platform.node())
    return type("LmrayTrial", (JobTrial,), fields)


def to_python(value: object) -> Any:
    """Converts the NumPy scalars that searchers return."""
    return value.item() if isinstance(value, np.generic) else value


def needs_ray_train(resources: Resources) -> bool:
    return resources.workers.max > 1 or resources.rollout_workers > 0


def request_resources(resources: Resources, *, default_cpus: int) -> tune.PlacementGroupFactory:
    """The resources that Tune reserves for a trial; called in the driver."""
    if needs_ray_train(resources):
        return request_driver_node()
    needs = replace(to_request(resources), cpus=resources.cpus_per_worker or default_cpus)
    labels: dict[str, Any] = {"bundle_label_selector": [resources.label_selector]} if resources.label_selector else {}
    return tune.PlacementGroupFactory([to_bundle(needs)], **labels)


def request_driver_node() -> tune.PlacementGroupFactory:
    """A placement on the driver's node that takes no CPU from any worker."""
    return tune.PlacementGroupFactory([{f"node:{ray.util.get_node_ip_address()}": 0.001}])


def _post_costs(folder: Path, mailbox: Mailbox) -> AbstractContextManager[None]:
    """Tells the sweep what a save of the trial in `folder` costs. Also tells it when the trial has taken a new step,
    from which the sweep learns what a start costs."""
    events = folder / RunFolder.EVENTS

    def read_last_time() -> float:
        return max((event["time"] for event in read_events(events)), default=0.0)

    before = read_last_time()
    has_stepped = False
    save_cost_s = 0.0

    def poll() -> None:
        nonlocal has_stepped, save_cost_s
        latest_s = estimate_save_cost_s(folder)
        if latest_s and latest_s != save_cost_s:
            mailbox.write("save_cost_s", latest_s)
            save_cost_s = latest_s

        with suppress(OSError):  # the store is unavailable, which the training reports
            if not has_stepped and read_last_time() > before:
                mailbox.write("has_stepped", True)
                has_stepped = True

    return polling(poll, interval_s=POLL_S, name="lmray-costs")
