"""The questions before a command touches a colleague's run or version. Only a person at a terminal is asked."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import typer

from lmray.cli.output import CLIENT, can_ask, confirm, print_stderr
from lmray.cli.remote import call_on_cluster

if TYPE_CHECKING:
    from lmray.store.artifacts.artifact import Artifacts

CONFIRM_RESTART = "confirm-restart"
"""The hidden command of `lmray runs` by which `lmray submit` has the cluster look at its store."""


def confirm_promotion(registry: Artifacts, artifact: str, stage: str, *, yes: bool, force: bool) -> str:
    """Asks if a name alone means a colleague's version. Who types `NAME@VERSION` has chosen the version, and is not
    asked. Neither is anybody about a promotion that is then refused.

    Returns the reference to promote. After a question it is `NAME@VERSION`, so that no version that is registered
    meanwhile takes the place of the confirmed version.
    """
    from lmray.serve.promotion import FORCE_HINT, propose_promotion
    from lmray.store.artifacts.artifact import ArtifactRef, describe_newest
    from lmray.store.artifacts.stages import STAGES
    from lmray.store.audit.owners import is_colleague

    at = ArtifactRef.parse(artifact).at
    if yes or not can_ask() or at not in (None, *STAGES):
        return artifact

    proposed = propose_promotion(registry, artifact, stage)
    version = proposed.version
    if proposed.is_refused and not force:
        raise proposed.make_error(FORCE_HINT)

    facts = []
    if at is None and is_colleague(version.owner):
        facts.append(f"The {describe_newest(version)}.")

    # With --address, the command runs again after the answer. By then the reference may mean another version.
    client = CLIENT.get()
    if not facts and client is not None and client.confirmed is not None:
        facts.append(f"`{artifact}` is {version.ref} by now.")

    if facts:
        if proposed.scores is not None:
            facts.append(str(proposed.scores))
        confirm("\n".join([*facts, f"Promote it to {stage}?"]), declined="nothing was promoted")
    return f"{version.name}@{version.id}"


def confirm_restart(job: Mapping[str, Any], *, restart: bool) -> None:
    """Asks if running the job with the tree `job` may archive a colleague's run."""
    if names := _list_runs_at_risk(job, restart=restart):
        confirm_archiving(names, job.get("storage"), restart=restart)


def confirm_restart_on_cluster(job: Mapping[str, Any], address: str | None, *, restart: bool) -> None:
    """Like `confirm_restart`, for a job that is to be submitted: only the cluster can read its store."""
    names = _list_runs_at_risk(job, restart=restart)
    if not names:
        return

    arguments = ["runs", CONFIRM_RESTART]
    if restart:
        arguments.append("--restart")
    if storage := job.get("storage"):
        is_relative = "://" not in storage and not storage.startswith("~")
        arguments.append(f"--store={os.path.abspath(storage) if is_relative else storage}")
    try:
        call_on_cluster([*arguments, "--", *names], address)
    except typer.Exit:
        print_stderr("the job was not submitted; `--yes` submits it whoever owns its run")
        raise


def confirm_archiving(names: Sequence[str], storage: str | None, *, restart: bool) -> None:
    """Asks if one of the runs `names` is a colleague's. Without `restart`, they are a pipeline's steps."""
    from lmray.store.audit.owners import format_owner, is_colleague
    from lmray.store.runs.owner import read_owners
    from lmray.store.storage.store import open_store

    owners = read_owners(open_store(storage), names)
    facts = [f"Run `{name}` belongs to {format_owner(owner)}." for name, owner in owners.items() if is_colleague(owner)]
    if not facts:
        return

    if restart:
        question = "Archive their work and start from scratch?"
    else:
        question = "A pipeline archives the run of each step that has changed. Go on?"
    confirm(" ".join([*facts, question]), declined="nothing was restarted; `name=NAME` starts a run of your own")


def _list_runs_at_risk(job: Mapping[str, Any], *, restart: bool) -> list[str]:
    """The runs that the job may archive. The tree may be invalid, which its driver reports."""
    from lmray.store.runs.listing import is_run_name

    name = job.get("name")
    if name is None or job.get("kind") == "serve" or not isinstance(job.get("storage"), str | None):
        return []

    names = [str(name)] if restart else []
    steps = job.get("steps")
    if isinstance(steps, Mapping):  # a pipeline restarts a changed step unasked
        names += [f"{name}.{step}" for step in steps]
    return list(filter(is_run_name, names))
