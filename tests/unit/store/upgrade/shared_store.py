"""`python shared_store.py STORE [TAG]` prints, as JSON, all that an endpoint reads from the store.

With a TAG, it first adds to each of those records. It runs with this release and with the last, so it uses only the
names that both have.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lmray
from lmray.launcher.removal.artifacts import plan_removal, remove
from lmray.models.call import ModelCall
from lmray.serve import last_served
from lmray.serve.http.quotas import SharedRateLimiter
from lmray.serve.key_store import KeyStore, StoredKey
from lmray.serve.keys import ApiKey, hash_key
from lmray.serve.models.compatibility import AdapterRequirements
from lmray.serve.models.pins import Pins
from lmray.serve.models.rollbacks import Rollbacks
from lmray.serve.stage_followers import describe_following, list_followers
from lmray.store.artifacts.artifact import Artifact, Artifacts
from lmray.store.artifacts.evaluations import Evaluation, Evaluations
from lmray.store.artifacts.gc_guard import wait_until_idle
from lmray.store.artifacts.leases import LeaseHolder, list_served_versions
from lmray.store.artifacts.served import ServedAdapter
from lmray.store.artifacts.verdicts import Verdict, read_verdicts, record_verdict
from lmray.store.audit.log import AuditLog
from lmray.store.audit.usage import Usage, make_usage_entry, read_usage, save_usage
from lmray.store.storage.store import Store, open_store
from lmray.teams.batch_record import BatchRecord, BatchRequest
from lmray.teams.dispatcher import Dispatcher
from lmray.teams.files import FileRecord
from lmray.teams.fine_tuned import FineTunedModel, list_fine_tuned
from lmray.teams.fine_tuning.record import FineTuningRecord
from lmray.teams.fine_tuning.request import parse_fine_tuning_request
from lmray.teams.records import Records

ENDPOINT = "chat"
TEAM = "support"
NO_QUEUE: Any = None


def register(registry: Artifacts, name: str, tag: str) -> Artifact:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "adapter_config.json").write_text(json.dumps([name, tag]))
        ModelCall(decoding="greedy", system_message=tag).save(Path(folder))
        return registry.register(
            name, Path(folder), base={"source": "tiny"}, origin={"score_digests": {"eval.f1": tag}}
        )


def write_registry(store: Store, tag: str) -> Artifact:
    registry = Artifacts(store, actor=f"user:{tag}")
    remove(registry, plan_removal(registry, [register(registry, "unused", tag).ref]))

    version = register(registry, "faq", tag)
    registry.promote(version.ref, "production")
    record_verdict(store, version.ref, Verdict("weekly", "test", False, (tag,)))
    Evaluations(store).add(Evaluation(version.ref, "asked", {"eval.f1": 0.5}, "run", digests={"eval.f1": tag}))
    return version


def write_endpoint(store: Store, tag: str, version: Artifact) -> None:
    KeyStore(store, ENDPOINT).add(StoredKey(name=tag, sha256=hash_key(tag), created=datetime.now(UTC)))
    Pins(store, ENDPOINT).change(tag, pinned=True)
    Rollbacks(store, ENDPOINT).sync(version.ref, tag)
    save_usage(store, make_usage_entry(ENDPOINT, "2027-01-01", tag, [Usage(tag, "faq", requests=1)]))

    served = [last_served.LastServed("faq", "faq@production", version.ref)]
    last_served.write_last_served(store, ENDPOINT, served)
    last_served.write_last_adapters(store, ENDPOINT, served)

    requirements = AdapterRequirements("tiny", "digest", None, 100)
    plan: Any = SimpleNamespace(
        model_name="tiny",
        source="tiny",
        served=[ServedAdapter(artifact="faq", stage="production")],
        unmerged=None,
        pooling=None,
        adapter_requirements=requirements,
        merged_requirements=requirements,
        binding_fields=("adapters",),
        fixed_length=64,
    )
    LeaseHolder(store, tag, "gateway").hold([version.ref], follows=[describe_following(plan, [version.ref])])


def write_team(store: Store, tag: str) -> None:
    FineTunedModel("tiny", TEAM, tag, ENDPOINT).save(store)
    file = FileRecord(id=FileRecord.make_id(), team=TEAM, filename=tag, purpose="batch", bytes=1, suffix=".jsonl")
    Records(store, ENDPOINT, FileRecord).add(file)

    request = parse_fine_tuning_request({"model": "tiny", "training_file": file.id})
    job = FineTuningRecord(
        id=FineTuningRecord.make_id(), team=TEAM, fingerprint=tag, request=request, template={}, max_adapter_bytes=1
    )
    batch_request = BatchRequest(input_file_id=file.id, endpoint="/v1/completions", completion_window="24h")
    batch = BatchRecord(
        id=BatchRecord.make_id(), team=TEAM, fingerprint=tag, request=batch_request, model="faq", usage_model="", job={}
    )
    for record in (job, batch):
        dispatcher = Dispatcher(Records(store, ENDPOINT, type(record)), NO_QUEUE)
        dispatcher.admit(record)
        for active in dispatcher.list_active():
            dispatcher.records.update(TEAM, active.id, lambda one: one.replace(why=tag))


async def count_requests(store: Store, *, adds_one: bool) -> int:
    """Returns the requests that all gateways have counted for one key."""
    key = ApiKey(name="app", sha256=hash_key("app"), requests_per_minute=100)
    limiter = SharedRateLimiter(key, store, ENDPOINT, time.time)

    def count(usage: Any) -> int:
        slots = usage.windows.setdefault("requests_per_minute", {})
        if adds_one:
            slots[len(slots)] = 1
        return sum(slots.values())

    return await limiter._update(count)


def read_all(store: Store) -> dict[str, Any]:
    registry = Artifacts(store)
    versions = registry.list_by_registration("faq")
    wait_until_idle(store)
    head, problems = AuditLog(store).verify()
    work = [
        record.model_dump(exclude={"format"})
        for cls in (FineTuningRecord, BatchRecord)
        for record in Dispatcher(Records(store, ENDPOINT, cls), NO_QUEUE).list_active()
    ]
    return {
        "versions": versions,
        "stages": registry.stage_history("faq"),
        # The last release's call has no `temperature`.
        "calls": [{"temperature": None} | asdict(ModelCall.from_artifact(registry, version)) for version in versions],
        "verdicts": [read_verdicts(store, version) for version in versions],
        "evaluations": [
            {name: getattr(one, name) for name in ("version", "asked", "metrics", "run", "worse", "time")}
            # The last release also finds today's new fields among the digests, and asks only for those of metrics.
            | {"digests": {metric: one.digests[metric] for metric in one.metrics}}
            for one in Evaluations(store).history("faq")
        ],
        "served": list_served_versions(store),
        "followers": list_followers(store, "faq", "production"),
        "keys": [key.model_dump(mode="json") for key in KeyStore(store, ENDPOINT).read()],
        "pins": Pins(store, ENDPOINT).names(),
        "rollbacks": Rollbacks(store, ENDPOINT).reasons,
        "usage": list(read_usage(store).values()),
        "models": list_fine_tuned(store, TEAM, ENDPOINT),
        "files": [file.to_object() for file in Records(store, ENDPOINT, FileRecord).iterate(TEAM)],
        "work": work,
        "last_served": [
            last_served.read_last_served(store, ENDPOINT),
            last_served.read_last_adapters(store, ENDPOINT),
        ],
        "requests": asyncio.run(count_requests(store, adds_one=False)),
        "audit": {"head": head, "problems": problems},
    }


def main(location: str, tag: str = "") -> None:
    store = open_store(location)
    if tag:
        write_endpoint(store, tag, write_registry(store, tag))
        write_team(store, tag)
        asyncio.run(count_requests(store, adds_one=True))
    print(json.dumps({"package": lmray.__file__, "read": read_all(store)}, default=asdict))


if __name__ == "__main__":
    main(*sys.argv[1:])
