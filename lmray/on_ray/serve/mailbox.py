"""Commands for an endpoint's driver and its replies, through the cluster's key-value store."""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from lmray.errors import LmrayError, decode_error, encode_error
from lmray.on_ray import private
from lmray.on_ray.serve.claims import Claim, get_driver_id
from lmray.on_ray.workers.driver_log import NAMESPACE
from lmray.store.audit.log import get_default_actor


@dataclass(frozen=True)
class DriverCommand:
    """A command from the Ray job `sender`. It lapses when that job ends."""

    endpoint: str
    action: Literal["update", "stop", "ping"]
    """`ping` is answered once the endpoint is ready."""
    job: str = ""
    """The text of a job file, if the command is `update`."""
    actor: str = field(default_factory=get_default_actor)
    sender: str = field(default_factory=get_driver_id)
    time: float = field(default_factory=time.time)

    def send(self) -> None:
        private.put_message(NAMESPACE, self._key, json.dumps(asdict(self)))

    def is_pending(self) -> bool:
        return private.read_value(NAMESPACE, self._key) is not None

    def withdraw(self) -> None:
        private.delete_values(NAMESPACE, self._key)

    def reply(self, error: LmrayError | None = None) -> None:
        private.put_message(NAMESPACE, f"reply/{self.sender}/", json.dumps(encode_outcome(error)))

    def pop_reply(self) -> dict[str, Any] | None:
        """See `encode_outcome`."""
        replies = private.pop_messages(NAMESPACE, f"reply/{self.sender}/")
        return json.loads(replies[0]) if replies else None

    @property
    def _key(self) -> str:
        return f"command/{self.endpoint}/{self.time:017.6f}-{self.sender}"


def receive_commands(endpoint: str) -> list[DriverCommand]:
    """Removes and returns the commands for `endpoint`, oldest first; none unless this process is its driver."""
    prefix = f"command/{endpoint}/"
    if not private.list_keys(NAMESPACE, prefix) or Claim.of_endpoint(endpoint).find_holder() != get_driver_id():
        return []
    commands = [DriverCommand(**json.loads(text)) for text in private.pop_messages(NAMESPACE, prefix) if text]
    return [command for command in commands if private.is_driver_alive(command.sender)]


def encode_outcome(error: LmrayError | None) -> dict[str, Any]:
    """JSON, because the two sides may run different versions of lmray."""
    return {"error": None if error is None else encode_error(error)}


def raise_outcome(outcome: dict[str, Any]) -> None:
    """Raises the error of `encode_outcome`, if there is one."""
    if (error := outcome["error"]) is not None:
        raise decode_error(error)
