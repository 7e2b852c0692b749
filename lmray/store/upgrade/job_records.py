"""Job records, `jobs/TIME-ID.json`, and the lists of their files, `job-files/TIME-ID/files.json`.

lmray 0.5.0 skips the keys that it does not know in both, so the format number does not disturb its running endpoints.
A record of format 0 may lack fields, and each of those has a default that says "none" or "not recorded". No record
names the module that runs a team's job: the record's class knows it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.store.upgrade.formats import FORMAT_KEY, split_format

_STOP_WAIT_VARIABLE = "RAY_JOB_STOP_WAIT_TIME_S"
_FIXED_STOP_WAIT = "120"
"""What lmray 0.3.0 and 0.4.0 set for every job. It is too short for a large checkpoint."""


def upgrade_job_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a job's record in today's form.

    A record of a later format is not refused, and its reader takes the fields that it knows. During an upgrade, the
    jobs of both releases must be listed and stopped, and a removal must spare what they use.
    """
    return {key: value for key, value in record.items() if key != FORMAT_KEY}


def upgrade_job_manifest(manifest: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns a job's `files.json` in today's form. Raises the error of `split_format`."""
    number, fields = split_format(manifest, where)
    variables = dict(fields["runtime_env"].get("env_vars", {}))
    if number == 0 and variables.get(_STOP_WAIT_VARIABLE) == _FIXED_STOP_WAIT:
        del variables[_STOP_WAIT_VARIABLE]
        fields["runtime_env"] = {**fields["runtime_env"], "env_vars": variables}
    return fields
