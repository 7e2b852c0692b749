"""Owners: the actor who made a job, a run or a version. They prevent accidents, and are no access control."""

from __future__ import annotations

from lmray.store.audit.log import get_default_actor


def format_owner(owner: str | None) -> str:
    """An owner as people read it, on one line: `alice` for `user:alice`, and `-` for an unknown one."""
    name = (owner or "-").removeprefix("user:")
    return "".join(character if character.isprintable() else "?" for character in name)


def is_colleague(owner: str | None, actor: str | None = None) -> bool:
    """Whether `owner` is known, and is somebody else than `actor`, by default the user."""
    return bool(owner) and format_owner(owner) != format_owner(actor or get_default_actor())
