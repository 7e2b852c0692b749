"""What a client can do with fine-tuning jobs, apart from HTTP."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections import defaultdict
from collections.abc import Callable

from lmray.common.logs import get_logger
from lmray.config.places import DATA_CACHE_VARIABLE
from lmray.errors import ArtifactError, CheckpointError, LmrayError, RemoteError, did_you_mean
from lmray.inference.protocol.failures import HttpError, RequestError, error_body
from lmray.models.chat import match_eos_template
from lmray.models.saved import SavedBase
from lmray.scheduling.resources.child import open_child
from lmray.serve.fine_tuning_plan import FineTuningPlan
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.files import sha256_json
from lmray.store.storage.urls import store_urls
from lmray.teams.dispatcher import Repeat
from lmray.teams.fine_tuned import FineTunedModel
from lmray.teams.fine_tuning.record import FineTuningRecord, Validation
from lmray.teams.fine_tuning.request import parse_fine_tuning_request
from lmray.teams.service import Teams

VALIDATE = "lmray.teams.programs.validate:validate_here"
CHECK_TIMEOUT_S = 600.0
logger = get_logger(__name__)


class FineTuningJobs:
    """The fine-tuning jobs of an endpoint. All methods but `check` block, and raise RequestError and HttpError."""

    def __init__(self, teams: Teams, plan: FineTuningPlan):
        self._teams = teams
        self._plan = plan
        self._dispatcher = teams.add_dispatcher(FineTuningRecord)
        self.records = self._dispatcher.records
        self._check_lock = asyncio.Lock()
        self._team_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    @property
    def base_models(self) -> list[str]:
        return list(self._plan.bases)

    def make_record(self, team: str, body: object, *, may_use: Callable[[str], bool] = bool) -> FineTuningRecord:
        """The record of a new job, not stored yet. `may_use`: whether the key has access to a base model."""
        request = parse_fine_tuning_request(body)
        allowed = list(filter(may_use, self._plan.bases))
        parent = self._find_parent(team, request.model)
        base_name = request.model if parent is None else parent.model_ref.base
        if base_name not in allowed:
            found = f"`{request.model}` cannot be fine-tuned here"
            hint = did_you_mean(request.model, allowed)
            raise RequestError("model", found, allowed=", ".join(allowed) or "no model, with this key", hint=hint)
        for param in ("training_file", "validation_file"):
            id = getattr(request, param)
            if id is not None and (purpose := self._teams.files.get(team, id, param).purpose) != "fine-tune":
                raise RequestError(param, f"`{id}` has the purpose `{purpose}`", allowed="fine-tune")
        if request.validation_file == request.training_file:
            raise RequestError("validation_file", "is the training file", hint="omit it, and some rows are held out")
        base = self._plan.bases[base_name]
        template = dict(base.templates[request.method.type])
        if parent is not None:
            version = Artifacts(self._teams.store).find(f"{parent.model_ref.artifact}@{parent.version}")
            template["adapter"] = parent.template["adapter"] | {"init_from": version.ref}
            template["model"] = match_eos_template(template["model"], SavedBase.from_artifact(version).chat)
        return FineTuningRecord(
            id=FineTuningRecord.make_id(),
            team=team,
            fingerprint=sha256_json(request.model_dump(mode="json")),
            request=request,
            template=store_urls(template, self._teams.store),
            placement=self._plan.placement,
            max_adapter_bytes=base.max_adapter_bytes,
            base=parent and base_name,
            model_endpoint=self._choose_model_endpoint(FineTunedModel(base_name, team, request.suffix)),
            served_length=base.max_length,
        )

    def _find_parent(self, team: str, name: str) -> FineTuningRecord | None:
        """The job that made the team's fine-tuned model `name`; None for any other name. Raises CheckpointError,
        which is the server's fault and not the request's, if a corrupt record hides the answer."""
        model, at = FineTunedModel.parse(name) or (None, "")
        if model is None or model.team != team:
            return None
        store = self._teams.store
        registry = Artifacts(store)
        artifact = model.locate(store, self._teams.endpoint).artifact
        try:
            wanted = registry.stages(artifact).get(at, at)
            keys = store.list(f"artifacts/{artifact}/versions")
            if not any(key.rpartition("/")[2].startswith(wanted) for key in keys):
                return None
            version = registry.find(f"{artifact}@{at}")
        except ArtifactError as error:
            raise CheckpointError(error.where, f"the record of `{name}` cannot be read", hint=error.found) from error

        corrupt: list[CheckpointError] = []
        for job in self.records.iterate(team, on_corrupt=corrupt.append):
            if (job.model_ref.artifact, job.version) == (version.name, version.id):
                return job
        if corrupt:
            raise corrupt[0]
        return None

    def _choose_model_endpoint(self, model: FineTunedModel) -> str:
        """This endpoint, unless its jobs began the shared model of that name, whose versions then continue."""
        store = self._teams.store
        endpoint = self._teams.endpoint
        is_shared = model.locate(store, endpoint) == model and store.list(f"artifacts/{model.artifact}/versions")
        is_ours = is_shared and any(job.model_ref == model for job in self.records.iterate(model.team))
        return "" if is_ours else endpoint

    def create(self, record: FineTuningRecord, *, max_active: int | None, repeat: Repeat) -> FineTuningRecord:
        """Stores and submits the job of `make_record`, or returns the one that the same request made before."""
        record = record.log(f"Created fine-tuning job: {record.id}")
        record = record.log(f"Validating training file: {record.request.training_file}")
        admitted = self._dispatcher.admit(record, max_active=max_active, repeat=repeat)
        self._teams.wake()
        return admitted

    def act(self, team: str, id: str, action: str) -> tuple[FineTuningRecord, bool]:
        """`cancel`, `pause` or `resume`. Also returns whether that changed the job."""
        has_changed = False

        def change(record: FineTuningRecord) -> FineTuningRecord:
            nonlocal has_changed
            changed = _ACTIONS[action](record)
            has_changed = changed != record
            return changed

        record = self.records.update(team, id, change)
        self._teams.wake()
        return record, has_changed

    def read_validation(self, team: str, id: str) -> Validation | None:
        """Reads the result of the job's validation. Returns None until the job has been validated."""
        return self.records.get(team, id).read_validation(self._teams.store, self._teams.endpoint)

    async def check(self, team: str, body: object, *, may_use: Callable[[str], bool] = bool) -> Validation:
        """Validates a request as its job would, without making one: in a child process, for this machine, and
        one at a time, with the teams taking turns. Raises like `make_record`,
        and RemoteError if the child fails."""
        record = await self._teams.call(self.make_record, team, body, may_use=may_use)
        arguments = (record, self._teams.store.location, self._teams.endpoint)
        async with self._team_locks[team], self._check_lock:
            with tempfile.TemporaryDirectory(prefix="lmray-check-", ignore_cleanup_errors=True) as cache:
                environment = os.environ | {DATA_CACHE_VARIABLE: cache}
                with open_child("the check", environment=environment, timeout_s=CHECK_TIMEOUT_S) as child:
                    # The child's own limit is lower, so that the client learns which limit was exceeded.
                    try:
                        text = await asyncio.to_thread(child.call, VALIDATE, *arguments, 0.9 * CHECK_TIMEOUT_S)
                    except LmrayError as error:
                        logger.warning("the check of a job has failed: %s", error)  # it may name the server's paths
                        found = "the check has failed, or has run out of time or memory; the endpoint's log says which"
                        raise RemoteError("check", found) from None
        return Validation.model_validate_json(text)


def _cancel(record: FineTuningRecord) -> FineTuningRecord:
    if record.status == "cancelled":
        return record
    return _require_unfinished(record).finish("cancelled", "The job was cancelled", stopping=True)


def _pause(record: FineTuningRecord) -> FineTuningRecord:
    """The job saves a checkpoint and leaves the queue."""
    return record if _require_unfinished(record).paused else record.pause("The job was paused").replace(stopping=True)


def _resume(record: FineTuningRecord) -> FineTuningRecord:
    """The job joins the end of the queue, and resumes from its last checkpoint."""
    return record.replace(paused=False).log("The job was resumed") if _require_unfinished(record).paused else record


_ACTIONS = {"cancel": _cancel, "pause": _pause, "resume": _resume}


def _require_unfinished(record: FineTuningRecord) -> FineTuningRecord:
    if record.is_finished:
        raise HttpError(400, error_body(f"`{record.id}` has already ended: {record.status}", code="job_finished"))
    return record
