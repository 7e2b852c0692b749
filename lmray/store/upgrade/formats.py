"""The format number of a stored record."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.errors import ArtifactError

FORMAT = 1
"""The format that this release writes. A record without a number has format 0: it is of lmray 0.5.0 or earlier."""
FORMAT_KEY = "format"


def with_format(record: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `record` as it is stored: with today's format number."""
    return {FORMAT_KEY: FORMAT, **record}


def split_format(record: Mapping[str, Any], where: str) -> tuple[int, dict[str, Any]]:
    """Returns the format number of the stored `record`, and a copy of the record without that number.

    Raises:
        ArtifactError: The number is none that this release knows. `where` names the record in the message.
    """
    fields = dict(record)
    number = fields.pop(FORMAT_KEY, 0)
    if type(number) is not int or not 0 <= number <= FORMAT:
        found = f"has the format {number!r}, so a newer lmray has written it"
        raise ArtifactError(where, found, allowed=f"formats up to {FORMAT}", hint="upgrade lmray on this machine")
    return number, fields
