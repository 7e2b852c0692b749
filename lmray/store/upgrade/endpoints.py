"""The records of endpoints and of their teams.

A running endpoint of 0.5.0 ignores the number of a lease, of a document that gateways share, and of a team's file, job
or batch. It would refuse its keys and the ownership record of a fine-tuned model with a number, so these two are still
written without one. Its pins, rolled-back canaries and last served versions have no place for a number.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.common.redaction import redact_job_urls
from lmray.store.upgrade.formats import split_format
from lmray.store.upgrade.jobs import rename_fields


def upgrade_lease(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns the fields of an endpoint's lease.

    Before 0.5.0, a gateway said nothing of the stages that it followed, or too little to foretell a promotion. The
    leases of killed gateways stay in the store.
    """
    number, fields = split_format(record, where)
    if number == 0:
        fields["follows"] = [base for base in fields.get("follows", ()) if "binding_fields" in base]
    return fields


def upgrade_team_record(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns the fields of a team's file, upload, fine-tuning job, validation or batch."""
    number, fields = split_format(record, where)
    if number > 0:
        return fields

    for key in ("template", "job"):
        if key in fields:
            fields[key] = rename_fields(fields[key])
    return fields


def upgrade_report(page: str, job_file: str) -> str:
    """Returns a run's HTML report for the console, without the credentials that earlier releases copied from the URLs
    in the run's `job_file`."""
    return redact_job_urls(page, job_file)
