"""`lmray connect`: checks a cluster and saves it for later commands; shows or forgets the saved one."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

import typer

from lmray import __version__
from lmray.cli.output import AsJson, emit, print_stderr
from lmray.cli.remote import RuntimeEnvFile, call_on_cluster
from lmray.common.redaction import redact_urls
from lmray.errors import ConfigError
from lmray.store.storage.target import (
    ADDRESS_VARIABLES,
    HEADERS_VARIABLE,
    STORE_VARIABLE,
    TOKEN_VARIABLES,
    SavedCluster,
    find_target,
    forget_cluster,
    get_cluster_file,
    parse_dashboard_url,
    read_saved_cluster,
    save_cluster,
    try_cluster,
)

DESCRIBE_CLUSTER = "describe-cluster"
"""The hidden command that `lmray connect` runs on the cluster."""


def connect(
    url: Annotated[
        str | None, typer.Argument(metavar="[URL]", help="The cluster's dashboard, like http://HOST:8265.")
    ] = None,
    token_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="File with the cluster's token. Default: RAY_AUTH_TOKEN_PATH.")
    ] = None,
    runtime_env: RuntimeEnvFile = None,
    forget: Annotated[bool, typer.Option("--forget", help="Forget the saved cluster.")] = False,
    as_json: AsJson = False,
    ca_bundle: Annotated[
        str | None, typer.Option(metavar="FILE", help="PEM file with the CA that signed the address's certificate.")
    ] = None,
    headers_file: Annotated[
        str | None, typer.Option(metavar="FILE", help="File with a line `Name: value` for each header of an ingress.")
    ] = None,
) -> None:
    """Check a cluster, and save it for every command that takes --address. Without a URL, show the saved one.

    Example: lmray connect http://HOST:8265 --token-file ~/cluster.token
    """
    if url is None and (token_file or runtime_env or ca_bundle or headers_file):
        hint = "give the URL and all options again: `lmray connect` shows what is saved"
        raise ConfigError("URL", "is missing", allowed="lmray connect URL [OPTIONS]", hint=hint)
    if url is not None and forget:
        raise ConfigError("--forget", "takes no URL", hint="lmray connect --forget")

    if forget:
        was_saved = forget_cluster()
        emit({"forgotten": was_saved}, "forgotten" if was_saved else "no cluster is saved", as_json=as_json)
    elif url is not None:
        cluster = _make_cluster(url, token_file, runtime_env, ca_bundle, headers_file)
        facts = _check_cluster(cluster)
        save_cluster(cluster)
        _print_cluster(cluster, facts, as_json=as_json)
    elif (cluster := read_saved_cluster()) is not None:
        _print_cluster(cluster, {}, as_json=as_json)
    else:
        emit({"address": None}, "no cluster is saved; `lmray connect http://HOST:8265` saves one", as_json=as_json)


def describe_cluster() -> None:
    """Print the store, the GPUs and the kind of the cluster that runs this command, as JSON."""
    from lmray.launcher.records import list_record_keys
    from lmray.on_ray.connection.compatibility import get_installed_version
    from lmray.on_ray.jobs.command import count_gpus, has_autoscaler, has_gpus
    from lmray.store.storage.store import open_store

    store = open_store(retry=None)
    store.folders("artifacts")  # fails if the head cannot read the store
    gpus = count_gpus()
    facts = {"ray": get_installed_version(), "store": redact_urls(store.location), "gpus": gpus}
    facts["latest_record"] = max(list_record_keys(store), default=None)  # `lmray ui` knows the store by it
    facts["is_autoscaled"] = has_autoscaler()
    print(json.dumps(facts | {"may_have_gpus": bool(gpus) or has_gpus()}))


def _make_cluster(
    url: str, token_file: str | None, runtime_env: str | None, ca_bundle: str | None, headers_file: str | None
) -> SavedCluster:
    from lmray.on_ray.runtime_env import FILE_VARIABLE

    if token_file is None and not os.environ.get("RAY_AUTH_TOKEN"):  # Ray prefers that variable to the file
        token_file = os.environ.get("RAY_AUTH_TOKEN_PATH")
    runtime_env = runtime_env or os.environ.get(FILE_VARIABLE)
    cluster = SavedCluster(
        parse_dashboard_url(url),
        token_file=_make_absolute(token_file),
        runtime_env=_make_absolute(runtime_env),
        ca_bundle=_make_absolute(ca_bundle),
        headers_file=_make_absolute(headers_file),
    )

    if cluster.ca_bundle and not cluster.address.startswith("https://"):
        found = f"has no use for {cluster.address}, which has no TLS"
        raise ConfigError("--ca-bundle", found, hint="give the address that begins with https://")
    cluster.read_token()
    cluster.read_headers()
    cluster.check_ca_bundle()
    return cluster


def _make_absolute(path: str | None) -> str | None:
    """Keeps links where it can, because a token is often replaced by pointing its link to another file."""
    if not path:
        return None

    file = Path(path).expanduser().absolute()
    if ".." in file.parts:  # such a path would break when the working directory is renamed or removed
        file = file.parent.resolve() / file.name
    return str(file)


def _check_cluster(cluster: SavedCluster) -> dict[str, Any]:
    """Runs a command with what is to be saved, and not with this shell's variables. Returns the cluster's facts."""
    from lmray.on_ray.connection.environment import restore_variables
    from lmray.on_ray.jobs import client
    from lmray.on_ray.jobs.cluster_version import fetch_version, warn_of_version
    from lmray.on_ray.runtime_env import FILE_VARIABLE

    hidden = [FILE_VARIABLE]
    if cluster.token_file:
        hidden += TOKEN_VARIABLES
    if cluster.headers_file:
        hidden.append(HEADERS_VARIABLE)
    with try_cluster(cluster), restore_variables(*hidden):
        for name in hidden:
            os.environ.pop(name, None)
        facts = json.loads(call_on_cluster([DESCRIBE_CLUSTER], cluster.address))
        version = fetch_version(client.connect(cluster.address), max_age_s=0)
    warn_of_version(version)
    facts.pop("latest_record", None)
    return {"version": version, **facts}


def _print_cluster(cluster: SavedCluster, facts: Mapping[str, Any], *, as_json: bool) -> None:
    lines = {"address": cluster.address}
    if facts:
        lines["lmray"] = f"{facts['version'] or 'not installed'} on the cluster, {__version__} on this machine"
        lines["Ray"] = facts["ray"]
        lines["store"] = facts["store"]
        lines["GPUs"] = f"{facts['gpus']:g}"
        if facts["may_have_gpus"] and not facts["gpus"]:
            lines["GPUs"] += ", until the autoscaler adds some"
        lines["size"] = "autoscaled" if facts["is_autoscaled"] else "fixed"
    lines["token file"] = cluster.token_file or "-"
    lines["runtime env"] = cluster.runtime_env or "-"
    if cluster.ca_bundle:
        lines["CA bundle"] = cluster.ca_bundle
    if cluster.headers_file:
        lines["headers file"] = cluster.headers_file
    lines["saved in"] = str(get_cluster_file())

    text = "\n".join(f"{label:<12} {value}" for label, value in lines.items())
    emit({**asdict(cluster), "file": lines["saved in"], **facts}, text, as_json=as_json)
    _note_variables(cluster)


def _note_variables(cluster: SavedCluster) -> None:
    """Says which variables of this shell take precedence over what is saved."""
    from lmray.on_ray.runtime_env import FILE_VARIABLE

    if not find_target("cluster").is_implied:
        names = " ".join(name for name in ADDRESS_VARIABLES if os.environ.get(name))
        print_stderr(f"warning: this shell names another cluster, and ignores the saved one until `unset {names}`")
    elif not find_target("store").is_implied:
        print_stderr(f"warning: this shell uses its own store, not the cluster's, until `unset {STORE_VARIABLE}`")

    for name, saved in (("RAY_AUTH_TOKEN_PATH", cluster.token_file), (FILE_VARIABLE, cluster.runtime_env)):
        named = _make_absolute(os.environ.get(name))
        if saved and named not in (None, saved):
            print_stderr(f"warning: this shell sends {named} to the cluster, not the saved file, until `unset {name}`")
    if os.environ.get("RAY_AUTH_TOKEN"):
        other_shells = "the saved token file" if cluster.token_file else "no saved token; --token-file saves one"
        print_stderr(f"note: this shell sends the token in RAY_AUTH_TOKEN; other shells have {other_shells}")
    if os.environ.get(HEADERS_VARIABLE):
        other_shells = "only the saved headers file" if cluster.headers_file else "none; --headers-file saves them"
        print_stderr(f"note: this shell sends the headers in {HEADERS_VARIABLE}; other shells have {other_shells}")
