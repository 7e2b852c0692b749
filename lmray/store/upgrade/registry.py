"""The records of the model registry: versions, stages, evaluations and verdicts.

During an upgrade, a running endpoint of 0.5.0 reads these records, and takes one with a new field for corrupt. So they
are still written in format 0, without a number. The two `downgrade_` functions do that, and can go in the next release,
because this release also reads the plain, numbered form. Stages, verdicts and registrations have no place for a number:
they are lists, or mappings in which every key is data.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.store.storage.store import Store
from lmray.store.upgrade.formats import split_format

_STAGE_LOG = "log"
_SCORE_DIGESTS = "score-digests"
_LATER_FIELDS = "fields"
"""In the file of an evaluation's digests, the key of the fields that format 0 lacks. No metric has this name."""
SIDE_FOLDERS = (_STAGE_LOG, _SCORE_DIGESTS)
"""The folders of an artifact that hold parts of its records of format 0. They go with the artifact's last version."""
_MAX_REGISTRATION_S = 60.0
"""A registration that ends this soon after a version's creation is the version's first."""
logger = get_logger(__name__)


def upgrade_version(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns the fields of a version. In format 0, the owner is in `origin`, and the first records have no `kind`."""
    number, fields = split_format(record, where)
    if number > 0:
        return fields

    origin = {**fields.get("origin", {})}
    owner = origin.pop("owner", None)
    fields.setdefault("kind", "adapter")
    fields["origin"] = origin
    fields["owner"] = owner if isinstance(owner, str) else None
    return fields


def downgrade_version(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the record of format 0 for the `fields` of a version."""
    record = dict(fields)
    if owner := record.pop("owner"):
        record["origin"] = {**record["origin"], "owner": owner}
    return record


def upgrade_stages(record: Any, store: Store, name: str) -> list[dict[str, Any]]:
    """Returns the stage changes of the artifact `name`, whose `stages.json` holds `record`.

    At first, that file had only the version of each stage, and each change had a file of its own. A change whose file
    was lost to a kill is reconstructed.
    """
    if not isinstance(record, dict):
        return record

    _, stages = split_format(record, f"{store.location}/artifacts/{name}/stages.json")
    changes = [json.loads(store.get(key) or b"{}") for key in store.list(f"artifacts/{name}/{_STAGE_LOG}")]
    logged = {change["stage"]: change["version"] for change in changes}
    for stage, version in stages.items():
        if logged.get(stage) != version:
            lost = {"action": "not logged", "stage": stage, "version": version, "previous": logged.get(stage)}
            changes.append(lost | {"time": None, "by": None})
    return changes


def upgrade_evaluation(record: Mapping[str, Any], store: Store, key: str) -> dict[str, Any]:
    """Returns the fields of the evaluation at `key`. In format 0, its digests are in a second file, if it has any.

    Raises ArtifactError if that file is corrupt.
    """
    number, fields = split_format(record, f"{store.location}/{key}")
    if number > 0:
        return fields

    digests_key = _get_digests_key(key)
    content = store.get(digests_key)
    try:
        fields["digests"] = {} if content is None else dict(json.loads(content))
        # Up to 0.5.0, a regression check took any record for its baseline.
        fields |= fields["digests"].pop(_LATER_FIELDS, {"check": "failed" if fields.get("worse") else "passed"})
    except (ValueError, TypeError):
        where = f"{store.location}/{digests_key}"
        raise ArtifactError(where, "does not hold the digests of scores", hint="remove the file") from None
    return fields


def downgrade_evaluation(fields: Mapping[str, Any], key: str) -> dict[str, dict[str, Any]]:
    """Returns the documents of format 0 for the evaluation at `key`, by their keys, in the order of writing."""
    record = dict(fields)
    digests = dict(record.pop("digests"))
    digests[_LATER_FIELDS] = {
        name: record.pop(name) for name in ("intervals", "differences", "check", "is_unquantized")
    }

    # The digests come first, so that no reader finds the record without them.
    return {_get_digests_key(key): digests, key: record}


def _get_digests_key(evaluation_key: str) -> str:
    artifact, _, file = evaluation_key.rsplit("/", 2)
    return f"{artifact}/{_SCORE_DIGESTS}/{file}"


def may_have_logged_verdicts(*, created: float, registered: float | None) -> bool:
    """Whether gates of a release before 0.5.0 may have checked a version, which was `created` and last `registered` at
    these times. Those releases recorded no registrations, but a later release may have registered the version again."""
    return registered is None or registered - created > _MAX_REGISTRATION_S


def derive_verdicts(audit_entries: Iterable[Mapping[str, Any]], ref: str) -> list[dict[str, Any]]:
    """Returns each step's last verdict on the version `ref`, oldest first, for a version without a file of verdicts.

    Before 0.5.0, gates wrote their verdicts only to the audit log. `audit_entries` are those of that log, newest first.
    They are consumed only as far as the version's registration.
    """
    verdicts: dict[tuple[str, str], dict[str, Any]] = {}
    try:
        for entry in audit_entries:
            if entry["target"] != ref:
                continue
            if entry["action"] == "artifact.register":
                break
            if entry["action"] in ("gate.pass", "gate.fail"):
                details = entry["details"]
                verdict = {
                    "pipeline": str(details.get("pipeline")),
                    "step": str(details.get("step")),
                    "passed": entry["action"] == "gate.pass",
                    "gates": tuple(details.get("gates", ())),
                }
                verdicts.setdefault((verdict["pipeline"], verdict["step"]), verdict)
    except PermissionError as error:  # a store may keep its audit log from those who train and promote
        logger.warning("cannot tell whether a gate of an earlier release has refused %s: %s", ref, error)
    return list(reversed(verdicts.values()))
