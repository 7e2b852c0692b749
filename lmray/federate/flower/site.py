"""A site's handlers for the coordinator's requests."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from safetensors.torch import load_file

from lmray.errors import ConfigError
from lmray.federate.aggregation import way_of
from lmray.federate.flower.policy import SitePolicy
from lmray.federate.jobs import judges_apart, judging_job, site_job, site_place
from lmray.federate.messages import Ask, Look
from lmray.federate.prepare import look_at_site
from lmray.federate.site_worker import Seat
from lmray.job import FederateJob
from lmray.models.lora_delta import WEIGHTS
from lmray.models.precision import measured
from lmray.resources.hardware import this_machine
from lmray.storage.files import read_json
from lmray.storage.store import open_store

Said = tuple[dict[str, Any], bytes]


class Here:
    """Serves one federation with this site's data and hardware."""

    def __init__(self, policy: SitePolicy, job: FederateJob):
        self.site, place = policy.site, open_store(policy.storage).place  # never the store that the job names
        mode = way_of(job)
        self.job = job.model_copy(update={"sites": (policy.site,), "superlink": None, "storage": place})
        self.seat = Seat(site_place(self.job, policy.site.name), mode, memory_bytes=policy.site.memory_bytes)

    def known(self, request: dict[str, Any], body: bytes) -> Said:
        """The site's capacity and model digest, from which the coordinator plans."""
        machine = measured(this_machine(), self.job.job.model.dtype, on_gpu=self.site.gpus > 0)
        info = look_at_site(self.job, self.site, [machine])
        capacity = asdict(info.means) | {"site": self.site.model_dump(mode="json", exclude={"data"})}
        return {"means": capacity, "base": dict(info.base), "digest": info.digest}, b""

    def train(self, request: dict[str, Any], global_adapter: bytes) -> Said:
        result = self.seat.train(site_job(self.job, self.site), Ask(**request, together=global_adapter))
        visible = b"" if self.job.protect.secure_aggregation else result.adapter
        return {"base": result.base, "numbers": dict(result.numbers)}, visible

    def learned(self, request: dict[str, Any]) -> tuple[list[Any], int]:
        """The factors that `train` saved, as arrays sorted by name, and the number of examples they were trained on."""
        folder, metrics_file = self.seat.left(site_job(self.job, self.site), Ask(**request))
        tensors = load_file(folder / WEIGHTS)
        arrays = [tensors[name].float().numpy() for name in sorted(tensors)]
        return arrays, int(read_json(metrics_file, hint="")["samples"])

    def measure(self, request: dict[str, Any], adapter: bytes) -> Said:
        """Evaluates on the site's own held-out split. Raises ConfigError for any other data."""
        if not judges_apart(self.job):
            problem = "was asked to evaluate on data that the federation specifies"
            raise ConfigError(f"site `{self.site.name}`", problem, allowed="`job.data.eval.split` of its own data")
        tasks = self.job.job.evaluate.tasks
        return self.seat.measure(judging_job(self.job, self.site), Look(adapter=adapter, **request), tasks), b""
