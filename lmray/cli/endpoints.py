"""`lmray endpoints`: the endpoints of a cluster."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.output import Address, AsJson, Overrides, emit, format_table
from lmray.cli.run import ConfigArgument
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from lmray.on_ray.serve_state import DeploymentStatus, EndpointStatus

app = typer.Typer(help="List, update or stop the endpoints of a cluster.", no_args_is_help=True)
Name = Annotated[str, typer.Argument(metavar="NAME", help="The `name` of the endpoint's job.")]


@app.command("list")
def list_(address: Address = None, as_json: AsJson = False) -> None:
    """List the cluster's endpoints, with their addresses and models."""
    from lmray.on_ray.serve.remote import list_endpoints

    endpoints = list_endpoints(address)
    rows = [
        (one.name, one.status, one.url or "-", one.driver or "-", ", ".join(one.models) or "-") for one in endpoints
    ]
    table = format_table(("name", "status", "url", "driver", "models"), rows)
    emit({"endpoints": [asdict(endpoint) for endpoint in endpoints]}, table, as_json=as_json)


@app.command()
def status(name: Name, address: Address = None, as_json: AsJson = False) -> None:
    """Show an endpoint's gateways and the replicas of each model."""
    from lmray.on_ray.serve.remote import find_endpoint

    _print_status(find_endpoint(name, address), as_json=as_json)


@app.command()
def update(
    config: ConfigArgument, overrides: Overrides = None, address: Address = None, as_json: AsJson = False
) -> None:
    """Apply a job file to the running endpoint of its name, in a rolling update, and wait for it.

    If the new replicas do not start, the previous job keeps running."""
    from lmray.job import load

    job = load(config, *(overrides or ()))
    if job.kind != "serve":
        raise ConfigError(config, f"is a job of kind `{job.kind}`", allowed="serve")
    from lmray.on_ray.serve.remote import update_endpoint

    _print_status(update_endpoint(job, address), as_json=as_json)


@app.command()
def stop(name: Name, address: Address = None, as_json: AsJson = False) -> None:
    """Stop an endpoint once its running requests have finished, and wait for it. Other endpoints go on."""
    from lmray.on_ray.serve.remote import stop_endpoint

    stop_endpoint(name, address)
    emit({"name": name, "status": "stopped"}, "stopped", as_json=as_json)


def _print_status(endpoint: EndpointStatus, *, as_json: bool) -> None:
    no_driver = "none: a Serve config deploys it" if endpoint.has_serve_config else "none: an update starts one"
    facts = {"name": endpoint.name, "status": endpoint.status, "url": endpoint.url or "-"}
    lines = [f"{key:<7} {value}" for key, value in (facts | {"driver": endpoint.driver or no_driver}).items()]
    if endpoint.gateways is not None:
        rows = [_format_row(*item) for item in (("(gateways)", endpoint.gateways), *endpoint.models.items())]
        lines += ["", format_table(("model", "status", "replicas", "min", "max", "message"), rows)]
    emit(asdict(endpoint), "\n".join(lines), as_json=as_json)


def _format_row(name: str, one: DeploymentStatus) -> tuple[object, ...]:
    """A message may end in a traceback, whose last line says the most."""
    last_line = one.message.strip().rpartition("\n")[2].strip()
    return name, one.status, one.replicas, one.min_replicas, one.max_replicas, last_line
