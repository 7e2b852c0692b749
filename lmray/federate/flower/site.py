"""A site's handlers for the coordinator's requests."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from safetensors.torch import load_file

from lmray.errors import ConfigError
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.flower.policy import SitePolicy
from lmray.federate.jobs import get_site_place, has_per_site_eval, make_eval_job, make_site_job
from lmray.federate.messages import EvalRequest, TrainRequest
from lmray.federate.prepare import inspect_site
from lmray.federate.site_worker import SiteWorker
from lmray.job import FederateJob
from lmray.models.lora_delta import WEIGHTS
from lmray.models.precision import with_measured_flops
from lmray.resources.hardware import get_local_machine
from lmray.storage.files import read_json
from lmray.storage.store import open_store

SiteReply = tuple[dict[str, Any], bytes]


class SiteHandler:
    """Serves one federation with this site's data and hardware."""

    def __init__(self, policy: SitePolicy, job: FederateJob):
        self.site = policy.site
        location = open_store(policy.storage).location  # never the store that the job names
        self.job = job.model_copy(update={"sites": (self.site,), "superlink": None, "storage": location})
        place = get_site_place(self.job, self.site.name)
        self.worker = SiteWorker(place, make_aggregation_mode(job), memory_bytes=self.site.memory_bytes)

    def describe(self, request: dict[str, Any], body: bytes) -> SiteReply:
        """The site's capacity and model digest, from which the coordinator plans."""
        machine = with_measured_flops(get_local_machine(), self.job.job.model.dtype, on_gpu=self.site.gpus > 0)
        info = inspect_site(self.job, self.site, [machine])
        capacity = asdict(info.capacity) | {"site": self.site.model_dump(mode="json", exclude={"data"})}
        return {"means": capacity, "base": dict(info.base), "digest": info.digest}, b""

    def train(self, request: dict[str, Any], global_adapter: bytes) -> SiteReply:
        result = self.worker.train(make_site_job(self.job, self.site), TrainRequest(**request, together=global_adapter))
        visible = b"" if self.job.protect.secure_aggregation else result.adapter
        return {"base": result.base, "numbers": dict(result.numbers)}, visible

    def get_update(self, request: dict[str, Any]) -> tuple[list[Any], int]:
        """The factors that `train` saved, as arrays sorted by name, and the number of examples they were trained on."""
        folder, metrics_file = self.worker.get_output_paths(make_site_job(self.job, self.site), TrainRequest(**request))
        tensors = load_file(folder / WEIGHTS)
        arrays = [tensors[name].float().numpy() for name in sorted(tensors)]
        return arrays, int(read_json(metrics_file, hint="")["samples"])

    def evaluate(self, request: dict[str, Any], adapter: bytes) -> SiteReply:
        """Evaluates on the site's own held-out split. Raises ConfigError for any other data."""
        if not has_per_site_eval(self.job):
            problem = "was asked to evaluate on data that the federation specifies"
            raise ConfigError(f"site `{self.site.name}`", problem, allowed="`job.data.eval.split` of its own data")
        job = make_eval_job(self.job, self.site)
        tasks = self.job.job.evaluate.tasks
        return self.worker.evaluate(job, EvalRequest(adapter=adapter, **request), tasks), b""
