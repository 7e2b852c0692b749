"""The inputs of a job: its data, models, adapters and code. An input is identified by its content.

Runs, sweeps, federations and pipelines all ask `identify_inputs`. A run keeps the answer in its `inputs.json`, which is
no part of its run key. Imports of readers and model code are local, because listing a job's inputs needs neither.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, TypeVar

from lmray.common.logs import get_logger
from lmray.common.redaction import redact_urls, shorten_url
from lmray.components.rewards.model import Model as RewardModel
from lmray.components.tasks.retention import Retention
from lmray.components.tasks.retrieval import Retrieval
from lmray.config import Config, HoldsPath, OmitFromRunKey
from lmray.config.annotations import HoldsCode, Place, find_annotated, join_place
from lmray.config.paths import SOURCE_PREFIXES, exists_in
from lmray.config.plugin_source import hash_code
from lmray.data.spec import DataSource, PromptSource
from lmray.errors import ArtifactError, ConfigError, LmrayError, RunChangedError
from lmray.job.base import Job
from lmray.job.federate import FederateJob
from lmray.job.generate import BatchRequests, GenerateJob
from lmray.job.pipeline import Export, Promotion
from lmray.job.sweep import SweepJob
from lmray.models.builtin import BUILTIN_MODELS
from lmray.models.merge_rounding import ROUNDED, WIDENED
from lmray.store.artifacts.artifact import ArtifactRef, Artifacts
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.runs.changes import join_some
from lmray.store.runs.storage import pull_run_folder
from lmray.store.storage.files import read_json, sha256_file, sha256_json, write_json
from lmray.store.storage.store import open_store
from lmray.store.storage.wheels import get_wheel_folder
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

logger = get_logger(__name__)

AnyJob = TypeVar("AnyJob", bound=Job)
RESUMED_KINDS = ("train", "sweep", "federate", "generate", "synthesize")
"""The kinds of job that must be their stored run's job. A pipeline decides that for each of its steps."""
INPUTS_FILE = "inputs.json"
ARTIFACT_PREFIX = "artifact:"
VERSION_DIGITS = 12
"""The digits of a version's id in `Artifact.ref`."""
NOT_INPUTS = frozenset(
    {
        "api_key_file",
        "api_keys_file",
        "admin_keys_file",
        "headers_file",
        "private_key",
        "root_certificates",
        "ca_bundle",
    }
    | {"engine", "sharding", "report_to", "image_folder"}
)
"""Fields and sections whose paths are no inputs of their own: secrets, what only affects how a job runs, and the
folder whose images count with the rows that name them."""
MODEL_SETTINGS = (
    *("config.json", "generation_config.json", "preprocessor_config.json", "processor_config.json", "call.json"),
    *("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "special_tokens_map.json", "chat_template.jinja"),
)
"""The files beside a model's weights that decide what the model computes."""
_PINNED_WHEEL = re.compile(r"pypi:[^/]+==")


@dataclass(frozen=True)
class Input:
    """An input as a job names it."""

    field: str
    """The dotted key of the field that names the input. `KEY=SOURCE` for a sweep's choice or a cell of a column."""
    source: str
    category: Literal["data", "files", "model", "artifact", "code"]
    data: DataSource | PromptSource | None = None
    """For data, the source with its reader's options."""
    is_planned: bool = False
    """Whether a run's plan has a digest of what the run reads of this input."""
    revision: str | None = None
    """For a model on the Hub, the revision that the job names."""

    @property
    def ref(self) -> ArtifactRef:
        """The reference of an artifact."""
        return ArtifactRef.parse(self.source.removeprefix(ARTIFACT_PREFIX))

    @property
    def can_move(self) -> bool:
        """Whether this is a stage or the bare name of an artifact, which may mean another version later."""
        return self.category == "artifact" and not re.search(r"@[0-9a-f]{8,}$", self.source)

    @property
    def is_remote(self) -> bool:
        return "://" in self.source or self.source.startswith(SOURCE_PREFIXES)

    @property
    def is_unfetched_wheel(self) -> bool:
        """Whether this is in a wheel without a version, which this machine has not downloaded yet."""
        if not self.source.startswith("pypi:") or _PINNED_WHEEL.match(self.source):
            return False
        return not get_wheel_folder(self.source.removeprefix("pypi:").partition("/")[0]).is_dir()

    @property
    def is_gone(self) -> bool:
        """Whether this names local files, and there are none."""
        if self.category not in ("data", "files", "model") or self.is_remote:
            return False
        is_path = self.category != "model" or self.source.startswith(("/", ".", "~"))
        return is_path and not exists_in(Path(), str(Path(self.source).expanduser()))

    def pin(self, version: str) -> str:
        """The text that names `version` of this artifact in the same field."""
        prefix = ARTIFACT_PREFIX if self.source.startswith(ARTIFACT_PREFIX) else ""
        return f"{prefix}{self.ref.name}@{version}"


@dataclass(frozen=True)
class Identity:
    """What an input was when a job read it. The field names are keys in stored files."""

    source: str
    """The input as the job names it, with the short form of a URL."""
    digest: str
    """The digest of the input's content. For an artifact, its version."""


def list_inputs(config: Config) -> list[Input]:
    """The inputs that a job, a promotion or an export names. Reads none of them."""
    if isinstance(config, Promotion | Export):
        return [Input("artifact", config.artifact, "artifact")]

    inputs = []
    for place, text, mark in find_annotated(config, HoldsPath):
        if text and not mark.is_output and NOT_INPUTS.isdisjoint(place):
            inputs += _classify_path(config, place, text, mark)
    for place, value, _ in find_annotated(config, HoldsCode):
        if isinstance(value, tuple):
            inputs += [Input(join_place((*place, index)), reference, "code") for index, reference in enumerate(value)]
        elif value:
            inputs.append(Input(join_place(place), value, "code"))

    if isinstance(config, SweepJob):
        inputs += _list_searched_inputs(config, {one.source for one in inputs})
    if isinstance(config, FederateJob) and config.superlink is not None:  # each site reads its own files
        return [one for one in inputs if one.category == "artifact"]
    if isinstance(config, FederateJob) and not config.partitions_data:  # the sites' data replaces that of the job
        return [one for one in inputs if not one.field.startswith("job.data.train.")]
    return inputs


def _classify_path(config: Config, place: Place, text: str, mark: HoldsPath) -> Iterator[Input]:
    holder: Any = config
    for key in place[:-1]:
        holder = getattr(holder, str(key)) if isinstance(holder, Config) else holder[key]
    if any(isinstance(other, OmitFromRunKey) for other in type(holder).model_fields[place[-1]].metadata):
        return

    field = join_place(place)
    is_own = type(holder).__module__.startswith("lmray.")  # a plug-in reads its files in its own way
    if isinstance(holder, DataSource | PromptSource):
        yield Input(field, text, "data", holder, is_planned=True)
    elif isinstance(holder, Retention | Retrieval):
        yield Input(field, text, "data", DataSource(source=text, mapping=getattr(holder, "mapping", None)))
    elif isinstance(holder, BatchRequests) and "://" in text:
        yield Input(field, text, "data", DataSource(source=text), is_planned=True)
    elif not mark.or_name or not (is_own or text.startswith(ARTIFACT_PREFIX)):
        yield Input(field, text, "files")
    elif place[-1] == "adapter":
        yield _classify_adapter(field, text)
    else:
        category = "artifact" if text.startswith(ARTIFACT_PREFIX) else "model"
        is_planned = is_own and not isinstance(holder, RewardModel)
        yield Input(field, text, category, is_planned=is_planned, revision=getattr(holder, "revision", None))


def _classify_adapter(field: str, text: str) -> Input:
    is_folder = "/" in text or Path(text, "adapter_config.json").is_file()
    return Input(field, text, "files" if is_folder else "artifact", is_planned=True)


def _list_searched_inputs(sweep: SweepJob, known: set[str]) -> Iterator[Input]:
    """The inputs among the choices of a sweep's space, other than the `known` sources."""
    for key, dimension in sweep.space.items():
        for choice in dimension.choice or ():
            if not isinstance(choice, str | list | tuple | dict):
                continue
            try:
                trial = sweep.job.changed({key: choice})
            except ConfigError:  # the choice needs the value of another dimension, such as a component's name
                continue
            for one in list_inputs(trial):
                if one.source not in known:
                    # The choices may be in another order when the sweep resumes.
                    yield replace(one, field=f"space.{key}={shorten_url(one.source)}")


def list_row_adapters(job: GenerateJob) -> list[Input]:
    """The adapters that the rows of a batch inference job name. Reads all rows, if the job has such a column."""
    if job.data is None or job.data.adapter is None:
        return []
    from lmray.data.fields import get_field
    from lmray.data.sources.content import open_for_hashing

    column = job.data.adapter
    rows = chain.from_iterable(open_for_hashing(source).rows for source in job.data.sources)
    names = {
        str(row.value.get(column) or get_field(row.value, column) or "") for row in islice(rows, job.data.max_rows)
    }
    return [_classify_adapter(f"data.adapter={name}", name) for name in sorted(names) if name]


def identify_inputs(inputs: Iterable[Input], storage: str | None) -> dict[str, Identity]:
    """What each of `inputs` is now, by field. Artifacts are looked up in the store at `storage`.

    Raises:
        DataError: Data cannot be found, read or downloaded.
        ArtifactError: A model or an artifact cannot be found.
    """
    return {one.field: Identity(shorten_url(one.source), _hash_input(one, storage)) for one in inputs}


def _hash_input(one: Input, storage: str | None) -> str:
    if one.category == "code":
        return hash_code(one.source)
    if one.category == "artifact":
        ref = one.ref
        if not one.can_move and len(ref.at or "") >= VERSION_DIGITS:  # the version may have been removed since
            return str(ref.at)[:VERSION_DIGITS]
        return Artifacts(open_store(storage)).find(ref).id[:VERSION_DIGITS]
    if _PINNED_WHEEL.match(one.source):  # the files of a release never change
        return sha256_json(one.source)
    if one.category == "model":
        return _hash_model(one.source, one.revision, storage)

    from lmray.data.sources.content import hash_local_files, hash_source

    return hash_source(one.data) if one.data is not None else hash_local_files(one.source)


def _hash_model(source: str, revision: str | None, storage: str | None) -> str:
    """The weights of a model on the Hub or in a bucket are not downloaded for this."""
    if source in BUILTIN_MODELS:
        return BUILTIN_MODELS[source].sha256
    from lmray.models.loading.source import find_model

    model = find_model(source, revision, storage=storage, weights=False)
    settings = {name: sha256_file(model.folder / name) for name in MODEL_SETTINGS if (model.folder / name).is_file()}
    return sha256_json([model.digest, settings])


def list_changed(before: Mapping[str, Identity], now: Mapping[str, Identity]) -> list[str]:
    """The fields, among those of both, whose input has other content."""
    return [field for field in now if field in before and before[field].digest != now[field].digest]


def decode_identities(tree: Mapping[str, Mapping[str, str]]) -> dict[str, Identity]:
    return {
        redact_urls(field): Identity(redact_urls(entry["source"]), entry["digest"]) for field, entry in tree.items()
    }


def read_inputs(folder: Path) -> dict[str, Identity] | None:
    """The inputs that the run in `folder` has recorded. None if it has recorded none. Raises
    ArtifactError for a corrupt file."""
    path = folder / INPUTS_FILE
    if not path.is_file():
        return None
    hint = f"remove it, if the job's inputs have not changed; {RESTART_HINT}"
    try:
        return decode_identities(upgrade_record(read_json(path, hint=hint), str(path)))
    except (AttributeError, KeyError, TypeError):
        raise ArtifactError(str(path), "is corrupt: not a list of inputs", hint=hint) from None


def write_inputs(folder: Path, identities: Mapping[str, Identity]) -> None:
    """Records the inputs of the run in `folder`. An unchanged input keeps its entry, and with it the stage that the run
    has resolved."""
    earlier = read_inputs(folder) or {}
    entries = {}
    for field, identity in identities.items():
        is_same = field in earlier and earlier[field].digest == identity.digest
        entries[field] = asdict(earlier[field] if is_same else identity)
    if entries or earlier:
        write_json(folder / INPUTS_FILE, with_format(entries))


def list_unplanned_inputs(config: Config) -> list[Input]:
    """The inputs of which a plan has no digest, such as the code of a reward."""
    return [one for one in list_inputs(config) if not one.is_planned]


def record_run_inputs(job: Job, folder: Path) -> None:
    """Records what the plan of a training run leaves out: other inputs, and the versions of its artifacts."""
    inputs = [one for one in list_inputs(job) if not one.is_planned or one.category == "artifact"]
    write_inputs(folder, identify_inputs(inputs, job.storage))


def check_unchanged(
    what: str, inputs: Iterable[Input], folder: Path, storage: str | None, *, hint: str = RESTART_HINT
) -> None:
    """Checks that `inputs` are what the run in `folder` has recorded. A finished run needs its local files no more, so
    their absence only leads to a warning.

    Raises:
        RunChangedError: An input has other content. `what` is the error's place.
        DataError, ArtifactError: See `identify_inputs`.
    """
    recorded = read_inputs(folder)
    is_finished = RunFolder(folder).is_finished
    compared = []
    for one in inputs:
        if is_finished and recorded is None and not one.is_planned:
            logger.warning("%s has recorded no inputs, and cannot tell whether `%s` has changed", what, one.source)
        elif is_finished and one.is_gone:
            logger.warning("%s has finished, and `%s` is gone, so it is not compared", what, one.source)
        elif one.field in (recorded or {}):
            compared.append(one)

    current = identify_inputs(compared, storage)
    changed = list_changed(recorded or {}, current)
    if changed:
        changes = [f"`{current[field].source}` ({field}) has changed" for field in changed]
        is_data = any(one.category == "data" and one.field in changed for one in compared)
        found = f"already exists with different {'data' if is_data else 'inputs'}: {join_some(changes)}"
        raise RunChangedError(what, found, hint=hint)


def find_kept_versions(job: Job, folder: Path | None = None) -> dict[str, str]:
    """By field, the version that an unfinished run of `job` has resolved a stage or a bare name to. `folder`
    is the run's folder, if the caller has pulled it."""
    if job.kind not in RESUMED_KINDS:
        return {}
    moving = _list_pinnable(job)
    if not moving:
        return {}
    folder = folder or pull_run_folder(job)
    if RunFolder(folder).is_finished:
        return {}

    recorded = _read_planned_versions(folder) | (read_inputs(folder) or {})
    kept = {}
    for one in moving:
        identity = recorded.get(one.field)
        if identity is not None and identity.source == one.source:
            kept[one.field] = identity.digest
    return kept


def _list_pinnable(job: Job) -> list[Input]:
    """The stages and bare names in the fields that a resumed run compares by content, and not by their text."""
    return [one for one in list_inputs(job) if one.can_move and re.fullmatch(r"[^=]+\.source|adapter", one.field)]


def pin_current_versions(job: AnyJob) -> AnyJob:
    """`job` with today's versions in place of its models' stages and bare names. Trials and sites look their models up
    again and again, and a promotion must not give them another one."""
    changes = {one.field: one.pin(_hash_input(one, job.storage)) for one in _list_pinnable(job)}
    return job.changed(changes) if changes else job


def _read_planned_versions(folder: Path) -> dict[str, Identity]:
    """The versions in the plan of a run, for a run that has recorded no inputs, as batch inference does not."""
    path = folder / RunFolder.PLAN
    plan = read_json(path, hint=RESTART_HINT) if path.is_file() else None
    if not isinstance(plan, dict) or not {"fields", "model"} <= plan.keys():
        return {}

    named = plan["fields"].get("model.source", "")
    versions = {"model.source": Identity(named, plan["model"].get("source", "").rpartition("@")[2])}
    adapter = plan["fields"].get("adapter")
    if adapter in plan.get("adapters", {}):
        versions["adapter"] = Identity(adapter, plan["adapters"][adapter]["name"].rpartition("@")[2])
    return versions


def keep_resolved_versions(job: AnyJob, folder: Path | None = None) -> AnyJob:
    """`job` with the versions that its unfinished run began with, in place of stages that have moved since."""
    kept = find_kept_versions(job, folder)
    if not kept:
        return job

    changes = {}
    for one in list_inputs(job):
        if one.field not in kept or _hash_input(one, job.storage) == kept[one.field]:
            continue
        pinned = one.pin(kept[one.field])
        found = f"`{one.source}` has moved, but the unfinished run `{job.name}` goes on with `{pinned}`"
        logger.warning("%s; `--restart` starts from scratch with the new version", found)
        if one.field != "adapter":  # batch inference takes the versions of its adapters from its plan
            changes[one.field] = pinned
    return job.changed(changes) if changes else job


def keep_rounded_merges(job: AnyJob, folder: Path) -> AnyJob:
    """`job` with the rounded merge of each adapter that the run in `folder` began on, where a new run gets float32."""
    fields = ("model.source", "teacher.source")
    merged = [one for one in list_inputs(job) if one.category == "artifact" and one.field.endswith(fields)]
    if not merged:
        return job
    planned = [model for model in _read_planned_models(folder) if model.get("revision") != WIDENED]
    if not planned:
        return job

    from lmray.models.loading.source import find_model
    from lmray.models.saved import SavedBase

    spec = getattr(getattr(job, "job", job), "model", None)  # a sweep or a federation holds its training job
    trust_remote_code = getattr(spec, "trust_remote_code", False)
    changes = {}
    for one in merged:
        if one.revision is not None:
            continue
        with suppress(LmrayError):  # the plan reports it, and a finished run needs its model no more
            model = find_model(one.source, storage=job.storage, trust_remote_code=trust_remote_code, weights=False)
            if any(model.has_other_merge(SavedBase(old.get("source"), digest=old.get("digest"))) for old in planned):
                changes[one.field.removesuffix("source") + "revision"] = ROUNDED
    return job.changed(changes) if changes else job


def _read_planned_models(folder: Path) -> Iterator[Mapping[str, Any]]:
    """The models and teachers in the plans of the run in `folder`, of its trials and of its sites."""
    for pattern in (RunFolder.PLAN, f"trials/*/{RunFolder.PLAN}", f"sites/*/*/{RunFolder.PLAN}"):
        for path in folder.glob(pattern):
            with suppress(ArtifactError, KeyError, TypeError):  # the run's own check names a corrupt plan
                model = dict(read_json(path, hint=RESTART_HINT)["model"])
                yield model
                if model.get("teacher"):
                    yield model["teacher"]
