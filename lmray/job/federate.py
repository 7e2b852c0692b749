"""The federated learning job: several sites train one adapter, each on its own data."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any, Literal, cast

from pydantic import Field, field_validator, model_validator

from lmray.component_types import AGGREGATORS
from lmray.components.aggregators.base import Aggregator
from lmray.config import Component, Config, Document, HoldsPath, Name
from lmray.config.short_forms import expand_short_forms
from lmray.data.spec import Sources
from lmray.job.base import Job
from lmray.job.train import TrainJob
from lmray.scheduling.queue import ResourceRequest

MBIT = 1e6 / 8
"""Bytes per megabit."""


class Site(Config):
    """One participant."""

    name: Name
    """The site's name, unique within the job. With `superlink`, it must equal the name in the site's policy file."""
    data: Sources = ()
    """The site's training data, by its own paths. Empty at all sites: `job.data.train` is partitioned among them."""
    cpus: Annotated[float, Field(gt=0.0)] = 1.0
    """CPU cores reserved for the site. It computes on whole cores; a fraction counts in its plan, so 0.25 stands for a
    site that is four times as slow."""
    gpus: Annotated[float, Field(ge=0.0)] = 0
    """GPUs reserved for the site; a fraction lets sites share one. 0: it trains on CPUs."""
    memory_gb: Annotated[float, Field(gt=0.0)] | None = None
    """Memory limit of a training step (GPU memory, if the site has a GPU), in 10^9 bytes. Empty: its machine's."""
    bandwidth_mbps: Annotated[float, Field(gt=0.0)] | None = None
    """Network bandwidth in 10^6 bits per second. Empty: transfers are planned to take no time."""

    @property
    def memory_bytes(self) -> int | None:
        return None if self.memory_gb is None else int(self.memory_gb * 1e9)

    def estimate_transfer_s(self, num_bytes: float) -> float:
        """Transfer time of `num_bytes`."""
        return 0.0 if self.bandwidth_mbps is None else num_bytes / (self.bandwidth_mbps * MBIT)


class Superlink(Config):
    """Flower's SuperLink, the server that sites of other organizations connect to."""

    address: Annotated[str, Field(pattern=r"^\S+:\d+$")]
    """HOST:PORT."""
    root_certificates: Annotated[str | None, HoldsPath()] = None
    """PEM file of the certificate authority. Empty: the system's trust store; 127.0.0.1 and localhost are reached
    without TLS."""

    @property
    def is_local(self) -> bool:
        """Whether the connection stays on this machine and may do without TLS."""
        return self.root_certificates is None and self.address.rpartition(":")[0] in ("127.0.0.1", "localhost", "[::1]")


class Planning(Config):
    """Per-site planning, so that all sites finish a round together."""

    ranks: Literal["auto"] | tuple[Annotated[int, Field(ge=0)], ...] = ()
    """`auto` plans as FedPipe does: after the first round, importance decides which layers are adapted and at which
    rank, and slower sites get lower ranks. It showed no gain in lmray's benchmark. A list: the ranks that a layer may
    get by importance, at the same total parameter count; 0 leaves it out. Empty: one rank for all layers. For `stack`
    and `svd`."""
    replan_threshold: Annotated[float, Field(gt=0.0)] = 0.2
    """A site is replanned if its round time differs from the plan by more than this fraction."""
    scale_learning_rate: bool = True
    """Scale the learning rate as for a larger batch: by the square root of all sites' examples over the fastest
    site's."""


class Privacy(Config):
    """Site-level differential privacy: the result hides whether a site took part. For `aggregator: ffa`; few sites need
    much noise."""

    clip: Annotated[float, Field(gt=0.0)]
    """Clipping bound of a site's update, as a norm over all LoRA B matrices."""
    noise: Annotated[float, Field(gt=0.0)]
    """Noise multiplier: standard deviation of the noise added to the summed updates, in multiples of `clip`."""
    delta: Annotated[float, Field(gt=0.0, lt=1.0)] = 1e-5
    """The delta of (epsilon, delta)-differential privacy, at which the spent epsilon is computed."""
    max_epsilon: Annotated[float, Field(gt=0.0)] | None = None
    """Privacy budget: a federation whose rounds would spend more is refused."""


class Protection(Config):
    """Validation of updates and rounds, and privacy."""

    max_norm_ratio: Annotated[float, Field(gt=1.0)] | None = 10.0
    """A site's update is rejected if its norm exceeds this multiple of the median. Empty: no limit."""
    max_rows_ratio: Annotated[float, Field(ge=1.0)] | None = 10.0
    """A site is weighted by its training rows, up to this multiple of the median site's, since it may overstate them.
    Empty: no limit."""
    tolerance: Annotated[float, Field(ge=0.0)] | None = 0.0
    """Allowed rise of the validation loss in an accepted round, in nats/token. Empty: every round is accepted."""
    max_loss_increase: Annotated[float, Field(ge=0.0)] = 0.02
    """After a rejected round, training still continues from it if its validation loss is within this fraction of the
    best; a small validation set cannot resolve less. 0: always return to the best round."""
    min_sites: Annotated[int, Field(ge=1)] = 1
    """A round with fewer sites is rejected."""
    privacy: Privacy | None = None
    """Differential privacy. Empty: the coordinator, and anyone with the result, may infer what a site trained on."""
    secure_aggregation: bool = False
    """Secure aggregation: the coordinator sees only the sum of the updates. For `fedavg` and `ffa`, with a
    `superlink`."""
    patience: Annotated[float, Field(gt=0.0)] | None = 2.0
    """Straggler timeout: once half of the sites have replied, the others get this multiple of that time, and at least a
    minute. A late update counts in a later round. Empty: wait for all."""


class FederateJob(Job):
    kind: Literal["federate"] = "federate"
    job: TrainJob
    """The training job of every site. Its `output.artifact` names the result and its `data.eval` validates rounds;
    `train.max_steps` follows from the rounds."""
    sites: Annotated[tuple[Site, ...], Field(min_length=1)]
    """The participants, each with its data and hardware."""
    rounds: Annotated[int, Field(ge=1)] = 10
    """Number of rounds. In each, the sites train for `local_steps` and their updates are aggregated."""
    local_steps: Annotated[int, Field(ge=1)] = 10
    """Optimizer steps of each site in a round."""
    aggregator: Annotated[Aggregator, Component(AGGREGATORS)] = Field(default=cast(Any, "stack"), validate_default=True)
    """How the sites' updates are aggregated; see `lmray show aggregators`."""
    send_dtype: Literal["bfloat16", "float32"] = "bfloat16"
    """The dtype in which adapters are sent; each site carries its own rounding error over. For `stack` and `svd`; other
    aggregators send the factors unrounded."""
    plan: Planning | None = Planning()
    """Per-site planning. Empty: every site trains the job as written."""
    protect: Protection = Protection()
    """Validation of updates and rounds, the straggler timeout, and privacy."""
    superlink: Superlink | None = None
    """The Flower server to which `lmray site` connects the sites, by name; their data and hardware stay with them.
    Empty: sites are Ray actors."""

    @property
    def partitions_data(self) -> bool:
        """Whether `job.data.train` is partitioned among the sites."""
        return not self.sites[0].data and self.superlink is None

    @property
    def steps(self) -> int:
        """Optimizer steps of each site over all rounds."""
        return self.rounds * self.local_steps

    @property
    def pooled_job(self) -> TrainJob:
        """`job` on the rows of all sites, for the steps of all rounds. A plan chooses what `job` leaves out by it."""
        sources = tuple(source for site in self.sites for source in site.data)
        data = self.job.data.model_copy(update={"train": sources or self.job.data.train})
        args = self.job.train.model_copy(update={"max_steps": self.steps})
        return self.job.model_copy(update={"data": data, "train": args, "storage": self.storage or self.job.storage})

    def request_resources(self) -> ResourceRequest:
        """All sites, in units of the largest."""
        largest = max(self.sites, key=lambda site: (site.gpus, site.cpus))
        count = max(1, math.ceil(sum(site.cpus for site in self.sites) / largest.cpus))
        return self._add_queue_terms(ResourceRequest(count, count, max(1, int(largest.cpus)), largest.gpus))

    @model_validator(mode="before")
    @classmethod
    def _default_train_data(cls, value: object):
        """`job.name` is optional, and so is `job.data.train` if the sites have their own data."""
        if not isinstance(value, Mapping) or not isinstance(value.get("job"), Mapping):
            return value
        value = expand_short_forms(cls, Document("federation", dict(value))).tree
        job = {"name": value["name"], **value["job"]} if "name" in value else value["job"]
        value = {**value, "job": job}
        sites = value.get("sites") or ()
        data = job.get("data") or {}
        first = next((site["data"] for site in sites if isinstance(site, Mapping) and site.get("data")), None)
        if value.get("superlink") and isinstance(data, Mapping):
            validation = data.get("eval")
            sources = validation.get("sources") if isinstance(validation, Mapping) else None
            first = sources or [{"source": "python:sites"}]  # never read
        if first is None or not isinstance(data, Mapping) or data.get("train"):
            return value
        return {**value, "job": {**job, "data": {**data, "train": first}}}

    @field_validator("sites")
    @classmethod
    def _check_sites(cls, value: tuple[Site, ...]):
        names = [site.name for site in value]
        if duplicates := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"two sites are named `{duplicates[0]}`; hint: give each a unique name")
        if (without := [site.name for site in value if not site.data]) and len(without) < len(value):
            raise ValueError(f"`{without[0]}` has no data, but other sites do; hint: `data: [{{source: ...}}]`")
        return value

    @model_validator(mode="after")
    def _check_auto_ranks(self):
        if self.plan is None or self.plan.ranks != "auto":
            return self
        if self.aggregator.averages != "products":
            found = f"`plan.ranks: auto` gives the sites different ranks, which `{self.aggregator.name}` cannot average"
            raise ValueError(f"{found}; hint: `aggregator: stack`, or `plan.ranks: []`")
        if getattr(self.job.adapter, "rank_pattern", None):
            raise ValueError("`plan.ranks: auto` would replace `job.adapter.rank_pattern`; hint: `plan.ranks: []`")
        return self

    @model_validator(mode="after")
    def _check_job(self):
        job = self.job
        sources = [*job.data.train, *(source for site in self.sites for source in site.data)]
        if self.superlink is not None and self.sites[0].data:
            raise ValueError("sites behind `superlink` bring their own data; hint: `sites: [{name: ...}]`")
        if job.lacks_validation:
            raise ValueError("`job` has no validation set to check rounds on; hint: add `eval: {split: 0.1}`")
        if not job.adapter.is_pure_lora or job.model.add_tokens:
            found = f"sites aggregate LoRA updates, but this `{job.adapter.name}` trains something else"
            raise ValueError(f"{found}; hint: `job.adapter: {{name: lora, r: 8}}`")
        if job.method.data_kind != "answers" or job.method.prunes or not job.method.is_generative:
            raise ValueError(
                f"sites train by supervised fine-tuning, not by `{job.method.name}`; hint: `job.method: sft`"
            )
        if job.method.teacher_config is not None or job.method.needs_reference:
            raise ValueError("sites train without a teacher or `kl_to_base`; hint: `job.method: sft`")
        if any(source.mapping and source.mapping.name == "decision" for source in sources):
            raise ValueError("sites do not train decisions; hint: `mapping: {prompt: COLUMN, completion: COLUMN}`")
        if job.quantize:
            raise ValueError("`job.output.quantize` needs the sites' data; hint: `lmray artifacts export --quantize`")
        if job.train.weight_averaging is not None:
            raise ValueError("sites send their last weights, not an average; hint: `job.train.weight_averaging: null`")
        if job.best_metric != "eval.loss":
            raise ValueError("rounds are judged by the sites' loss; hint: `job.train.metric_for_best_model: null`")
        if job.callbacks:
            raise ValueError("sites run no callbacks, which could end a round early; hint: `job.callbacks: []`")
        if any(task.name == "judge" for task in job.evaluate.tasks):
            raise ValueError("sites do not show their data to a judge; hint: remove `judge` from `job.evaluate.tasks`")
        if self.superlink is not None and any(getattr(task, "source", None) for task in job.evaluate.tasks):
            raise ValueError("sites behind `superlink` read only their own data; hint: remove the task's `source`")
        if job.resources.workers.max > 1:
            raise ValueError("a site trains with one worker; hint: `job.resources.workers: 1`, and larger sites")
        if job.resources.selects_nodes or job.resources.memory_bytes:
            hint = "remove them: each site has its own `cpus`, `gpus` and `memory_gb`"
            raise ValueError(f"`job.resources` has an accelerator type, labels or memory; hint: {hint}")
        if self.protect.min_sites > len(self.sites):
            raise ValueError(f"`protect.min_sites` is {self.protect.min_sites} of {len(self.sites)} sites")
        return self
