"""What a site does for a federation, with its own data and by its own means."""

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
    """This site, asked by a federation."""

    def __init__(self, policy: SitePolicy, job: FederateJob):
        self.site, place = policy.site, open_store(policy.storage).place  # never one that the job names
        way = way_of(job)
        self.job = job.model_copy(update={"sites": (policy.site,), "superlink": None, "storage": place})
        self.seat = Seat(site_place(self.job, policy.site.name), way, memory_bytes=policy.site.memory_bytes)

    def known(self, asked: dict[str, Any], body: bytes) -> Said:
        """What the coordinator plans with."""
        machine = measured(this_machine(), self.job.job.model.dtype, on_gpu=self.site.gpus > 0)
        found = look_at_site(self.job, self.site, [machine])
        means = asdict(found.means) | {"site": self.site.model_dump(mode="json", exclude={"data"})}
        return {"means": means, "base": dict(found.base), "digest": found.digest}, b""

    def train(self, ask: dict[str, Any], together: bytes) -> Said:
        answer = self.seat.train(site_job(self.job, self.site), Ask(**ask, together=together))
        seen = b"" if self.job.protect.secure_aggregation else answer.adapter
        return {"base": answer.base, "numbers": dict(answer.numbers)}, seen

    def learned(self, ask: dict[str, Any]) -> tuple[list[Any], int]:
        """The factors that `train` has left, as arrays in the order of their names, and from how many rows."""
        left, numbers = self.seat.left(site_job(self.job, self.site), Ask(**ask))
        tensors = load_file(left / WEIGHTS)
        return [tensors[name].float().numpy() for name in sorted(tensors)], int(read_json(numbers, hint="")["samples"])

    def measure(self, look: dict[str, Any], adapter: bytes) -> Said:
        """Raises ConfigError for other rows than those that the site holds out of its own data."""
        if not judges_apart(self.job):
            found = "is asked to measure on data that the federation names"
            raise ConfigError(f"site `{self.site.name}`", found, allowed="`job.data.eval.split` of its own data")
        tasks = self.job.job.evaluate.tasks
        return self.seat.measure(judging_job(self.job, self.site), Look(adapter=adapter, **look), tasks), b""
