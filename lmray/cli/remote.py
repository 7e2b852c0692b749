"""`--address` for the commands that need the store: the same command runs on the cluster, as a short job.

So a laptop needs neither the store's file system nor its credentials, and a command has one implementation.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from lmray.cli.output import Address, can_ask, clean_stdout, confirm, has_terminal_output, print_stderr
from lmray.cli.retraining import RUNTIME_ENV_FILE, make_submit_command
from lmray.cli.stdout_file import find_stdout_path
from lmray.common.units import human_bytes
from lmray.errors import ConfigError
from lmray.launcher.command_line import COMMAND_VARIABLE, DESTINATION_VARIABLE
from lmray.new.hints import is_override
from lmray.store.storage.target import find_target

CONFIRMED_VARIABLE = "LMRAY_CONFIRMED"
"""The question that the client's user has answered with yes."""
TERMINAL_VARIABLE = "LMRAY_HAS_TERMINAL"
"""Set if the client's user can be asked."""
TERMINAL_OUTPUT_VARIABLE = "LMRAY_HAS_TERMINAL_OUTPUT"
"""Set if the client's stdout is a terminal."""
OUTPUTS_VARIABLE = "LMRAY_OUTPUTS"
"""The files that the client expects back, as a JSON list of names."""
JOB_PATH_VARIABLE = "LMRAY_JOB_PATH"
"""The path by which a generated file finds the client's job file; see `find_path_from_stdout`."""
MODEL_FILES = ("config.json", "adapter_config.json")
StoreAddress = Annotated[
    str | None,
    typer.Option(
        "--address",
        metavar="URL",
        help="Run this on the cluster with the dashboard at http://HOST:8265, on its store. "
        "Default: the cluster of `lmray submit`, unless --store or LMRAY_STORE is given; else this machine.",
    ),
]
RuntimeEnvFile = Annotated[
    str | None,
    typer.Option(
        "--runtime-env",
        metavar="FILE",
        help="Ray runtime environment (YAML) with the packages or the image to use on the cluster. "
        "Default: LMRAY_RUNTIME_ENV, else that of `lmray connect`.",
    ),
]


@dataclass(frozen=True)
class Paths:
    """The parameters of a command that name files, by what `--address` does with them."""

    sent: tuple[str, ...] = ()
    """Inputs. A relative path is this machine's, and its files are sent along; an absolute one is the cluster's."""
    fetched: tuple[str, ...] = ()
    """Outputs, which are written on this machine."""
    downloaded: str | None = None
    """A folder of this machine that the command adds files to. Its `force` lets them replace others."""
    exported: str | None = None
    """A new folder. A relative path is this machine's, and is downloaded; an absolute one is the cluster's, unless the
    command's `download` is set."""
    on_cluster: tuple[str, ...] = ()
    """Too large to travel, so they are paths on the cluster."""
    models: tuple[str, ...] = ()
    """Names of models or artifacts, or folders. A folder does not travel either."""
    runs: str | None = None
    """Names of runs, or their folders, which do not travel."""
    job: str | None = None
    """A job file. It is read here with its `overrides`, and travels as with `lmray submit --upload`."""
    writes_job: bool = False
    """Whether the command prints a job file, which must name the inputs as this machine does."""


@dataclass
class Transfer:
    """The files of one command: this machine's, by their names in the command's working directory on the cluster."""

    inputs: dict[str, Path] = field(default_factory=dict)
    outputs: dict[str, Path] = field(default_factory=dict)
    contents: dict[str, bytes] = field(default_factory=dict)
    """Inputs that are no file of this machine."""
    variables: dict[str, str] = field(default_factory=dict)
    local_names: dict[str, str] = field(default_factory=dict)
    """What the command's stdout should call an input, by its name on the cluster."""
    folder: Path | None = None
    """Where the files go that the command prepares as its `lmray.api.runner.downloads.Download`."""
    overwrites: bool = False


def add_address(function: Callable[..., None], paths: Paths | None = None) -> Callable[..., None]:
    """The command `function` with the option `--address`."""
    signature = inspect.signature(function, eval_str=True)
    has_context = "context" in signature.parameters

    @functools.wraps(function)
    def command(*, context: typer.Context, address: str | None = None, **values: Any) -> None:
        # A group's callback also runs before its subcommands, which have the option themselves.
        if address is not None and context.invoked_subcommand is None:
            transfer = Transfer()
            arguments = _rebuild_arguments(context, _place_files(values, paths or Paths(), transfer))
            if paths is not None and paths.job is not None:
                options = ["--upload"] if transfer.inputs else []
                submit = make_submit_command(str(values[paths.job]), values.get("overrides") or (), address, options)
                transfer.variables[COMMAND_VARIABLE] = submit.encode()
            if paths is not None and paths.downloaded is not None:  # the command adds the name of the job file
                transfer.variables[COMMAND_VARIABLE] = make_submit_command("", (), address, []).encode()
            run_on_cluster(arguments, address, transfer)
        if has_context:
            values["context"] = context
        function(**values)

    keyword = inspect.Parameter.KEYWORD_ONLY
    parameters = [one.replace(kind=keyword) for one in signature.parameters.values()]
    parameters.append(inspect.Parameter("address", keyword, default=None, annotation=StoreAddress))
    if not has_context:
        parameters.append(inspect.Parameter("context", keyword, annotation=typer.Context))
    set_parameters(command, parameters)
    return command


def add_address_to_group(group: typer.Typer, paths: Mapping[str, Paths] | None = None) -> typer.Typer:
    """Gives `--address` to each command of `group` that lacks it. `paths`: by the name of a command's function."""
    for entry in [*group.registered_commands, group.registered_callback]:
        if entry is None or entry.callback is None or "address" in inspect.signature(entry.callback).parameters:
            continue
        entry.callback = add_address(entry.callback, (paths or {}).get(entry.callback.__name__))
    return group


def add_runtime_env(function: Callable[..., None]) -> Callable[..., None]:
    """The command `function`, which has `--address`, with the option `--runtime-env` for all that it submits."""
    signature = inspect.signature(function, eval_str=True)
    is_local_by_default = signature.parameters["address"].annotation != Address

    @functools.wraps(function)
    def command(*, runtime_env: str | None = None, **values: Any) -> None:
        if runtime_env is None:
            function(**values)
            return
        if is_local_by_default and values["address"] is None:
            raise ConfigError("--runtime-env", "has no effect on this machine", hint="add --address http://HOST:8265")
        from lmray.on_ray.runtime_env import use_runtime_env

        token = RUNTIME_ENV_FILE.set(runtime_env)
        try:
            with use_runtime_env(runtime_env):
                function(**values)
        finally:
            RUNTIME_ENV_FILE.reset(token)

    option = inspect.Parameter("runtime_env", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=RuntimeEnvFile)
    set_parameters(command, [*signature.parameters.values(), option])
    return command


def add_runtime_env_to_group(group: typer.Typer, *, without: Sequence[Callable[..., None]] = ()) -> None:
    """Gives `--runtime-env` to each command of `group` and of its subgroups that has `--address`."""
    for entry in [*group.registered_commands, group.registered_callback]:
        if entry is None or entry.callback is None or entry.callback in without:
            continue
        parameters = inspect.signature(entry.callback).parameters
        if "address" in parameters and "runtime_env" not in parameters:
            entry.callback = add_runtime_env(entry.callback)

    for subgroup in group.registered_groups:
        if subgroup.typer_instance is not None:
            add_runtime_env_to_group(subgroup.typer_instance, without=without)


def set_parameters(command: Callable[..., None], parameters: Sequence[inspect.Parameter]) -> None:
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # Typer reads it
    command.__annotations__ = {one.name: one.annotation for one in parameters}


def run_on_cluster(arguments: Sequence[str], address: str | None, transfer: Transfer | None = None) -> NoReturn:
    """Runs `lmray ARGUMENTS` on the cluster, prints its output, and exits with its exit code."""
    sys.stdout.write(call_on_cluster(arguments, address, transfer))
    sys.stdout.flush()
    raise typer.Exit


def forward_command(context: typer.Context, values: Mapping[str, object], address: str | None) -> NoReturn:
    """Runs the command of `context` on the cluster, with `values` for its parameters. No file travels."""
    run_on_cluster(_rebuild_arguments(context, _place_files(values, Paths(), Transfer())), address)


def call_on_cluster(arguments: Sequence[str], address: str | None, transfer: Transfer | None = None) -> str:
    """Runs `lmray ARGUMENTS` on the cluster, and returns its stdout. Its messages are printed, and its question is
    asked here. If it fails, prints its stdout too and exits with its exit code."""
    transfer = transfer or Transfer()
    execute = functools.partial(_execute_confirmed, arguments, address, transfer)
    if transfer.folder is not None:
        from lmray.api.runner.downloads import run_download

        reply = run_download(execute, address, transfer.folder, overwrite=transfer.overwrites)
    elif transfer.outputs:
        reply = execute({DESTINATION_VARIABLE: os.getcwd()})
        _write_outputs(reply, address, transfer.outputs)
    else:
        reply = execute({})

    if reply["exit_code"]:
        sys.stdout.write(reply["stdout"])
        if address not in (None, find_target("store").address):
            print_stderr(f"note: this ran on the cluster, with its files and store; a hint needs `--address {address}`")
        raise typer.Exit(reply["exit_code"])

    stdout = reply["stdout"]
    for name in sorted(transfer.local_names, key=len, reverse=True):  # one name may end with another
        stdout = stdout.replace(name, transfer.local_names[name])
    return stdout


def _execute_confirmed(
    arguments: Sequence[str], address: str | None, transfer: Transfer, variables: Mapping[str, str]
) -> dict[str, Any]:
    transfer = replace(transfer, variables={**transfer.variables, **variables})
    reply = _execute(arguments, address, transfer, confirmed=None)
    # A command that needs a confirmation ends at its question. Run again, it goes on if the question is the same.
    while reply["question"] is not None:
        confirm(reply["question"], declined=reply["declined"])
        reply = _execute(arguments, address, transfer, confirmed=reply["question"])
    return reply


def _write_outputs(reply: Mapping[str, Any], address: str | None, outputs: Mapping[str, Path]) -> None:
    from lmray.on_ray.jobs.download import receive_files
    from lmray.store.storage.files import write_atomic

    with tempfile.TemporaryDirectory() as folder:
        if "parcel" in reply:
            receive_files(reply["parcel"], address, Path(folder))
        for name, path in outputs.items():
            if not Path(folder, name).is_file():
                continue
            write_atomic(path, Path(folder, name).read_bytes())
            if str(path) != name:  # the command's own messages have only the name
                print_stderr(f"note: {name} was downloaded to {path}")


def _execute(
    arguments: Sequence[str], address: str | None, transfer: Transfer, *, confirmed: str | None
) -> dict[str, Any]:
    from lmray.on_ray.jobs.command import send_command

    variables = {OUTPUTS_VARIABLE: json.dumps(list(transfer.outputs)), **transfer.variables}
    if can_ask():
        variables[TERMINAL_VARIABLE] = "1"
    if has_terminal_output():
        variables[TERMINAL_OUTPUT_VARIABLE] = "1"
    if confirmed is not None:
        variables[CONFIRMED_VARIABLE] = confirmed

    files: dict[str, Path | bytes] = {**transfer.inputs, **transfer.contents}
    if files or transfer.outputs:
        # Ray gives jobs with equal files one working directory, where their outputs would meet.
        files[".command"] = secrets.token_hex(8).encode()
    return send_command(arguments, address, show=print_stderr, files=files, variables=variables)


def _place_files(values: Mapping[str, Any], paths: Paths, transfer: Transfer) -> dict[str, Any]:
    """The command's values as the cluster needs them. Adds the files that travel to `transfer`."""
    placed = dict(values)
    for name in ("store", *paths.on_cluster):
        if values.get(name) is not None and not str(values[name]).startswith("hf:"):
            check_cluster_path(name, str(values[name]))

    for name in paths.models:
        texts = values[name] if isinstance(values[name], list | tuple) else [values[name]]
        for text in texts:
            # A folder that is merely named like an artifact, such as that of its data, is not meant.
            # `Path.is_file` would raise for a chat server's target, which can be longer than a file's name.
            if text and (text.startswith(".") or any(os.path.isfile(Path(text, file)) for file in MODEL_FILES)):
                check_cluster_path(name, text)

    if paths.runs is not None:
        for text in values[paths.runs]:
            # The cluster would take `./faq` for the run `faq` of its store, which may be a colleague's.
            if text.startswith(".") or ("/" in text and Path(text).is_dir()):
                check_cluster_path("RUN", text)

    for name in paths.sent:
        if isinstance(values[name], list | tuple):
            placed[name] = [_add_input(str(value), transfer) for value in values[name]]
        elif values[name] is not None:
            placed[name] = _add_input(str(values[name]), transfer)
    if transfer.inputs:
        _check_size(transfer)
    if not paths.writes_job:
        transfer.local_names.clear()

    if paths.job is not None:
        placed[paths.job] = _add_job(Path(values[paths.job]), placed.pop("overrides", None) or (), transfer)

    for name in paths.fetched:
        if values[name] is not None:
            path = Path(values[name])
            if path.is_dir():
                raise ConfigError(f"--{name}", f"`{path}` is a folder", allowed="the path of a file")
            transfer.outputs[path.name] = path
            placed[name] = path.name

    if paths.downloaded is not None:
        transfer.folder = values[paths.downloaded]
        transfer.overwrites = values["force"]
    if paths.exported is not None and values[paths.exported] is not None:
        # The option is not sent along: the cluster has no use for it.
        transfer.folder = _choose_export_folder(values[paths.exported], download=placed.pop("download"))
    return placed


def _choose_export_folder(folder: Path, *, download: bool) -> Path | None:
    """`folder` if it is this machine's. Raises an LmrayError if it cannot take an export."""
    from lmray.store.storage.scratch import check_new_folder

    if str(folder).startswith("hf:"):
        raise ConfigError("FOLDER", f"`{folder}` is a repository of the Hub", hint=f"`--push {folder}` uploads to it")
    if str(folder).startswith(("/", "~")) and not download:
        print_stderr(f"note: {folder} is a folder of the cluster; `--download` writes it on this machine")
        return None
    if ":/" in str(folder):  # a path has lost the second slash of a URL
        raise ConfigError("FOLDER", "is a URL", allowed="a folder, or --push hf:OWNER/NAME")

    folder = Path(os.path.expanduser(folder))
    check_new_folder(folder)
    return folder


def _add_job(file: Path, overrides: Sequence[str], transfer: Transfer) -> str:
    """Adds the job in `file` to `transfer`, with its data and plug-ins. Returns its file's name on the cluster."""
    from lmray.job import load
    from lmray.launcher.job_files import JOB_FILE
    from lmray.on_ray.jobs.data_upload import pack_job

    with clean_stdout(True):  # a plug-in may print when it is imported
        job = load(file, *overrides)
    for name, source in pack_job(job).items():
        if isinstance(source, Path):
            transfer.inputs[name] = source
        else:
            transfer.contents[name] = source
    transfer.variables[JOB_PATH_VARIABLE] = find_path_from_stdout(file)
    return JOB_FILE


def find_path_from_stdout(file: Path) -> str:
    """The path of `file` from the folder of the file that stdout goes to, as `extends` needs it; else absolute."""
    target = find_stdout_path()
    if target is not None:
        return os.path.relpath(file.resolve(), target.parent)
    return str(file.resolve())


def check_cluster_path(where: str, text: str) -> None:
    """Raises ConfigError for a relative path, which on the cluster would lie in a temporary folder of Ray's."""
    if not text.startswith(("/", "~")) and "://" not in text:
        found = f"`{text}` is relative, and on a cluster (--address, or `lmray connect`) it is a path there"
        hint = "give the absolute path of a place that the cluster's head sees, or work on this machine with `--local`"
        raise ConfigError(where, found, hint=hint)


def _check_size(transfer: Transfer) -> None:
    from lmray.on_ray.jobs.data_upload import MAX_UPLOAD_BYTES

    num_bytes = sum(path.stat().st_size for path in transfer.inputs.values())
    if num_bytes > MAX_UPLOAD_BYTES:
        hint = "put them where the cluster sees them, and give that absolute path or URL"
        allowed = f"at most {human_bytes(MAX_UPLOAD_BYTES)}"
        raise ConfigError("--address", f"would send {human_bytes(num_bytes)} of files", allowed=allowed, hint=hint)


def _add_input(text: str, transfer: Transfer) -> str:
    """Adds the files of a relative path, folder or glob to `transfer`, and returns what names them on the cluster.
    Any other text, such as a URL, stays as it is."""
    from lmray.data.readers.table_formats import check_before_upload
    from lmray.job.local_files import is_local_path, list_source_files

    if text.startswith(("/", "~")) or not is_local_path(text) or is_override(text):
        return text
    files = list_source_files(text, Path.cwd())
    if not files:
        raise ConfigError("--address", f"`{text}` names no file in {Path.cwd()}", hint="a cluster's path is absolute")
    check_before_upload(text, files)

    for file in files:
        transfer.inputs[_to_inner_name(os.path.relpath(file))] = file
    transfer.local_names[_to_inner_name(text)] = os.path.normpath(text)
    return _to_inner_name(text)


def _to_inner_name(path: str) -> str:
    """A relative path that stays inside the working directory: `../a.csv` becomes `_parent/a.csv`."""
    parts = os.path.normpath(path).split(os.sep)
    return "/".join("_parent" if part == ".." else part for part in parts)


def _rebuild_arguments(context: typer.Context, values: Mapping[str, Any]) -> list[str]:
    """The command line that gives the command of `context` these `values`."""
    options = []
    positional = []
    for parameter in context.command.params:
        value = values.get(parameter.name or "")
        if value is None or value == parameter.default:
            continue
        items = value if isinstance(value, list | tuple) else [value]
        if parameter.param_type_name == "argument":
            positional += map(str, items)
        elif value is True:
            options.append(parameter.opts[0])
        elif value is False:
            options.append(parameter.secondary_opts[0])
        else:
            options += [f"{parameter.opts[0]}={item}" for item in items]

    words = []
    while context.parent is not None:
        words.insert(0, str(context.info_name))
        context = context.parent  # type: ignore[assignment]  # click's base class
    if positional:
        options.append("--")  # a name may start with a dash
    return [*words, *options, *positional]
