"""The `JobQueue` of a gateway: the Ray Jobs API of the cluster that it runs on."""

from __future__ import annotations

import shlex
from dataclasses import replace
from functools import cached_property, partial

import ray
from ray.job_submission import JobSubmissionClient

import lmray
from lmray.config.places import DATA_CACHE_VARIABLE
from lmray.errors import RemoteError
from lmray.on_ray import private
from lmray.on_ray.connection.environment import make_package_environment
from lmray.on_ray.dashboard.autoscaler import read_autoscaler
from lmray.on_ray.dashboard.cluster_state import fetch_record
from lmray.on_ray.jobs.client import RESPONSE_TIMEOUT_S, connect, convert_api_errors, query_dashboard
from lmray.on_ray.jobs.releases import check_release
from lmray.on_ray.jobs.submission import JOB_VARIABLES
from lmray.on_ray.placement import list_live_nodes
from lmray.on_ray.runtime_env import RuntimeEnv, apply_runtime_env, select_inherited
from lmray.scheduling.admission import is_skipped
from lmray.scheduling.queue import SHARED_VARIABLE, shares_machine
from lmray.scheduling.releases import VERSION_KEY
from lmray.store.audit.log import ACTOR_VARIABLE
from lmray.teams.queue import Progress, Submission, SubmissionState

STATES: dict[str, SubmissionState] = {"STOPPED": "stopped", "SUCCEEDED": "ended", "FAILED": "ended"}


class RayQueue:
    """Submits, follows and stops the team service's jobs through the Jobs API. It connects on first use."""

    def submit(self, submission: Submission) -> None:
        # After a refusal here, the dispatcher tries again. A refusal by the job itself would fail the team's job.
        check_release(partial(query_dashboard, self._client))

        tags = {"lmray.kind": submission.kind, "lmray.name": submission.name, VERSION_KEY: lmray.__version__}
        variables = JOB_VARIABLES | ({ACTOR_VARIABLE: submission.actor} if submission.actor else {})
        variables[DATA_CACHE_VARIABLE] = submission.data_cache
        cluster = replace(read_autoscaler(self._gcs), nodes=tuple(machine for _, machine in list_live_nodes()))
        if shares_machine(submission.placement, submission.request, cluster):
            variables[SHARED_VARIABLE] = "1"
        address = f"RAY_ADDRESS={self._gcs.address}"  # Ray might set the address of another Ray on this machine
        entrypoint = shlex.join(("exec", "env", address, "python", *submission.arguments))
        environment = {**make_package_environment(), "env_vars": variables}
        entrypoint, environment = apply_runtime_env(self._runtime_env, entrypoint, environment)
        try:
            with convert_api_errors(self._client.get_address()):
                self._client.submit_job(
                    entrypoint=entrypoint,
                    submission_id=submission.id,
                    runtime_env=environment,
                    metadata=tags | submission.request.to_metadata(),
                )
        except RemoteError:
            if self.get_state(submission.id) == "unknown":
                raise  # else another gateway was faster

    def get_state(self, id: str) -> SubmissionState:
        with convert_api_errors(self._client.get_address()):
            response = private.request_dashboard(self._client, f"/api/jobs/{id}", timeout_s=RESPONSE_TIMEOUT_S)
            if response.status_code == 404:
                return "unknown"
            response.raise_for_status()
            return STATES.get(response.json()["status"], "active")

    def get_progress(self, id: str) -> Progress:
        fetch = partial(query_dashboard, self._client)
        with convert_api_errors(self._client.get_address()):
            job = fetch(f"/api/jobs/{id}") or {}
            record = fetch_record(id, job.get("driver_node_id"), fetch)

        if record is None:
            return "waiting"
        if record.attempts:
            return "started"
        return "skipped" if is_skipped(record.wait_reason) else "waiting"

    def get_address(self) -> str:
        return self._client.get_address()

    def stop(self, id: str) -> None:
        with convert_api_errors(self._client.get_address()):
            self._client.stop_job(id)

    @cached_property
    def _runtime_env(self) -> RuntimeEnv:
        """The runtime environment that the endpoint was submitted with, which its gateways have inherited."""
        return select_inherited(ray.get_runtime_context().runtime_env)

    @cached_property
    def _gcs(self) -> private.Gcs:
        return private.connect_gcs(ray.get_runtime_context().gcs_address)

    @cached_property
    def _client(self) -> JobSubmissionClient:
        if (address := private.read_dashboard_address(self._gcs)) is None:
            raise RemoteError("the cluster", "has no Jobs API", hint="start its head with the dashboard")
        return connect(f"http://{address}")
