"""A job that several sites train together, each on data of its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, cast

from pydantic import Field, field_validator, model_validator

from lmray.aggregators.base import Aggregator
from lmray.components import AGGREGATORS
from lmray.config import Config, HoldsPath, Member, Name
from lmray.data.spec import DataSource
from lmray.job.base import Job
from lmray.job.train import TrainJob

MBIT = 1e6 / 8
"""Bytes."""


class Site(Config):
    """One who takes part."""

    name: Name
    data: tuple[DataSource, ...] = ()
    """What it trains on, as it sees it. Empty at all sites: `job.data.train` is dealt out among them."""
    cpus: Annotated[float, Field(gt=0.0)] = 1.0
    """Cores that are reserved for it. It computes with whole ones; what is below a core counts in its plan: 0.25 stands
    for a site that is four times as slow."""
    gpus: Annotated[float, Field(ge=0.0)] = 0
    memory_gb: Annotated[float, Field(gt=0.0)] | None = None
    """What its steps may take, of its GPU if it has one, in 10^9 bytes. Empty: its machine's."""
    bandwidth_mbps: Annotated[float, Field(gt=0.0)] | None = None
    """Of its connection, in 10^6 bits a second. Empty: sending takes no time."""

    @property
    def memory_bytes(self) -> int | None:
        return None if self.memory_gb is None else int(self.memory_gb * 1e9)

    def sending_s(self, num_bytes: float) -> float:
        """How long so many bytes are under way."""
        return 0.0 if self.bandwidth_mbps is None else num_bytes / (self.bandwidth_mbps * MBIT)


class Superlink(Config):
    """Flower's server, which sites of other organisations connect to."""

    address: Annotated[str, Field(pattern=r"^\S+:\d+$")]
    """HOST:PORT."""
    root_certificates: Annotated[str | None, HoldsPath()] = None
    """PEM file of who signed its certificate. Empty: who the machine trusts; on this machine, by 127.0.0.1 or
    localhost, it is spoken to without TLS."""

    @property
    def is_here(self) -> bool:
        """Whether it may be spoken to in the open: what is said does not leave this machine."""
        return self.root_certificates is None and self.address.rpartition(":")[0] in ("127.0.0.1", "localhost", "[::1]")


class Planning(Config):
    """What each site is given to do, so that all end a round together."""

    ranks: tuple[Annotated[int, Field(ge=0)], ...] = ()
    """Ranks that a layer may have: after the first round those that learned most get the highest, with as many
    parameters in all; 0 leaves layers out. Empty: the same everywhere. For `stack` and `svd`."""
    off_by: Annotated[float, Field(gt=0.0)] = 0.2
    """A site is planned again where a round took it longer or shorter than planned by more than this share."""
    raise_rate: bool = True
    """Whether the learning rate is raised as for larger steps: by the root of how many times more rows all sites learn
    from than the fastest one."""


class Privacy(Config):
    """Of whole sites: nobody can tell from the result whether one took part. For `aggregator: ffa`; few sites need much
    noise."""

    clip: Annotated[float, Field(gt=0.0)]
    """What the change of a site is cut to, as a norm over all factors B."""
    noise: Annotated[float, Field(gt=0.0)]
    """Standard deviation of what is added to the sum of the changes, in multiples of `clip`."""
    delta: Annotated[float, Field(gt=0.0, lt=1.0)] = 1e-5
    max_epsilon: Annotated[float, Field(gt=0.0)] | None = None
    """A federation whose rounds would spend more is refused."""


class Protection(Config):
    """What a round refuses."""

    max_norm_ratio: Annotated[float, Field(gt=1.0)] | None = 10.0
    """A site's update is refused where it is larger than this multiple of the median site's. Empty: however large."""
    tolerance: Annotated[float, Field(ge=0.0)] | None = 0.0
    """Nats/token by which the held-out loss may rise in a round that counts. Empty: every round counts."""
    detour: Annotated[float, Field(ge=0.0)] = 0.02
    """Share by which the held-out loss may lie above the best one after a round that does not count and that the next
    one begins with all the same: a few held-out rows tell no smaller difference. 0: the next one begins with the
    best."""
    min_sites: Annotated[int, Field(ge=1)] = 1
    """A round with fewer sites does not count."""
    privacy: Privacy | None = None
    """Empty: who averages, and who has the result, may tell what a site trained on."""
    secure_aggregation: bool = False
    """Who averages sees the sum of what the sites send, and nothing of any of them. For `fedavg` and `ffa`, behind a
    `superlink`."""
    patience: Annotated[float, Field(gt=0.0)] | None = 2.0
    """Once half of the sites have answered, the others are given this multiple of the time it took, and a minute at
    least; what comes later counts in a later round. Empty: a round waits for all."""


class FederateJob(Job):
    kind: Literal["federate"] = "federate"
    job: TrainJob
    """What every site trains; its `output.artifact` names the result, its `data.eval` what rounds are judged by.
    `train.max_steps` follows from the rounds."""
    sites: Annotated[tuple[Site, ...], Field(min_length=1)]
    rounds: Annotated[int, Field(ge=1)] = 10
    local_steps: Annotated[int, Field(ge=1)] = 10
    """Optimizer steps of each site in a round."""
    aggregator: Annotated[Aggregator, Member(AGGREGATORS)] = Field(default=cast(Any, "stack"), validate_default=True)
    """How what the sites learned becomes one."""
    send_dtype: Literal["bfloat16", "float32"] = "bfloat16"
    """What adapters travel in; each site keeps what rounding took of its own. For `stack` and `svd`: factors travel as
    they are."""
    plan: Planning | None = Planning()
    """Empty: every site trains the job as it stands."""
    protect: Protection = Protection()
    superlink: Superlink | None = None
    """Sites are those that `lmray site` connects to this Flower server, by their names; their data and their means stay
    with them. Empty: sites are processes on Ray."""

    @property
    def dealt(self) -> bool:
        """Whether the sites share `job.data.train`."""
        return not self.sites[0].data and self.superlink is None

    @property
    def steps(self) -> int:
        """Of each site, all rounds together."""
        return self.rounds * self.local_steps

    @model_validator(mode="before")
    @classmethod
    def _with_data(cls, value: Any):
        """Where sites bring their data, the job needs none of its own."""
        if not isinstance(value, Mapping) or not isinstance(value.get("job"), Mapping):
            return value
        job, sites = value["job"], value.get("sites") or ()
        data = job.get("data") or {}
        first = next((one["data"] for one in sites if isinstance(one, Mapping) and one.get("data")), None)
        if value.get("superlink") and isinstance(
            held := data.get("eval") if isinstance(data, Mapping) else None, Mapping
        ):
            first = held.get("sources") or [{"source": "python:sites"}]  # which is never read
        if first is None or not isinstance(data, Mapping) or data.get("train"):
            return value
        return {**value, "job": {**job, "data": {**data, "train": first}}}

    @field_validator("sites")
    @classmethod
    def _apart(cls, value: tuple[Site, ...]):
        names = [one.name for one in value]
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"two sites are named `{twice[0]}`; hint: give each a name of its own")
        if (without := [one.name for one in value if not one.data]) and len(without) < len(value):
            raise ValueError(f"`{without[0]}` has no data, and others have; hint: `data: [{{source: ...}}]`")
        return value

    @model_validator(mode="after")
    def _trains(self):
        job = self.job
        if self.superlink is not None and self.sites[0].data:
            raise ValueError("sites behind `superlink` have data of their own; hint: `sites: [{name: ...}]`")
        if job.data.eval is None:
            raise ValueError("`job` holds no data out, so no round can be judged; hint: add `eval: {split: 0.1}`")
        if not job.adapter.adds_products or job.model.add_tokens:
            found = f"sites average what LoRA changes, and this `{job.adapter.name}` trains something else"
            raise ValueError(f"{found}; hint: `job.adapter: {{name: lora, r: 8}}`")
        if job.method.takes != "answers" or job.method.prunes or not job.method.answers:
            raise ValueError(f"sites learn from answers, not by `{job.method.name}`; hint: `job.method: sft`")
        if job.resources.workers.max > 1:
            raise ValueError("a site trains with one worker; hint: `job.resources.workers: 1`, and larger sites")
        if job.resources.selects_nodes or job.resources.memory_bytes:
            hint = "leave them out: each site has its own `cpus`, `gpus` and `memory_gb`"
            raise ValueError(f"`job.resources` has an accelerator type, labels or memory; hint: {hint}")
        if self.protect.min_sites > len(self.sites):
            raise ValueError(f"`protect.min_sites` is {self.protect.min_sites} of {len(self.sites)} sites")
        return self
