"""`lmray endpoints check`: does an app get the answers that the report scored?"""

from __future__ import annotations

import math
import os
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from lmray.cli.output import CLIENT, AsJson, clean_stdout, emit, format_table, print_stderr
from lmray.cli.remote import StoreAddress, forward_command
from lmray.errors import ConfigError, RemoteError
from lmray.store.storage.target import find_target

if TYPE_CHECKING:
    from lmray.api.runner.endpoint_check import EndpointCheck
    from lmray.evaluate.served_answers import AnswerComparison

KEY_VARIABLE = "LMRAY_API_KEY"
MAX_SHOWN_ROWS = 10
MAX_SHOWN_CHARS = 100


def check(
    context: typer.Context,
    endpoint: Annotated[
        str, typer.Argument(metavar="ENDPOINT", help="The `name` of an endpoint on a cluster, or an endpoint's URL.")
    ],
    model: Annotated[
        str | None, typer.Option(help="Model name at the endpoint, or NAME@STAGE. Default: its only trained model.")
    ] = None,
    tolerance: Annotated[
        float, typer.Option(min=0.0, max=1.0, help="The fraction of the report's score that the endpoint may lose.")
    ] = 0.02,
    api_key_file: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="File with an API key; on a cluster, the head's. Default: $LMRAY_API_KEY."),
    ] = None,
    store: Annotated[str | None, typer.Option(help="The endpoint's store, if that is not the default store.")] = None,
    address: StoreAddress = None,
    as_json: AsJson = False,
) -> None:
    """Send a served model's validation rows as an app would, and compare the answers with its report.

    Exits with 1 if the score is worse or a request fails, and with 2 if the model cannot be checked."""
    is_url = "://" in endpoint
    if "@" in endpoint or "?" in endpoint:  # it is not quoted, and not sent to a cluster, as it may hold a password
        hint = "give a key with `--api-key-file`, and a model with `--model`"
        raise ConfigError("ENDPOINT", "has `@` or `?`", allowed="a name, or http://HOST:PORT/PREFIX", hint=hint)
    if math.isnan(tolerance):
        raise ConfigError("--tolerance", "is not a number", allowed="0 to 1")

    if CLIENT.get() is None and (address is not None or not is_url):
        _check_on_cluster(context, address, api_key_file)

    from lmray.api.runner.endpoint_check import check_endpoint

    url = endpoint if is_url else _find_url(endpoint)
    with clean_stdout(as_json):
        result = check_endpoint(url, model, api_key=_read_key(api_key_file), storage=store, tolerance=tolerance)

    fields = asdict(result)
    fields |= fields.pop("comparison")
    status = "succeeded" if result.comparison.has_passed else "failed"
    emit({"status": status, **fields}, _format_result(result), as_json=as_json)
    if not result.comparison.has_passed:
        raise typer.Exit(1)


def _check_on_cluster(context: typer.Context, address: str | None, api_key_file: str | None) -> NoReturn:
    """Ray shows a job's command line, variables and files, so only the path of a key goes to the cluster."""
    if api_key_file is not None and not api_key_file.startswith(("/", "~")):
        hint = "save the key in a file on the head, and give that file's absolute path"
        raise ConfigError("--api-key-file", "is a relative path, and no key is sent to a cluster", hint=hint)
    if api_key_file is None and os.environ.get(KEY_VARIABLE):
        print_stderr(f"note: {KEY_VARIABLE} is not sent to the cluster; `--api-key-file` names a file on its head")

    # A name means the cluster of the other `endpoints` commands, even if the user has named a store.
    address = address or find_target("cluster", local=context.params["local"]).address
    values = {name: value for name, value in context.params.items() if name not in ("address", "local", "runtime_env")}
    try:
        forward_command(context, values, address)
    except RemoteError as error:
        if address is None:
            hint = "for an endpoint of `lmray run`, give its URL: `lmray endpoints check http://127.0.0.1:8000`"
            error.hint = "; ".join(filter(None, [error.hint, hint]))
        raise


def _find_url(name: str) -> str:
    from lmray.on_ray.serve.remote import find_endpoint

    endpoint = find_endpoint(name)
    if endpoint.url is None:
        hint = f"check it when `lmray endpoints status {name}` shows it as running"
        raise RemoteError(f"endpoint `{name}`", f"is {endpoint.status}, and has no URL yet", hint=hint)
    return endpoint.url


def _read_key(path: str | None) -> str | None:
    from lmray.inference.engines._remote.server import read_api_key

    key = read_api_key(path, "--api-key-file") or os.environ.get(KEY_VARIABLE, "").strip()
    # An HTTP library would quote an invalid header, and with it the key, in its error.
    if not (key.isascii() and key.isprintable()):
        raise ConfigError(path or KEY_VARIABLE, "does not hold an API key", allowed="one line of ASCII text")
    return key or None


def _format_result(result: EndpointCheck) -> str:
    comparison = result.comparison
    calls = comparison.calls.values()
    sections = [f"{result.version} at {result.url}, on {comparison.num_rows} rows of {result.run}"]

    rows = []
    for name in comparison.calls["app"].metrics:
        # A report may lack a metric, such as the share of cut-off answers.
        reported = f"{comparison.report[name]:.4f}" if name in comparison.report else "-"
        rows.append([name, reported, *(f"{call.metrics[name]:.4f}" for call in calls)])
    rows.append(["same answers", "-", *(call.num_same for call in calls)])
    sections.append(format_table(("metric", "report", *comparison.calls), rows))

    differences = comparison.calls["app"].differences
    for one in differences[:MAX_SHOWN_ROWS]:
        # Long answers often part late, so both are shown from shortly before that place.
        shared = os.path.commonprefix([one.report, one.endpoint])  # noqa: RUF071  # these are no paths
        start = max(0, len(shared) - MAX_SHOWN_CHARS // 2)
        lines = [
            f"{one.row}: {_shorten(one.prompt)}",
            f"  expected  {_shorten(one.expected)}",
            f"  report    {_shorten(one.report, start)}",
            f"  endpoint  {_shorten(one.endpoint, start)}",
        ]
        sections.append("\n".join(lines))
    if len(differences) > MAX_SHOWN_ROWS:
        sections.append(f"{len(differences) - MAX_SHOWN_ROWS} more answers differ; `--json` lists all.")

    sections.append("\n".join([*result.notes, _describe_verdict(comparison)]))
    return "\n\n".join(sections)


def _shorten(text: str, start: int = 0) -> str:
    """Quoted, so that neither a row nor a model can write control characters to the terminal."""
    end = start + MAX_SHOWN_CHARS
    before = "..." if start else ""
    after = "..." if len(text) > end else ""
    return f"{before}{text[start:end]!r}{after}"


def _describe_verdict(comparison: AnswerComparison) -> str:
    judged = comparison.calls["app"]
    metric = comparison.metric
    differ = f"{len(judged.differences)} of {comparison.num_rows} answers differ"
    scores = f"{metric} is {judged.metrics[metric]:.4f} against {comparison.report[metric]:.4f}"
    tolerance = f"{comparison.tolerance * 100:g} %"
    if comparison.noise is not None:
        tolerance += f" and the sampling noise of {comparison.noise:.4f}"
    match comparison.verdict:
        case "same" if judged.num_continued:
            return "passed: the endpoint gives the report's answers, and continues those that the scoring cut off"
        case "same":
            return "passed: the endpoint gives the report's answers"
        case "close":
            return f"passed: {differ}, and {scores}, not more than {tolerance} lower"
        case "worse":
            return f"failed: {differ}, and {scores}, more than {tolerance} lower"
        case "different":
            return f"failed: {differ}, and the report's {metric} of 0 cannot show whether they are worse"
