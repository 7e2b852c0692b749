"""Applies the rule of `lmray.store.storage.target` to every command that has `--address`, and says where it has
worked."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, Mapping
from typing import Annotated, Any

import typer

from lmray.cli.output import CLIENT, Address, can_ask, print_stderr
from lmray.cli.remote import set_parameters
from lmray.common.redaction import redact_urls
from lmray.errors import ArtifactError, ConfigError, RemoteError
from lmray.store.storage.target import (
    ADDRESS_VARIABLES,
    Need,
    Target,
    find_target,
    get_cluster_file,
    get_named_cluster,
    is_in_job,
    needs_local_option,
    work_locally,
)

Local = Annotated[bool, typer.Option("--local", help="Work on this machine, and contact no cluster.")]
RefusedLocal = Annotated[bool, typer.Option("--local", hidden=True)]
"""A command that needs a cluster takes the option only to say so, since lmray tells users to add it."""
REMOVALS = ("artifacts remove", "runs remove", "gc")
STORE_CHANGES = (
    "artifacts add",
    "artifacts promote",
    "artifacts rollback",
    "artifacts withdraw",
    "artifacts remove",
    "runs remove",
    "keys create",
    "keys revoke",
)
"""These end by naming their store. `gc` and `jobs` do that themselves."""


def add_target_to_group(group: typer.Typer, prefix: str = "") -> None:
    """Gives `--local` and the default cluster to each command of `group` and its subgroups that has `--address`."""
    for entry in [*group.registered_commands, group.registered_callback]:
        if entry is None or entry.callback is None:
            continue
        parameters = inspect.signature(entry.callback).parameters
        if "address" in parameters and "local" not in parameters:
            entry.callback = _add_target(entry.callback, prefix + entry.callback.__name__)

    for subgroup in group.registered_groups:
        if subgroup.typer_instance is not None:
            add_target_to_group(subgroup.typer_instance, f"{prefix}{subgroup.name} ")


def _add_target(function: Callable[..., None], name: str) -> Callable[..., None]:
    parameters = inspect.signature(function, eval_str=True).parameters
    need: Need = "store"
    if parameters["address"].annotation == Address:
        need = "jobs" if "store" in parameters else "cluster"

    @functools.wraps(function)
    def command(*, local: bool = False, **values: Any) -> None:
        if not _stays_here(name, values):
            target = find_target(need, address=values["address"], store=values.get("store"), local=local)
            values["address"] = target.address
            if "store" in values:
                values["store"] = target.store
            if target.is_implied:
                if name in REMOVALS and not values.get("dry_run"):
                    _check_removal(name, target, yes=values["yes"])
                    values["yes"] = False
                _print_cluster(target, need)
                if name == "artifacts promote" and "@" not in values["artifact"]:
                    _warn_of_local_version(values["artifact"], target)
            elif target.address is None and (need == "store" or local):
                note_local_work(target.store)

        try:
            with work_locally(local):
                function(**values)
        except ArtifactError as error:  # what is missing here, such as a stage, may be in the cluster's store
            if values["address"] is None and _knows_cluster() and not isinstance(error, RemoteError):
                print_store(values.get("store"))
            raise
        if name in STORE_CHANGES and values["address"] is None:
            print_store(values["store"])

    annotation = RefusedLocal if need == "cluster" else Local
    option = inspect.Parameter("local", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=annotation)
    set_parameters(command, [*parameters.values(), option])
    return command


def _print_cluster(target: Target, need: Need) -> None:
    origin = next((name for name in ADDRESS_VARIABLES if os.environ.get(name)), "saved")
    if need != "cluster":
        origin += "; `--local` works on this machine"
    print_stderr(redact_urls(f"cluster: {target.address} ({origin})"))


def _stays_here(name: str, values: Mapping[str, Any]) -> bool:
    if CLIENT.get() is not None:  # the command has arrived on its cluster
        return True
    if name == "ui":  # a console that serves a model is this machine's
        return bool(values["models"] or values["overrides"])
    # A group's callback also runs before its subcommands, which choose their own target.
    return "context" in values and values["context"].invoked_subcommand is not None


def _check_removal(name: str, target: Target, *, yes: bool) -> None:
    """Keeps a script that was written for this machine's store from deleting on a cluster. Raises ConfigError
    without a terminal. With a terminal, the removal must ask its question despite `yes`."""
    if not can_ask():
        found = "removes nothing on a cluster outside a terminal, unless `--address` names it"
        hint = f"add `--address {target.address}` for the cluster's store, or `--local` for this machine's"
        raise ConfigError(f"lmray {name}", found, hint=hint)

    # A script has the terminal that it was started in, and after `exec` nothing tells its command from a typed one.
    if yes:
        print_stderr(f"note: `--yes` holds for a cluster only with `--address {target.address}`")


def _warn_of_local_version(name: str, target: Target) -> None:
    from lmray.api.location import Location

    if warning := Location(target.address, target.store).describe_newer_local_version(name):
        print_stderr(f"warning: {warning}")


def note_local_work(store: str | None = None) -> None:
    """Says what the next command needs, if it would go to a cluster. A hint such as `lmray runs remove NAME`
    would otherwise reach a colleague's run of the same name."""
    if needs_local_option():
        option = "`--local`" if store is None else "`--store` with the same store"
        print_stderr(f"note: this does not use the cluster's store, so the commands that follow it need {option}")


def print_store(location: str | None) -> None:
    """Names the store that the command has changed, or has found nothing in. `location`: the command's `--store`."""
    from lmray.store.storage.store import open_store

    line = f"store: {open_store(location, retry=None).location}"
    if CLIENT.get() is not None:
        line += " (opened by the cluster)"
    elif _knows_cluster():
        line += " (opened by this machine; `--address URL` without --store uses a cluster's)"
    print_stderr(redact_urls(line))


def _knows_cluster() -> bool:
    """Whether the user may have expected a cluster's store."""
    if is_in_job(os.environ):
        return False
    is_named = get_named_cluster(os.environ) not in (None, "local")
    return is_named or needs_local_option() or os.path.exists(get_cluster_file())
