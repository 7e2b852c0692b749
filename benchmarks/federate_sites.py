"""Sites for the federation benchmark, which stand in for `SiteWorker` at a fraction of its cost.

`SiteWorker` sets up a training run in every round, which takes longer than these few steps. Here the model stays
loaded. Tokenization, sampling, planning, weighting, aggregation and the acceptance of rounds are lmray's own.
`compare_with_worker` measures how far the updates are from those of a real site.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import cast

import torch
from federate_importance import Sensitivity
from federate_model import Classifier, Row, allow_missing_eos
from torch.optim.optimizer import StateDict

from lmray.components.adapters.lora import Lora
from lmray.components.schedules.base import compute_learning_rate
from lmray.data.batching.sampler import ShuffleSampler
from lmray.federate.aggregation import SiteUpload, make_aggregation_mode
from lmray.federate.jobs import get_site_place, make_site_job
from lmray.federate.messages import EvalRequest, TrainRequest, TrainResult
from lmray.federate.record import ADAPTER_FOLDER, get_round_folder, read_rounds
from lmray.federate.site_worker import SiteWorker, get_policy_seed
from lmray.job import FederateJob, Site
from lmray.store.runs.storage import open_run_storage

BASE_DIGEST = "base"
ACCEPTED_FOLDER = "accepted"


class CountedSites:
    """Implements `lmray.federate.program.Sites`, with counted times. Keeps every accepted adapter in `accepted/`."""

    def __init__(
        self, job: FederateJob, classifier: Classifier, rows: Mapping[str, Sequence[Row]], validation: Sequence[Row]
    ):
        self.job = job
        self.classifier = classifier
        self.rows = rows
        self.validation = validation
        self.folder = open_run_storage(job).folder
        self.mode = make_aggregation_mode(job)
        self.optimizer_states: dict[str, StateDict] = {}
        self.history: dict[str, list[tuple[TrainRequest, TrainResult]]] = {name: [] for name in rows}
        self.sensitivities = {name: Sensitivity() for name in rows}
        self.lock = threading.Lock()

    def train(self, site: Site, request: TrainRequest) -> TrainResult:
        with self.lock:
            self._keep_best_adapter(request.round - 1)
            result = self._train_round(site.name, request)
            self.history[site.name].append((request, result))
            return result

    def _keep_best_adapter(self, number: int) -> None:
        """Copies the adapter of round `number` if it was accepted, since the coordinator removes it after a better."""
        kept = self.folder / ACCEPTED_FOLDER / str(number)
        if number and not kept.is_dir() and read_rounds(self.folder)[-1].good == number:
            shutil.copytree(get_round_folder(self.folder, number) / ADAPTER_FOLDER, kept)

    def _train_round(self, site: str, request: TrainRequest) -> TrainResult:
        job = self.job.job.changed(dict(request.changes))
        folder = self.folder / "sites" / site
        own = folder / "own"
        inputs = self.mode.make_round_inputs(request, own if request.own else None, folder / "given")
        model = self.classifier.make_model(inputs.get("base_deltas", {}))
        adapted = job.adapter.attach(model, seed=get_policy_seed(self.job.job, request))
        weights = [weight for weight in adapted.parameters() if weight.requires_grad]
        optimizer = torch.optim.AdamW(weights, weight_decay=job.train.weight_decay, fused=True)
        if request.own:
            job.adapter.load(adapted, inputs.get("adapter") or own)
            optimizer.load_state_dict(self.optimizer_states[site])

        rows = self.rows[site]
        sampler = ShuffleSampler(len(rows), job.train.seed)
        size = job.global_batch_size
        losses = []
        for step in range(request.begins, request.ends):
            optimizer.param_groups[0]["lr"] = compute_learning_rate(
                job.train.lr_scheduler_type,
                step + 1,
                steps=job.train.max_steps,
                peak=job.train.learning_rate,
                warmup_ratio=job.train.get_warmup_ratio(job.train.max_steps),
            )
            batch = [rows[index] for index in sampler.get_indices(step * size, (step + 1) * size)]
            loss = self.classifier.compute_loss(model, batch)
            loss.backward()
            if not request.together:  # ranks are chosen after the first accepted round
                self.sensitivities[site].update(adapted)
            torch.nn.utils.clip_grad_norm_(weights, job.train.max_grad_norm)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())

        shutil.rmtree(own, ignore_errors=True)
        job.adapter.save(adapted, own)
        self.optimizer_states[site] = optimizer.state_dict()
        samples = len(losses) * size
        numbers = {"rows": len(rows), "steps": len(losses), "samples": samples, "train.loss": mean(losses)}
        # A full batch takes 1, which the coordinator divides by the site's `cpus`.
        seconds = samples / self.job.job.train.per_device_train_batch_size
        times = dict.fromkeys(("seconds", "step_seconds", "cpu_seconds"), seconds)
        return TrainResult(self.mode.serialize(own), BASE_DIGEST, numbers | times)

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> dict[str, dict[str, float]]:
        loss = self.classifier.compute_loss(self.classifier.merge_adapter(request), self.validation)
        return {"": {"eval.loss": loss.item(), "rows": len(self.validation)}}

    def stop(self) -> None:
        """Does nothing: an unfinished federation starts again."""


def find_accepted_adapter(run: Path, number: int) -> Path | None:
    """Returns the adapter of the accepted round `number` of a finished run, or None for round 0, the base model."""
    if not number:
        return None
    kept = run / ACCEPTED_FOLDER / str(number)
    return kept if kept.is_dir() else get_round_folder(run, number) / ADAPTER_FOLDER


def compare_with_worker(sites: CountedSites, site: Site) -> list[float]:
    """Sends the requests that `site` has answered to a real `SiteWorker`. Returns for each round the norm of the
    difference between the two weight updates, as a fraction of the norm of the real update."""
    worker = SiteWorker(get_site_place(sites.job, site.name), sites.mode)
    job = make_site_job(sites.job, site)
    history = sites.history[site.name]
    with allow_missing_eos():
        real_history = [(request, worker.train(job, request)) for request, _ in history]
    pairs = zip(_list_updates(sites, history), _list_updates(sites, real_history), strict=True)
    return [float((update - real).norm() / real.norm()) for update, real in pairs]


def _list_updates(sites: CountedSites, history: Sequence[tuple[TrainRequest, TrainResult]]) -> list[torch.Tensor]:
    """Returns each round's update as the coordinator reads it, with all layers in one vector."""
    updates = []
    previous = b""
    for request, result in history:
        adapter = cast(Lora, sites.job.job.changed(dict(request.changes)).adapter)
        upload = SiteUpload("", result.adapter, adapter.config_json(), previous if request.own else b"")
        layers = sites.mode.extract_update(upload)
        updates.append(torch.cat([layers[name].to_dense().flatten() for name in sorted(layers)]))
        previous = result.adapter
    return updates
