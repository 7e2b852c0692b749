"""`lmray endpoints`: the endpoints of a cluster."""

from __future__ import annotations

from dataclasses import asdict
from textwrap import indent
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.endpoint_check import check
from lmray.cli.output import Address, AsJson, Overrides, emit, format_table
from lmray.cli.run import ConfigArgument
from lmray.errors import ConfigError
from lmray.job_kinds import is_endpoint

if TYPE_CHECKING:
    from lmray.on_ray.dashboard.serve_state import DeploymentStatus, EndpointStatus

app = typer.Typer(help="List, inspect, check, update or stop the endpoints of a cluster.", no_args_is_help=True)
Name = Annotated[str, typer.Argument(metavar="NAME", help="The `name` of the endpoint's job.")]


@app.command("list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the cluster's endpoints, with their addresses and the models that clients can name, adapters first."""
    from lmray.on_ray.serve.remote import list_endpoints

    endpoints = list_endpoints(address)
    rows = [
        (
            one.name,
            one.status,
            one.url or "-",
            one.driver or "-",
            one.lmray_version or "-",
            ", ".join(dict.fromkeys([*one.adapters, *one.models])) or "-",
        )
        for one in endpoints
    ]
    table = format_table(("name", "status", "url", "driver", "lmray", "models"), rows)
    emit({"endpoints": [asdict(endpoint) for endpoint in endpoints]}, table, as_json=as_json)


@app.command()
def status(name: Name, address: Address = None, as_json: AsJson = False) -> None:
    """Show an endpoint's phase and gateways, and the version, replicas and errors of each model."""
    from lmray.on_ray.serve.remote import find_endpoint

    _print_status(find_endpoint(name, address), as_json=as_json)


@app.command()
def logs(
    name: Name,
    lines: Annotated[int, typer.Option(min=1, help="Lines from the end of each log file.")] = 100,
    address: Address = None,
    as_json: AsJson = False,
) -> None:
    """Print the logs of an endpoint's driver, gateways and engines, and of the replicas that stopped last."""
    from lmray.on_ray.serve.remote import read_endpoint_logs

    found = read_endpoint_logs(name, address, num_lines=lines)
    sections = []
    for log in found:
        text = "(cannot be read: its node may be gone)" if log.text is None else log.text or "(empty)"
        sections.append(f"==> {log.role} ({log.state}): {log.source} <==\n{text}")
    emit({"name": name, "logs": [asdict(log) for log in found]}, "\n\n".join(sections), as_json=as_json)


app.command()(check)


@app.command()
def update(
    config: ConfigArgument, overrides: Overrides = None, address: Address = None, as_json: AsJson = False
) -> None:
    """Apply a job file to the running endpoint of its name, in a rolling update, and wait for it.

    If the new replicas do not start, the previous job keeps running."""
    from lmray.job import load

    job = load(config, *(overrides or ()))
    if not is_endpoint(job.kind):
        raise ConfigError(config, f"is a job of kind `{job.kind}`", allowed="serve")
    from lmray.on_ray.serve.remote import update_endpoint

    _print_status(update_endpoint(job, address), as_json=as_json)


@app.command()
def stop(name: Name, address: Address = None, as_json: AsJson = False) -> None:
    """Stop an endpoint once its running requests have finished, and wait for it. Other endpoints go on."""
    from lmray.on_ray.serve.remote import stop_endpoint

    stop_endpoint(name, address)
    emit({"name": name, "status": "stopped"}, "stopped", as_json=as_json)


@app.command(hidden=True)
def control(action: str, name: str) -> None:
    """Pass an action to an endpoint's driver. `update` and `stop` run this on the cluster."""
    from lmray.on_ray.serve.control import main

    main(action, name)


def _print_status(endpoint: EndpointStatus, *, as_json: bool) -> None:
    no_driver = "none: a Serve config deploys it" if endpoint.has_serve_config else "none: an update starts one"
    facts = {"name": endpoint.name, "status": endpoint.status}
    if endpoint.phase is not None:
        facts["phase"] = endpoint.phase
    facts |= {"url": endpoint.url or "-", "driver": endpoint.driver or no_driver}
    if endpoint.lmray_version is not None:
        facts["lmray"] = endpoint.lmray_version
    sections = ["\n".join(f"{key:<7} {value}" for key, value in facts.items())]

    deployments = dict(endpoint.models)
    if endpoint.gateways is not None:
        deployments = {"(gateways)": endpoint.gateways} | deployments
        rows = [_format_row(name, deployment) for name, deployment in deployments.items()]
        sections.append(format_table(("model", "version", "status", "replicas", "min", "max", "phase", "engine"), rows))
    if endpoint.adapters:
        rows = [(name, adapter.version or "-") for name, adapter in endpoint.adapters.items()]
        sections.append(format_table(("adapter", "version"), rows))

    for name, part in (*deployments.items(), *endpoint.adapters.items()):
        if part.message.strip():
            sections.append(f"{name}:\n{indent(part.message.strip(), '  ')}")
    emit(asdict(endpoint), "\n\n".join(sections), as_json=as_json)


def _format_row(name: str, one: DeploymentStatus) -> tuple[object, ...]:
    counts = one.replicas, one.min_replicas, one.max_replicas
    return name, one.version or "-", one.status, *counts, one.phase or "-", one.engine or "-"
