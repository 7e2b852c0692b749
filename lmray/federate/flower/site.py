"""A site's handlers for the coordinator's requests."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, load_file, save

from lmray.common.redaction import redact_urls
from lmray.config import dump
from lmray.data.choose import RowUse, choose_data
from lmray.data.spec import DataSpec, EvalData
from lmray.errors import DataError
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.call import describe_federation_call
from lmray.federate.flower.error_codes import MEANINGS, PolicyError
from lmray.federate.flower.outbound import check_factors, select_description, select_eval_metrics, select_train_metrics
from lmray.federate.flower.policy import SitePolicy
from lmray.federate.jobs import get_site_place, has_per_site_eval, make_eval_job, make_site_job
from lmray.federate.messages import MAX_SECURE_WEIGHT, EvalRequest, TrainRequest
from lmray.federate.prepare import inspect_site, read_adapted_shapes
from lmray.federate.site_worker import SiteWorker
from lmray.job import FederateJob, Site
from lmray.job.choices import has_image_model, log_choices
from lmray.job.stored import read_stored_job
from lmray.models.loading.source import find_job_model
from lmray.models.lora_delta import WEIGHTS, parse_factors
from lmray.models.precision import with_measured_flops
from lmray.scheduling.resources.hardware import get_local_machine
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import read_json
from lmray.store.storage.store import open_store

SiteReply = tuple[dict[str, Any], bytes]


def _choose_rows(site: Site, job: FederateJob, folder: Path) -> tuple[Site, list[str]]:
    """Returns `site` with the columns that its policy leaves open, and without the rows that are marked as held out,
    and the plan's lines. If its first run, in `folder`, read the data as written, it goes on so. Raises DataError."""
    data = DataSpec(train=site.data, eval=EvalData(by=None, stratify=False), bad_rows=job.job.data.bad_rows)
    first = min(folder.glob("from-*"), default=None)
    stored = first and read_stored_job(first)
    if stored and stored.values["data"]["train"] == dump(data)["train"]:
        return site, []

    use = RowUse("answers", takes_images=partial(has_image_model, job.job, job.storage))
    try:
        chosen, lines = choose_data(data, use, "site")
    except DataError as error:
        error.hint = error.hint and error.hint.replace("site.train.", "site.data.")
        raise
    lines = [line.replace("site.train", "site.data") for line in lines]
    return site.model_copy(update={"data": chosen.train}), lines


class SiteHandler:
    """Serves one federation with this site's data and hardware. Its replies hold only what `outbound` selects."""

    def __init__(self, policy: SitePolicy, job: FederateJob):
        self._inbound = policy.inbound_filter
        location = open_store(policy.storage).location  # never the store that the job names
        job = job.model_copy(update={"superlink": None, "storage": location})
        place = get_site_place(job, policy.site.name)
        self._place = place
        self._folder = open_run_storage(job, place).folder
        self.site, self._choices = _choose_rows(policy.site, job, self._folder)
        self.job = job.model_copy(update={"sites": (self.site,)})
        self.worker = SiteWorker(place, make_aggregation_mode(job), memory_bytes=self.site.memory_bytes)

    def check_name_is_unused(self) -> None:
        """Raises PolicyError if the site has trained for a federation of this name. Its runs are found by that name
        and by their rounds, so they would answer the requests of another federation."""
        store = open_store(self.job.storage)
        if any(name.startswith("from-") for name in store.folders(self._place)):
            found = f"has the runs of an earlier federation `{self.job.name}`, in {store.location}/{self._place}"
            raise PolicyError(f"site `{self.site.name}`", found, code="name_in_use")

    def describe(self, request: dict[str, Any], body: bytes) -> SiteReply:
        """The site's capacity and model digest, from which the coordinator plans."""
        log_choices(list(map(redact_urls, self._choices)))  # the site's own log; the coordinator gets none of it
        machine = with_measured_flops(get_local_machine(), self.job.job.model.dtype, on_gpu=self.site.gpus > 0)
        info = inspect_site(self.job, self.site, [machine])
        self._check_system_message()
        return select_description(info, self.job.job), b""

    def _check_system_message(self) -> None:
        """Raises PolicyError if this site would score the model with a system message that no app gets."""
        has_begun = any(self._folder.glob("from-*"))  # its validation rows can then not change any more
        if has_begun or not has_per_site_eval(self.job):
            return
        if describe_federation_call(self.job).system_message is not None:
            code = "private_system_message"
            raise PolicyError(f"site `{self.site.name}`", "; ".join(MEANINGS[code]), code=code)

    def train(self, request: dict[str, Any], global_adapter: bytes) -> SiteReply:
        result = self.worker.train(make_site_job(self.job, self.site), TrainRequest(**request, together=global_adapter))
        head = {"base": result.base, "numbers": select_train_metrics(result.numbers)}
        if self.job.protect.secure_aggregation or not result.adapter:
            return head, b""

        tensors = load(result.adapter)
        self._check_update(tensors, request["changes"])
        return head, save(tensors)  # a new header, without the file's metadata

    def get_update(self, request: dict[str, Any], weight: object) -> tuple[list[Any], int]:
        """The factors that `train` saved, as arrays sorted by name, and the `weight` that the coordinator gives them.
        Raises PolicyError if that is not a valid weight."""
        if weight is not None and (type(weight) is not int or not 1 <= weight <= MAX_SECURE_WEIGHT):
            found = f"was sent no weight from 1 to {MAX_SECURE_WEIGHT} for its update"
            raise PolicyError(f"site `{self.site.name}`", found, field="protect.secure_aggregation")

        folder, metrics_file = self.worker.get_output_paths(make_site_job(self.job, self.site), TrainRequest(**request))
        if weight is None:  # a coordinator that sends no weight means the round's examples
            weight = int(read_json(metrics_file, hint="")["samples"])

        tensors = load_file(folder / WEIGHTS)
        self._check_update(tensors, request["changes"])
        arrays = [tensors[name].float().numpy() for name in sorted(tensors)]
        return arrays, weight

    def _check_update(self, tensors: Mapping[str, torch.Tensor], changes: Mapping[str, Any]) -> None:
        """Raises ArtifactError unless `tensors` are the factors that the job and the plan's `changes` describe."""
        job = make_site_job(self.job, self.site).changed(dict(changes))
        shapes = read_adapted_shapes(job, find_job_model(job), steps=self.job.steps)
        check_factors(tensors, shapes, ranks={job.adapter.r, *job.adapter.rank_pattern.values()})

    def evaluate(self, request: dict[str, Any], adapter: bytes) -> SiteReply:
        """Evaluates on the site's own held-out split. Raises PolicyError for any other data."""
        if not has_per_site_eval(self.job):
            problem = "was asked to evaluate on data that the federation specifies, not on a split of its own"
            raise PolicyError(f"site `{self.site.name}`", problem, field="job.data.eval.sources")

        config = self._inbound.filter_adapter_config(request["config"])
        if adapter:
            parse_factors(load(adapter), "the server's adapter")  # PEFT would load whole layers too
        checked = EvalRequest(adapter, config, bool(request.get("is_last")), request.get("weights", {}))

        tasks = self.job.job.evaluate.tasks
        metrics = self.worker.evaluate(make_eval_job(self.job, self.site), checked, tasks)
        return select_eval_metrics(metrics, tasks), b""
