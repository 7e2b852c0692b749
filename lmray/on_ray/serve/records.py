"""What an endpoint's driver has deployed, in the cluster's key-value store, where it outlives the driver."""

from __future__ import annotations

import json
import pickle
from dataclasses import asdict, dataclass, field, fields
from typing import TYPE_CHECKING

from ray.cloudpickle import cloudpickle

import lmray
from lmray.common.logs import get_logger
from lmray.on_ray import private
from lmray.on_ray.dashboard.serve_state import RECORD_KEY
from lmray.on_ray.workers.driver_log import NAMESPACE

if TYPE_CHECKING:
    from lmray.serve.fleet.rolling_update import EndpointState

logger = get_logger(__name__)


@dataclass
class EndpointRecord:
    """JSON, so that any version of lmray can stop the endpoint. Only the holder of its claim writes it."""

    name: str
    applications: dict[str, str] = field(default_factory=dict)
    """Application -> digest of what was last deployed there; empty while that is not known."""
    store: str | None = None
    drain_s: float = 0.0
    """Time that its replicas may take to finish their requests."""
    version: str = ""
    """The version of lmray that saved the state; empty until the endpoint has been ready."""
    origin: str = ""
    """Digest of the job that its last driver was started with and has applied."""

    @classmethod
    def read(cls, name: str) -> EndpointRecord:
        """An empty record if there is none."""
        saved = json.loads(private.read_value(NAMESPACE, RECORD_KEY.format(name)) or json.dumps({"name": name}))
        return cls(**{one.name: saved[one.name] for one in fields(cls) if one.name in saved})

    def write(self) -> None:
        private.write_value(NAMESPACE, RECORD_KEY.format(self.name), json.dumps(asdict(self)).encode())

    def delete(self) -> None:
        private.delete_values(NAMESPACE, f"endpoint/{self.name}/")

    def write_state(self, state: EndpointState) -> None:
        """Pickled, as Ray Serve stores the same plans for its replicas."""
        private.write_value(NAMESPACE, f"endpoint/{self.name}/state", cloudpickle.dumps(state))
        self.version = lmray.__version__
        self.write()

    def read_state(self) -> EndpointState | None:
        """None unless this version of lmray has saved one that it can read."""
        if self.version != lmray.__version__:
            return None
        try:
            return pickle.loads(private.read_value(NAMESPACE, f"endpoint/{self.name}/state") or b"")
        except Exception as error:  # anything, as when a plug-in's class is gone
            logger.warning("%s: its saved state cannot be read, so it is deployed again: %s", self.name, error)
            return None
