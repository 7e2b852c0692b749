"""MLflow tracking: on a tracking server, or in a SQLite file in the store."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from typing import TYPE_CHECKING, Annotated, Any, ClassVar
from urllib.parse import urlsplit

from filelock import FileLock
from pydantic import AfterValidator

from lmray.components.trackers.base import TrackedRun, Tracker, TrackerSession

if TYPE_CHECKING:
    from mlflow import MlflowClient

STATUS = {"succeeded": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}
MAX_PARAMS = 100
"""MLflow's limit of parameters per request."""
MAX_PARAM_LENGTH = 6000


def _reject_password(uri: str | None) -> str | None:
    if uri is not None and urlsplit(uri).password:
        hint = "set MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD on the workers"
        raise ValueError(f"contains a password; hint: {hint}")
    return uri


class Mlflow(Tracker):
    """Logs the run to an MLflow experiment."""

    package: ClassVar[str] = "mlflow"

    tracking_uri: Annotated[str | None, AfterValidator(_reject_password)] = None
    """URI of a tracking server, or `sqlite:///FILE`. Default: `mlflow.db` in the store."""
    experiment: str = "lmray"
    """Name of the MLflow experiment, which is created if it does not exist."""

    def open(self, run: TrackedRun, *, session_id: str | None, after: int) -> TrackerSession:
        from mlflow import MlflowClient

        # Trials start together, and each would create the database's tables.
        with nullcontext() if self.tracking_uri else FileLock(run.store / ".mlflow.lock"):
            client = MlflowClient(tracking_uri=self.tracking_uri or f"sqlite:///{run.store / 'mlflow.db'}")
            if session_id is not None:
                client.update_run(session_id, status="RUNNING")
                return _MlflowSession(client, session_id)
            experiment_id = _ensure_experiment(client, self.experiment)
        tags = {"lmray.run": str(run.folder)} | ({"lmray.group": self.group} if self.group else {})
        name = run.name if not self.group or run.name.startswith(self.group) else f"{self.group}/{run.name}"
        run_id: str = client.create_run(experiment_id, run_name=name, tags=tags).info.run_id
        _log_params(client, run_id, run.fields)
        return _MlflowSession(client, run_id)


def _ensure_experiment(client: MlflowClient, name: str) -> str:
    from mlflow.exceptions import MlflowException

    if (experiment := client.get_experiment_by_name(name)) is None:
        try:
            return client.create_experiment(name)
        except MlflowException:  # another run may have created it meanwhile
            if (experiment := client.get_experiment_by_name(name)) is None:
                raise
    return experiment.experiment_id


def _log_params(client: MlflowClient, run_id: str, fields: Mapping[str, Any]) -> None:
    from mlflow.entities import Param

    params = [Param(key, str(value)[:MAX_PARAM_LENGTH]) for key, value in fields.items()]
    for first in range(0, len(params), MAX_PARAMS):
        client.log_batch(run_id, params=params[first : first + MAX_PARAMS])


class _MlflowSession:
    """Every call has reached the server when it returns."""

    def __init__(self, client: MlflowClient, run_id: str):
        self.id = run_id
        self._client = client
        history = client.get_metric_history(run_id, "train.loss")
        self.last_step = max((point.step for point in history), default=0)

    def log(self, step: int, time_s: float, metrics: Mapping[str, float]) -> None:
        from mlflow.entities import Metric

        time_ms = int(time_s * 1000)
        self._client.log_batch(self.id, metrics=[Metric(name, value, time_ms, step) for name, value in metrics.items()])

    def flush(self) -> None:
        pass  # see the class

    def finish(self, status: str) -> None:
        self._client.set_terminated(self.id, status=STATUS[status])
