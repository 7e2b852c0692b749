"""Finds out who still needs a version, a run's folder or a job's uploads. Every removal from a store asks here.

Stages, endpoints, jobs, runs and artifacts hold such references. The store has no index of references, so the holders'
own records are read. A record that cannot be listed, read or understood raises an error.
"""

from __future__ import annotations

import fnmatch
import json
import os
import re
import shlex
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from lmray.errors import ArtifactError
from lmray.job_kinds import is_endpoint
from lmray.launcher import job_files, records
from lmray.launcher.gc import list_needed
from lmray.launcher.removal.reader import Stamp, StoreReader, explain_read_errors
from lmray.launcher.state import JobRecord
from lmray.store.artifacts import leases
from lmray.store.artifacts.artifact import Artifact, decode_version, get_recipe_key, name_unquantized, record_key
from lmray.store.artifacts.registrations import decode_registrations, registrations_key
from lmray.store.artifacts.stages import STAGES, StageLog, list_earlier_versions
from lmray.store.run_folder import RunFolder
from lmray.store.runs.layout import TOMBSTONE
from lmray.store.runs.listing import RUNS_FOLDER, parse_file
from lmray.store.storage.file_store import FileStore
from lmray.store.storage.snapshots import find_snapshots

REFERENCING_FILES = (RunFolder.RESULT, RunFolder.PLAN, RunFolder.JOB)
"""Files of a run that may reference artifacts."""
STEPS = "/steps/"
"""Subfolder of a pipeline run with its step records, which may reference artifacts too."""
MARKED = "marked"
REMOVED = "removed"
"""With MARKED, the suffixes of `artifacts/NAME/ID.SUFFIX`, where a version's record lies during its removal."""

_SET_ASIDE_KEY = re.compile(rf"artifacts/(?P<name>[^/]+)/(?P<id>[0-9a-f]{{64}})\.(?P<suffix>{MARKED}|{REMOVED})")
_VERSION_KEY = re.compile(r"artifacts/[^/]+/versions/[0-9a-f]{64}\.json")
_JOB_KEY = re.compile(rf"{records.FOLDER}/\d{{8}}T\d{{12}}-[^/]*\.json")
_LEASE_KEY = re.compile(rf"{leases.FOLDER}/[^/]+/[^/]+\.json")
_PIN = re.compile(r"@([0-9a-f]{8})")
_CHECKOUT = re.compile(r"/artifacts/(?P<pin>[0-9a-f]{8})[0-9a-f]{56}$")
_RUN_KEY = re.compile(r"[0-9a-f]{64}")
_ARCHIVE = re.compile(r"(?P<name>.+)\.\d+")
"""Matches the name that `--restart` gives to the earlier run when it archives that run."""


@dataclass(frozen=True)
class Reference:
    """One reason to keep a version or a folder."""

    kind: Literal["stage", "rollback", "endpoint", "job", "run", "artifact"]
    holder: str
    """The name of the stage, endpoint, job or run that holds the reference; for an artifact, its `NAME@VERSION`."""
    reason: str
    hint: str
    """How to end the reference."""


class References:
    """The references in a store at one moment. Each kind of record is read when a method first needs it.

    All methods raise ArtifactError for a record that is damaged or may not be read, and OSError in an outage.

    Args:
        reader: Reads the store.
        ignored: The names of runs that the caller removes too, or knows to need nothing. The references of these runs
            and of their jobs do not count.
    """

    def __init__(self, reader: StoreReader, *, ignored: Collection[str] = ()):
        self._reader = reader
        self._store = reader.store
        self._ignored = ignored

    def list_for_version(self, version: Artifact) -> list[Reference]:
        """Returns all references to `version`."""
        return [*self.list_deployments(version), *self._version_users.get(version.ref, ())]

    def list_deployments(self, version: Artifact) -> list[Reference]:
        """Returns the references that stages and endpoints hold to `version`."""
        return [*self.staged.get(version.ref, ()), *self.served.get(version.ref, ())]

    def list_for_folder(self, folder: str, files: Collection[str]) -> list[Reference]:
        """Returns the references to anything in `folder`, except from the run that owns the folder.

        Args:
            folder: `runs/NAME`, or a folder below it.
            files: The keys below `folder`.
        """
        users = self._folder_users

        if has_full_model(files):
            users = [*self._base_users, *self._list_archive_users(folder), *users]

        run = folder.split("/")[1]
        found = [reference for path, reference in users if _is_within(path, folder) or _is_within(folder, path)]
        return [reference for reference in found if (reference.kind, reference.holder) != ("run", run)]

    def list_adapters_on(self, folder: str) -> list[Artifact]:
        """The versions that cannot be loaded without a base model in `folder`, a key below `runs/` or an absolute
        path."""

        def needs_folder(version: Artifact) -> bool:
            if version.kind != "adapter":
                return False
            if self._names_folder(version.base, folder):
                return True
            return any(map(needs_folder, self._find_pinned(json.dumps(version.base))))

        return list(filter(needs_folder, self.versions.values()))

    def list_jobs_reading(self, folder: str) -> list[Reference]:
        """Returns a reference for each running, waiting or lost job or endpoint that names a path in `folder`. `folder`
        is a key below `runs/`, or an absolute path."""
        return [reference for reference, document in self._open_work if self._names_folder(document, folder)]

    def list_runs_named(self, document: object) -> set[str]:
        """The names of the runs into which the paths of the parsed `document` may lead."""
        return {path.split("/")[1] for path in self._find_run_paths(document)}

    def _names_folder(self, document: object, folder: str) -> bool:
        if not os.path.isabs(folder):
            return any(_is_within(path, folder) for path in self._find_run_paths(document))
        texts = (os.path.expanduser(text) for _, text in _list_strings(document) if text.startswith(("/", "~/")))
        return any(_is_within(os.path.realpath(text), folder) for text in texts if text.isprintable())

    def list_needed_jobs(self) -> set[str]:
        """Returns the `TIME-ID` of each job whose record and uploads must stay. A team's job is listed by its id.

        A job is needed if it may yet run. It is also needed if it has uploads or snapshots, and made a staged or served
        version or an ancestor of such a version.
        """
        needed = set(map(records.get_record_name, list_needed(self.jobs)))
        makers = set(map(records.get_record_name, self._list_makers(self._list_deployed())))

        # The manifests of open jobs are parsed too, so that a damaged manifest stops the removal: it no longer says
        # which uploads its job needs.
        keys = [f"{job_files.FOLDER}/{name}/{job_files.MANIFEST_FILE}" for name in sorted(needed | makers)]
        for key, content in self._reader.read(keys).items():
            if self._reader.parse(key, content).get("files"):
                needed.add(key.split("/")[1])

        # Once a version's run is removed, only the job file says which snapshot the version was trained on.
        keys = [f"{job_files.FOLDER}/{name}/{job_files.JOB_FILE}" for name in sorted(makers - needed)]
        for key, content in self._reader.read(keys).items():
            if find_snapshots(content.decode(errors="replace")):
                needed.add(key.split("/")[1])
        return needed | {reference.holder for reference, _ in self._read_team_work()}

    def list_needed_snapshots(self) -> set[str]:
        """Returns the digests of the data snapshots that must stay.

        A snapshot stays if it is named by a run, by a job that may yet run, or by the recipe or the job of a deployed
        version.
        """
        keys = [key for key in self._run_stamps if key.rpartition("/")[2] in (RunFolder.JOB, RunFolder.PLAN)]
        contents = self._reader.read_listed(keys)
        makers = self._list_makers(self._list_deployed())
        contents |= self._reader.read(f"{job_files.get_files_prefix(job)}/{job_files.JOB_FILE}" for job in makers)

        documents: list[object] = [self._reader.parse(key, content) for key, content in contents.items()]
        documents += [document for _, document in self._open_work]
        documents += self._read_deployed_recipes()
        return {digest for _, text in _list_strings(documents) for digest in find_snapshots(text)}

    def list_needed_uploads(self) -> set[str]:
        """Returns the SHA-256 of each uploaded file that the recipe of a deployed version names."""
        return {
            digest for recipe in self._read_deployed_recipes() for _, digest in _list_strings(recipe.get("uploads"))
        }

    def _read_deployed_recipes(self) -> list[dict[str, Any]]:
        keys = [key for key in map(get_recipe_key, self._list_deployed().values()) if key in self._registry_keys]
        return [self._reader.parse(key, content) for key, content in self._reader.read_listed(keys).items()]

    def list_stages_made_by(self, run: str) -> list[str]:
        """Returns `NAME@STAGE` of each stage that holds a version which `run`, or one of its trials, has made."""
        stages = {}
        for ref, references in self.staged.items():
            if holders := [reference.holder for reference in references if reference.kind == "stage"]:
                stages[ref] = holders
        if not stages:
            return []

        with explain_read_errors(self._store):
            keys = [key for key in self._store.list(f"{RUNS_FOLDER}/{run}") if key.endswith(f"/{RunFolder.RESULT}")]
        made = set[str]()
        for key, content in self._reader.read(keys).items():
            result = parse_file(key, content)
            named = str(result.get("artifact"))
            made.add(named)

            # A result does not name the version of an earlier ending, or the unquantized one. A trial's result names
            # no version at all, even if somebody has registered the trial.
            name = named.partition("@")[0]
            run_keys = _RUN_KEY.findall(content.decode(errors="replace"))
            for ref in stages.keys() & self.versions.keys():
                version = self.versions[ref]
                is_output = "/trials/" in key or version.name in (name, name_unquantized(name))
                if is_output and version.run_key in run_keys:
                    made.add(ref)
        return sorted(holder for ref in made & stages.keys() for holder in stages[ref])

    @cached_property
    def versions(self) -> dict[str, Artifact]:
        """All versions by their `ref`, oldest first. The `marked` versions are among them, since they may return."""
        versions = self.marked | self._read_versions(
            {key: key for key in self._registry_keys if _VERSION_KEY.fullmatch(key)}
        )
        return dict(sorted(versions.items(), key=lambda item: item[1].created))

    @cached_property
    def marked(self) -> dict[str, Artifact]:
        """The versions whose records a removal has set aside, until it has checked again that nothing needs them."""
        return {ref: version for ref, version in self._read_set_aside(MARKED).items() if ref not in self.removed}

    @cached_property
    def removed(self) -> dict[str, Artifact]:
        """The versions whose files a removal has begun to delete."""
        return self._read_set_aside(REMOVED)

    def _read_set_aside(self, suffix: str) -> dict[str, Artifact]:
        """A version that has its record, because it was registered again, is left out."""
        matches = filter(None, map(_SET_ASIDE_KEY.fullmatch, self._registry_keys))
        keys = {match[0]: record_key(match["name"], match["id"]) for match in matches if match["suffix"] == suffix}
        return self._read_versions({key: record for key, record in keys.items() if record not in self._registry_keys})

    def _read_versions(self, keys: Mapping[str, str]) -> dict[str, Artifact]:
        """`keys` maps the key of each record to the key that the record has while its version is registered."""
        versions = {}
        for key, content in self._reader.read_listed(keys).items():
            try:
                version = decode_version(self._store, keys[key], content)
            except ArtifactError:
                self._reader.refuse(key, content)
            versions[version.ref] = version
        return versions

    @cached_property
    def jobs(self) -> list[JobRecord]:
        """All job records, oldest first."""
        keys = [key for key in self._reader.list(records.FOLDER) if _JOB_KEY.fullmatch(key)]
        jobs = []
        unfinished = []
        for key, content in self._reader.read_listed(keys).items():
            job = records.decode_record(content)
            if job is None:
                self._reader.refuse(key, content)
            if job.has_ended:
                jobs.append(job)
            else:
                unfinished.append(key)

        # The unfinished records are read again, last. Reading a large store takes so long that the heartbeats from the
        # first read could seem to have expired.
        current = records.read_records(self._store, unfinished)
        if left_out := set(unfinished).difference(map(records.get_record_key, current)):
            raise self._reader.make_damage_error(min(left_out))
        return sorted([*jobs, *current], key=records.get_record_name)

    @cached_property
    def staged(self) -> dict[str, list[Reference]]:
        """The references to the versions that stages hold or would be rolled back to, by the version's `ref`."""
        keys = [key for key in self._registry_keys if key.split("/")[2:] == ["stages.json"]]
        staged = defaultdict[str, list[Reference]](list)
        for key, content in self._reader.read_listed(keys).items():
            name = key.split("/")[1]
            try:
                log = StageLog(self._store, name).decode(content)
                latest = {entry["stage"]: (entry["version"], entry["previous"]) for entry in log}
            except (ArtifactError, KeyError, TypeError, ValueError):
                self._reader.refuse(key, content)

            for stage, (version, previous) in latest.items():
                if version is None:  # the stage was withdrawn, which releases its versions
                    continue
                holder = f"{name}@{stage}"
                hint = f"lmray artifacts withdraw {name} {stage}"
                staged[f"{name}@{version[:12]}"].insert(0, Reference("stage", holder, f"it is {holder}", hint))
                if previous is not None:
                    ref = f"{name}@{previous[:12]}"
                    reason = f"a rollback of {holder} would restore it"
                    staged[ref].append(Reference("rollback", holder, reason, f"name it explicitly: {ref}"))
        return dict(staged)

    @cached_property
    def served(self) -> dict[str, list[Reference]]:
        """The references to the versions that endpoints serve, by the version's `ref`.

        A new replica would not start without these versions.
        """
        now = time.time()
        stamps = self._reader.list(leases.FOLDER)
        served = defaultdict[str, list[Reference]](list)
        for key, content in self._reader.read(filter(_LEASE_KEY.fullmatch, stamps)).items():
            lease = leases.decode_lease(content)
            if lease is None and now - _get_time(stamps[key]) < leases.TTL_S:
                self._reader.refuse(key, content)
            if lease is None or lease.has_lapsed(now):
                continue

            hint = f"move it to another version, or run `lmray endpoints stop {shlex.quote(lease.endpoint)}`"
            hint += f"; one that was killed releases its versions after {leases.TTL_S / 60:.0f} minutes"
            reason = f"endpoint `{lease.endpoint}` serves it"
            for ref in lease.versions:
                served[ref].append(Reference("endpoint", lease.endpoint, reason, hint))
        return dict(served)

    @cached_property
    def _registry_keys(self) -> Collection[str]:
        return self._reader.list("artifacts")

    @cached_property
    def _run_stamps(self) -> Mapping[str, Stamp]:
        """Leaves out the runs that were removed, and have only files that their user has edited."""
        stamps = self._reader.list(RUNS_FOLDER, skipped=self._ignored)
        removed = {key.split("/")[1] for key in stamps if key.split("/")[2:] == [TOMBSTONE]}
        return {key: stamp for key, stamp in stamps.items() if key.split("/")[1] not in removed}

    @cached_property
    def _open_work(self) -> list[tuple[Reference, object]]:
        """The jobs that run, wait or are lost, each with a parsed document that names the job's inputs."""
        return [*self._read_open_jobs(), *self._read_team_work()]

    def _read_open_jobs(self) -> Iterator[tuple[Reference, object]]:
        sources = {}
        adapter_records = {}
        for job in list_needed(self.jobs):
            if job.name in self._ignored and not is_endpoint(job.kind):
                continue
            reason = f"{job.state} job `{job.id}` needs it"
            reference = Reference("job", job.id, reason, f"lmray jobs stop {shlex.quote(job.id)}")
            sources[f"{job_files.get_files_prefix(job)}/{job_files.JOB_FILE}"] = reference
            if job.resumes and not job.has_job_file:
                sources[f"{job_files.FOLDER}/{job.resumes}/{job_files.JOB_FILE}"] = reference
            # A resumed endpoint starts with the versions that it last served.
            if is_endpoint(job.kind) and (job.state == "lost" or job.resumes):
                sources[f"endpoints/{job.name}/last-served.json"] = reference
                adapter_records[reference] = f"endpoints/{job.name}/last-served-adapters.json"
                sources[adapter_records[reference]] = reference

        documents = self._reader.read(sources)
        for key, content in documents.items():
            if key.endswith(job_files.JOB_FILE):
                reference = sources[key]
                document = self._reader.parse(key, content)
                yield reference, document
                yield reference, list(self._list_first_versions(document))
                if reference in adapter_records and adapter_records[reference] not in documents:
                    yield reference, list(self._list_fallback_adapters(document))
                continue
            try:
                yield sources[key], [model["version"] for model in json.loads(content)]
            except (KeyError, TypeError, ValueError):
                raise self._reader.make_damage_error(key) from None

    def _list_first_versions(self, job: object) -> Iterator[str]:
        """The newest versions that an endpoint with `initialize_stages` has yet to promote."""
        if not isinstance(job, dict) or not job.get("initialize_stages"):
            return
        for field, text in _list_strings(job):
            name, _, stage = _parse_artifact_name(field, text).partition("@")
            if name in self._newest and stage in STAGES and not self._list_held_versions(name, stage):
                yield self._newest[name].ref

    def _list_fallback_adapters(self, job: object) -> Iterator[str]:
        """Yields the adapter versions with which an endpoint may resume that has no record of its adapters.

        The endpoint's base model is not known here. So for each base model, this yields the latest version that the
        endpoint's stage has held.
        """
        for field, text in _list_strings(job):
            if field[-2:] != ("adapters", "artifact"):
                continue
            pattern, _, stage = text.partition("@")
            for name in fnmatch.filter(self._newest, pattern):
                latest = {}
                for version in self._list_held_versions(name, stage):
                    if version.kind == "adapter":
                        latest.setdefault(json.dumps(version.base, sort_keys=True), version.ref)
                yield from latest.values()

    def _list_held_versions(self, name: str, stage: str) -> list[Artifact]:
        """The current and earlier versions of a stage, latest first. Without a stage, all versions."""
        if not stage:
            return [version for version in reversed(self._by_registration) if version.name == name]

        stages = StageLog(self._store, name)
        with explain_read_errors(self._store):
            ids = [stages.current().get(stage, ""), *list_earlier_versions(stages.entries(), stage)]
        refs = [f"{name}@{id[:12]}" for id in ids]
        return [self.versions[ref] for ref in refs if ref in self.versions]

    def _read_team_work(self) -> Iterator[tuple[Reference, object]]:
        """Yields the teams' active fine-tuning jobs and batches, from the team service's own lists. Such work has no
        job record while it is held back or paused."""
        with explain_read_errors(self._store):
            endpoints = self._store.scan("endpoints").folders
        keys = [f"endpoints/{name}/active-{kind}.json" for name in endpoints for kind in ("fine-tuning", "batches")]

        for key, content in self._reader.read(keys).items():
            try:
                entries = {entry["id"]: entry for entry in self._reader.parse(key, content)["records"]}
            except (KeyError, TypeError, ValueError):
                raise self._reader.make_damage_error(key) from None
            for id, entry in entries.items():
                if id not in self._ignored:
                    hint = f"wait for it, or send `POST /admin/jobs/{id}/cancel` to endpoint `{key.split('/')[1]}`"
                    yield Reference("job", id, f"a team's job `{id}` needs it", hint), entry

    @cached_property
    def _version_users(self) -> dict[str, list[Reference]]:
        """The references of jobs, runs and artifacts, by the `ref` of the version."""
        users = defaultdict[str, list[Reference]](list)
        for reference, document in self._open_work:
            for field, text in _list_strings(document):
                for version in self._find_pinned(text):
                    users[version.ref].append(reference)
                if version := self._newest.get(_parse_artifact_name(field, text)):
                    users[version.ref].append(reference)

        for run, version in self._find_versions_of_runs():
            # Skip a run that holds the version's base model, or the run and the version would keep each other forever.
            if not any(_is_within(path, f"{RUNS_FOLDER}/{run}") for path in self._find_base_paths(version)):
                users[version.ref].append(_refer_from_run(run))

        for version in self.versions.values():
            reason = f"`{version.ref}` was derived from it"
            reference = Reference("artifact", version.ref, reason, f"lmray artifacts remove {version.ref}")
            for parent in self._find_parents(version):
                users[parent.ref].append(reference)
        return users

    def _find_versions_of_runs(self) -> Iterator[tuple[str, Artifact]]:
        """The versions that each run names, or may have made."""
        by_run_key = defaultdict[str, list[Artifact]](list)
        for version in self.versions.values():
            by_run_key[version.run_key].append(version)

        keys = [key for key in self._run_stamps if key.rpartition("/")[2] in REFERENCING_FILES or STEPS in key]
        documents = self._reader.read_listed(keys)
        named = defaultdict[str, set[str]](set)
        made = defaultdict[str, set[str]](set)
        for key, content in documents.items():
            run = key.split("/")[1]
            if key.count("/") == 2 and key.endswith(".json"):
                self._reader.parse(key, content)  # a damaged file may have lost the reference
            text = content.decode(errors="replace")
            named[run].update(version.ref for version in self._find_pinned(text))
            for run_key in _RUN_KEY.findall(text):
                made[run].update(version.ref for version in by_run_key.get(run_key, ()))

        for run, refs in named.items():
            # A run that was killed after it registered a version is linked to that version only by its run key. The
            # same training has the same key under any name, so the artifact's name must match too.
            if unnamed := made[run] - refs:
                outputs = _list_outputs(
                    parse_file(RunFolder.JOB, documents.get(f"{RUNS_FOLDER}/{run}/{RunFolder.JOB}", b""))
                )
                refs.update(ref for ref in unnamed if not outputs or self.versions[ref].name in outputs)
            yield from ((run, self.versions[ref]) for ref in refs)

    @cached_property
    def _newest(self) -> dict[str, Artifact]:
        """The version that each bare name means."""
        return {version.name: version for version in self._by_registration}

    @cached_property
    def _by_registration(self) -> list[Artifact]:
        """All versions, in the order of their last registrations."""
        keys = {version.name: registrations_key(version.name) for version in self.versions.values()}
        documents = self._reader.read_listed([key for key in keys.values() if key in self._registry_keys])
        times = {}
        for name, key in keys.items():
            try:
                times[name] = decode_registrations(self._store, name, documents.get(key))
            except ArtifactError:
                raise self._reader.make_damage_error(key) from None
        return sorted(self.versions.values(), key=lambda version: times[version.name].get(version.id, version.created))

    @cached_property
    def _versions_by_pin(self) -> dict[str, list[Artifact]]:
        index = defaultdict[str, list[Artifact]](list)
        for version in self.versions.values():
            index[version.id[:8]].append(version)
        return index

    def _find_pinned(self, text: str) -> Iterator[Artifact]:
        """Yields the versions that `text` names as `NAME@VERSION`.

        The id may have any valid length, and the name may contain JSON's escapes.
        """
        for pin in _PIN.finditer(text):
            for version in self._versions_by_pin.get(pin[1], ()):
                for name in {version.name, json.dumps(version.name)[1:-1]}:
                    start = pin.start() - len(name)
                    if text.endswith(name, 0, pin.start()) and not re.match(r"[\w.\-]", text[start - 1 : start]):
                        yield version

    def _find_parents(self, version: Artifact) -> Iterator[Artifact]:
        yield from self._find_pinned(json.dumps([version.parents, version.base]))

        # An imported adapter may name its base by the folder of that version in a cache.
        if checkout := _CHECKOUT.search(version.base.get("source") or ""):
            yield from self._versions_by_pin.get(checkout["pin"], ())

        # A merge base is recorded as its job wrote it, which may be without a version.
        merge_base = self._newest.get(_parse_artifact_name((), version.base.get("merge_base") or ""))
        if merge_base is not None and version.kind == "adapter":
            yield merge_base

    @cached_property
    def _folder_users(self) -> list[tuple[str, Reference]]:
        """The paths below `runs/` that open jobs and unfinished runs read."""
        work = list(self._open_work)
        keys = [key for key in self._run_stamps if key.split("/")[2:] == [RunFolder.JOB]]
        unfinished = [key for key in keys if f"{key.rpartition('/')[0]}/{RunFolder.RESULT}" not in self._run_stamps]
        for key, content in self._reader.read_listed(unfinished).items():
            work.append((_refer_from_run(key.split("/")[1]), self._reader.parse(key, content)))
        return [(path, reference) for reference, document in work for path in self._find_run_paths(document)]

    @cached_property
    def _base_users(self) -> list[tuple[str, Reference]]:
        """The paths below `runs/` that are the base model of an adapter, in the registry or in another run."""
        users = []
        for version in self.versions.values():
            reason = f"it holds the base model of `{version.ref}`"
            reference = Reference("artifact", version.ref, reason, f"lmray artifacts remove {version.ref}")
            users += [(path, reference) for path in self._find_base_paths(version)]

        plans = [key for key in self._run_stamps if key.endswith(f"/{RunFolder.PLAN}")]
        plans = [key for key in plans if f"{key.rpartition('/')[0]}/adapter/adapter_config.json" in self._run_stamps]
        for key, content in self._reader.read_listed(plans).items():
            model = self._reader.parse(key, content).get("model")
            users += [(path, _refer_from_run(key.split("/")[1])) for path in self._find_run_paths(model)]
        return users

    def _list_archive_users(self, folder: str) -> Iterator[tuple[str, Reference]]:
        """If `folder` is an archived run, yields the references of the adapters whose base model may lie in it.

        An adapter names its base model by the run's original path. If the adapter is older than the run that is at that
        path now, it was trained on an archived run.
        """
        archive = _ARCHIVE.fullmatch(folder)
        if archive is None:
            return
        result = self._store.stamp(f"{archive['name']}/{RunFolder.RESULT}")
        for path, reference in self._base_users:
            if reference.kind != "artifact" or not _is_within(path, archive["name"]):
                continue
            if result is None or self.versions[reference.holder].created < _get_time(result):
                yield folder, reference

    def _find_base_paths(self, version: Artifact) -> Iterable[str]:
        """Returns the paths below `runs/` of an adapter's base model. A full model needs no base, and has no paths."""
        return self._find_run_paths(version.base) if version.kind == "adapter" else ()

    def _find_run_paths(self, document: object) -> Iterator[str]:
        """Yields the paths in `document` that may lead into a run, each as `runs/NAME/...`.

        The part before `runs/` says little: other machines mount the store elsewhere, and each machine mirrors a bucket
        in its own cache.
        """
        for _, text in _list_strings(document):
            paths = {os.path.normpath(text)}
            if os.path.isabs(text) and os.path.exists(text):
                paths.add(os.path.realpath(text))
            for path in paths:
                for match in re.finditer(rf"(?<![^/]){RUNS_FOLDER}/", path):
                    if not self._is_other_folder(path[: match.end()]):
                        yield path[match.start() :]

    def _is_other_folder(self, path: str) -> bool:
        """Whether `path` is known not to be the store's folder of runs."""
        if isinstance(self._store, FileStore) and os.path.isabs(path):
            with suppress(OSError, ValueError):  # if in doubt, assume that the path is the store's folder
                return os.stat(path).st_ino != os.stat(self._store.root / RUNS_FOLDER).st_ino
        return False

    def _list_deployed(self) -> dict[str, Artifact]:
        """The versions of stages and endpoints with their ancestors, by their `ref`."""
        pending = [version for version in self.versions.values() if self.list_deployments(version)]
        deployed = {}
        while pending:
            version = pending.pop()
            if version.ref not in deployed:
                deployed[version.ref] = version
                pending += self._find_parents(version)
        return deployed

    def _list_makers(self, versions: Mapping[str, Artifact]) -> list[JobRecord]:
        """The jobs that made `versions`, or may have."""
        trainings = [job for job in self.jobs if job.kind in ("train", "sweep", "federate", "pipeline")]
        makers = [job for job in trainings if _get_result(job) in versions]

        # No result names a trial that was promoted by hand, or the version of a job that failed after registering it.
        claimed = {_get_result(job) for job in makers if job.has_job_file}
        unclaimed = [version for ref, version in versions.items() if version.run_key and ref not in claimed]
        if not unclaimed:
            return makers

        others = [job for job in trainings if job.kind != "train" or job.state != "succeeded"]
        by_key = {f"{job_files.get_files_prefix(job)}/{job_files.JOB_FILE}": job for job in others}
        for key, content in self._reader.read(by_key).items():
            job = by_key[key]
            outputs = _list_outputs(self._reader.parse(key, content))
            if any(version.name in outputs and job.created_at <= version.created for version in unclaimed):
                makers.append(job)
        return makers


def refuse_if_referenced(where: str, references: Sequence[Reference]) -> None:
    """Raises ArtifactError with the first of `references`, if there is one."""
    if references:
        raise ArtifactError(where, f"cannot be removed: {references[0].reason}", hint=references[0].hint)


def has_full_model(files: Iterable[str]) -> bool:
    """Whether `files` include a full model.

    Only a full model can be a base model. Most runs have no full model, which spares reading every version and plan.
    """
    return any(key.endswith(("/config.json", ".gguf")) for key in files)


def _refer_from_run(run: str) -> Reference:
    return Reference("run", run, f"run `{run}` references it", f"lmray runs remove {run}")


def _list_strings(tree: object, field: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yields each string of a parsed document, with the keys that lead to it.

    Jobs are searched in this form, because decoding a job would need its plug-ins.
    """
    if isinstance(tree, str):
        yield field, tree
    elif isinstance(tree, list):
        for item in tree:
            yield from _list_strings(item, field)
    elif isinstance(tree, dict):
        for key, value in tree.items():
            inner = (*field, *str(key).split("."))
            # An adapter's `stage` may also be a version.
            if key == "artifact" and field[-1:] == ("adapters",) and tree.get("stage"):
                yield inner, f"{value}@{tree['stage']}"
            else:
                yield from _list_strings(value, inner)


def _parse_artifact_name(field: Sequence[str], text: str) -> str:
    """Returns the artifact that a job reads through the value `text` of `field`, or else an empty string.

    A bare name stands for the newest version.
    """
    if text.startswith("artifact:"):
        return text.removeprefix("artifact:")
    takes_name = "init_from" in field or field[-1:] in (("adapter",), ("artifact",))
    return text if takes_name and "output" not in field else ""


def _list_outputs(job: object) -> set[str]:
    """The artifacts that a job, or a job within it, registers."""
    names = {text for field, text in _list_strings(job) if field[-2:] == ("output", "artifact")}
    return names | set(map(name_unquantized, names))


def _get_result(job: JobRecord) -> str | None:
    return (job.outcome or {}).get("artifact")


def _get_time(stamp: Stamp) -> float:
    return int(stamp[0]) / 1e9


def _is_within(path: str, folder: str) -> bool:
    return f"{path}/".startswith(f"{folder}/")
