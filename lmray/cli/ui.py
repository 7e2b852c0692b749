"""`lmray ui`: the web console on this machine, without a job file."""

from __future__ import annotations

import html
import json
import os
import re
import shlex
import tempfile
import threading
import webbrowser
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.connect import DESCRIBE_CLUSTER
from lmray.cli.new import DEFAULT_MODEL
from lmray.cli.output import Overrides, print_stderr
from lmray.cli.run import run_to_completion
from lmray.errors import CapacityError, ConfigError, RemoteError
from lmray.models.default_models import SMALL_MODEL, TEXT_MODELS
from lmray.new.model_choice import (
    ModelChoice,
    choose_by_hardware,
    find_smallest_gpu,
    keep_model,
    require_model,
    require_store,
)
from lmray.store.storage.target import format_local_option

if TYPE_CHECKING:
    from lmray.job import ServeJob
    from lmray.serve.keys import ApiKey

NAME = "console"
"""The endpoint's name, under which the store keeps its files and jobs from one start to the next."""
HOST = "127.0.0.1"
PORTS = range(8000, 8100)
HEAD_PORT = 8100
"""The port that is suggested for a console on the head: outside PORTS, so that a tunnel can take it here too."""
POLL_S = 0.5
BROWSER_START_S = 60.0
"""The time that a browser gets to read the file that leads it to the console."""
SHARED_GPU_FRACTION = 0.5
"""The part of a machine's only GPU for the replica, and the part for the training job beside it."""
MODEL_HELP = (
    "A base model to offer: a Hub id, or a folder. May be repeated. Default: that of the console's last job; else one "
    f"that suits the GPU, or {DEFAULT_MODEL}."
)


def ui(
    overrides: Overrides = None,
    models: Annotated[list[str] | None, typer.Option("--model", help=MODEL_HELP)] = None,
    port: Annotated[int | None, typer.Option(help=f"Default: the first free one from {PORTS[0]}.")] = None,
    browser: Annotated[bool, typer.Option(help="Open the console in a browser, if there is a display.")] = True,
    store: StoreOption = None,
    address: Annotated[str | None, typer.Option(help="A cluster's dashboard, like http://HOST:8265, to show.")] = None,
    views_only: Annotated[
        bool, typer.Option("--views-only", help="Show runs, sweeps and jobs; load no model.")
    ] = False,
) -> None:
    """Open the web console: fine-tune on a spreadsheet, compare, promote and serve, all on this machine.

    It runs a serving job with `fine_tuning`, which a.b=c changes. Ctrl-C stops it; files, jobs and models are kept.
    The address that it prints has a key, which is new at each start.

    With --address, or with only the --store of runs that no console has made, it loads no model: --views-only."""
    if views_only or address is not None or (store is not None and not (models or overrides) and _has_only_runs(store)):
        if models or overrides:
            found = "shows the views only, and serves no model"
            hint = "leave out --model and a.b=c, or that option"
            raise ConfigError("--views-only" if views_only else "--address", found, hint=hint)
        _serve_views(store, address, _find_free_port() if port is None else port, opens_browser=browser)
        return
    from lmray.config.installation import require_full_install

    require_full_install("lmray ui")
    if models or any(re.match(r"(models?|model\.source)\s*=", override) for override in overrides or ()):
        job = make_console_job(models or [DEFAULT_MODEL], port=port, store=store, overrides=overrides or ())
    else:
        job = _make_default_job(port=port, store=store, overrides=overrides or ())
    command = f"lmray ui{format_local_option()}"  # by the shell's variables, which change below
    os.environ["RAY_ADDRESS"] = "local"  # on a cluster, loopback would be another machine's
    with ExitStack() as stack:
        _lock_store(job, stack)
        job, secret = give_key(job)
        print_stderr("starting the console; the first start downloads the base model")
        stack.enter_context(_announcing(get_url(job), secret, opens_browser=browser, path="/ready"))
        run_to_completion(job)
    print_stderr(f"stopped; `{command}` brings back your files, jobs and models")


def _has_only_runs(location: str) -> bool:
    """Whether the store has runs, and nothing of a console's."""
    from lmray.store.storage.store import open_store

    store = open_store(location)
    return bool(store.folders("runs")) and NAME not in store.folders("endpoints")


def _serve_views(location: str | None, address: str | None, port: int, *, opens_browser: bool) -> None:
    from lmray.config.installation import require_full_install

    notice = None
    if address is not None and location is None:
        location, way = _find_cluster_store(address)
        require_full_install("lmray ui", instead=way)
        if location is None:
            notice = f"This is this machine's store. For the cluster's runs and models, {way}"

    import uvicorn

    from lmray.on_ray.console import make_views_app
    from lmray.serve.access import check_port
    from lmray.store.storage.store import open_store

    check_port(HOST, port)
    store = open_store(location, retry=None)
    key, secret = _make_key()
    app = make_views_app(store, key, address, notice=notice)
    print_stderr(f"showing {store.location}; `lmray ui --model MODEL` also fine-tunes and serves")
    if notice is not None:
        print_stderr(notice)
    threading.Thread(target=app.state.store_routes.index.list_runs, daemon=True).start()
    url = f"http://{HOST}:{port}"
    with _announcing(url, secret, opens_browser=opens_browser, path="/console/"), suppress(KeyboardInterrupt):
        uvicorn.run(app, host=HOST, port=port, log_level="warning")


def _make_key() -> tuple[ApiKey, str]:
    """A key for one start of the console, and its secret."""
    from lmray.serve.key_store import generate_secret
    from lmray.serve.keys import UI_KEY_NAME, ApiKey, hash_key

    secret = generate_secret()
    return ApiKey(name=UI_KEY_NAME, sha256=hash_key(secret)), secret


def give_key(job: ServeJob) -> tuple[ServeJob, str | None]:
    """Returns `job` with a new admin key, and the key's secret. A job that chooses its own access gets no key.

    The key is not one of `lmray keys`, which would close inference on loopback, and would outlive this start.
    """
    from lmray.store.storage.files import write_json
    from lmray.store.storage.store import open_store

    if job.http.admin_keys_file is not None or job.http.require_api_key is False:
        return job, None

    key, secret = _make_key()
    path = open_store(job.storage).root / "endpoints" / job.name / ".ui-key.json"
    write_json(path, {"keys": [{"name": key.name, "sha256": key.sha256}]})
    return job.changed({"http.admin_keys_file": str(path)}), secret


def _find_cluster_store(address: str) -> tuple[str | None, str]:
    """The cluster's store if the console is to show it, and how to open a console that does."""
    from lmray.config.installation import is_client_only
    from lmray.config.places import store_place
    from lmray.on_ray.jobs.command import execute_command

    facts = {}
    try:
        reply = execute_command([DESCRIBE_CLUSTER], address, show=print_stderr)
        if not reply["exit_code"]:
            facts = json.loads(reply["stdout"])
    except RemoteError as error:  # the console also shows the jobs of a cluster that is down
        print_stderr(f"warning: {error.where}: {error.found}")
    if not facts:
        return None, "add `--store` with its store, which the cluster did not name"

    location = facts["store"]
    is_bucket = "://" in location
    # Two machines may have different folders under one path, such as the default store of equally named users.
    witness = facts.get("latest_record")
    is_mounted = not is_bucket and witness is not None and os.path.isfile(f"{location}/{witness}")
    if is_client_only() or not (is_bucket or is_mounted):
        command = f"lmray ui --store {shlex.quote(location)} --address http://{HOST}:8265 --port {HEAD_PORT}"
        tunnel = f"ssh -L {HEAD_PORT}:{HOST}:{HEAD_PORT} HEAD"
        return None, f"run `{command}` in `{tunnel}`, and open the address that it prints"

    way = f"run `lmray ui --store {shlex.quote(location)} --address {address}`"
    # A bucket is opened only when the user names it: this machine may have no credentials.
    if location == store_place().rstrip("/") or (is_mounted and not os.environ.get("LMRAY_STORE")):
        return location, way
    return None, f"{way} with the bucket's credentials" if is_bucket else way


def _make_default_job(*, port: int | None, store: str | None, overrides: Sequence[str]) -> ServeJob:
    """The serving job for the base model of the console's last job, or else for a model that suits this machine."""
    from lmray.config.tree import get_value
    from lmray.inference.engines._vllm.arguments import has_option
    from lmray.inference.engines.base import MAX_GPU_UTILIZATION
    from lmray.inference.engines.vllm import Vllm

    num_gpus = _count_gpus()
    choice = _find_last_base(store, overrides)
    if choice is None:
        gpu = None
        if num_gpus:  # only then is torch imported
            from lmray.scheduling.resources.hardware import get_local_machine

            share = SHARED_GPU_FRACTION if num_gpus == 1 else 1.0
            gpu = find_smallest_gpu([get_local_machine()], overrides, share=share)
        choice = choose_by_hardware(TEXT_MODELS, SMALL_MODEL, gpu)
    for line in choice.findings:
        print_stderr(line)
    job = make_console_job([choice.source], port=port, store=store, overrides=choice.list_overrides(overrides))

    is_listed = any(model.source == choice.source for model in TEXT_MODELS)
    if num_gpus != 1 or not is_listed or not job.resources.num_gpus:
        return job

    # A training job that planned for the whole GPU would size its micro-batch by memory that the replica holds.
    key = ("resources", "gpus_per_worker")
    if job.fine_tuning is not None and get_value(job.fine_tuning.job, key) is None:
        job = job.changed({"fine_tuning.job.resources.gpus_per_worker": SHARED_GPU_FRACTION})

    # vLLM would fill the only GPU, and leave no room to train any but the small model.
    option = "--gpu-memory-utilization"
    if not isinstance(job.engine, Vllm) or has_option(job.engine.arguments, option, "--kv-cache-memory-bytes"):
        return job
    limit = f"{option}={SHARED_GPU_FRACTION * MAX_GPU_UTILIZATION:g}"
    return job.changed({"engine.arguments": [*job.engine.arguments, limit]})


def _find_last_base(location: str | None, overrides: Sequence[str]) -> ModelChoice | None:
    """The base model of the console's last job that has not failed. Its fine-tuned models are served only with it."""
    from lmray.config import Document, with_overrides
    from lmray.store.storage.store import open_store
    from lmray.teams.fine_tuning.record import FineTuningRecord
    from lmray.teams.records import Records, list_teams

    own = [override for override in overrides if re.match(r"(name|storage)\s*=", override)]
    fields = with_overrides(Document("lmray ui", {"name": NAME, "storage": location}), own).tree
    name = str(fields["name"])
    store = open_store(fields["storage"] and str(fields["storage"]), retry=None)

    records = Records(store, name, FineTuningRecord)
    with require_store(store.location):
        jobs = [job for team in list_teams(store, name) for job in records.iterate(team)]
    last = max((job for job in jobs if job.status != "failed"), key=lambda job: job.id, default=None)
    if last is None:
        return None

    model = last.template["model"]
    require_model(model["source"], "is the base model of the console's last job", storage=store.location)
    settings = {key: model[key] for key in ("chat_template", "chat_template_kwargs") if model.get(key)}
    return keep_model(model["source"], settings, "as in the console's last job")


def make_console_job(
    models: Sequence[str], *, port: int | None, store: str | None, overrides: Sequence[str] = ()
) -> ServeJob:
    """The serving job for `models`, each on a GPU if there is one for each; there on vLLM if it runs them all, unless
    `overrides` name an engine. Raises ConfigError."""
    from lmray.config import Document, with_overrides
    from lmray.config.plugins import allow_plugins
    from lmray.job import ServeJob, decode_job
    from lmray.serve.default_engine import choose_gpu_engine

    # With `adapters`, an artifact means its newest version, and trying it here promotes nothing.
    entries = [{"name": _derive_name(source), "model": source, "adapters": []} for source in dict.fromkeys(models)]
    tree: dict[str, Any] = {
        "kind": "serve",
        "name": NAME,
        **({"models": entries} if len(entries) > 1 else {"model": entries[0]["model"], "adapters": []}),
        "http": {"host": HOST, "port": _find_free_port() if port is None else port},
        "resources": {"gpus_per_worker": int(_count_gpus() >= len(entries))},
        "fine_tuning": {},
        "storage": store,
    }

    def make_job(engine: str) -> ServeJob:
        document = Document("lmray ui", tree | {"engine": {"name": engine, "max_batch_size": 8}})
        with allow_plugins():  # the overrides are the user's own
            return decode_job(with_overrides(document, overrides, ServeJob))

    names_engine = any(re.match(r"engine(\.name)?\s*=", override) for override in overrides)
    if names_engine or not tree["resources"]["gpus_per_worker"]:
        return make_job("native")
    engine, reason = choose_gpu_engine(lambda: _check_on_gpus(make_job("vllm")))
    print_stderr(f"engine: {engine}, {reason}")
    return make_job(engine)


def _check_on_gpus(job: ServeJob) -> None:
    """Raises an LmrayError unless every model of `job` has a GPU, and an engine that runs it."""
    from lmray.models.loading.load import load_empty_model
    from lmray.models.loading.source import find_job_model

    for one in job.split().values():
        if not one.resources.num_gpus:
            raise ConfigError("resources.gpus_per_worker", "is 0")
        model = load_empty_model(find_job_model(one).folder)
        one.engine.fit_to(model).check(model, {})


def get_url(job: ServeJob) -> str:
    host = {"0.0.0.0": HOST, "::": "::1"}.get(job.http.host, job.http.host)
    return f"http://{f'[{host}]' if ':' in host else host}:{job.http.port}{job.http.route_prefix.rstrip('/')}"


@contextmanager
def _announcing(url: str, secret: str | None, *, opens_browser: bool, path: str) -> Iterator[None]:
    """Runs `announce_when_ready` beside the server, which the block runs."""
    stopped = threading.Event()
    thread = threading.Thread(target=announce_when_ready, args=(url, secret, stopped, opens_browser, path), daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(POLL_S)  # it removes the browser's file


def announce_when_ready(url: str, secret: str | None, stopped: threading.Event, opens_browser: bool, path: str) -> None:
    """Prints the console's address with its key once `path` answers at `url`, unless the server is `stopped` before."""
    import httpx

    with httpx.Client(trust_env=False) as client:
        while True:
            if stopped.wait(POLL_S):
                return
            with suppress(httpx.HTTPError):
                if client.get(url + path).is_success:
                    break

    address = f"{url}/console/"
    if secret is not None:
        address += f"#key={secret}"
    print_stderr(f"\nthe console is at {address}\n")

    # Without a display, `webbrowser` would start a text browser in this terminal.
    if opens_browser and (os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")):
        with suppress(OSError):  # the user can still open the printed address
            _open_in_browser(address, stopped)


def _open_in_browser(address: str, stopped: threading.Event) -> None:
    """Every user of the machine sees a browser's command line, so the browser gets a private file that redirects it."""
    # A browser from Snap can read neither /tmp nor hidden folders.
    with tempfile.NamedTemporaryFile("w", dir=Path.home(), prefix="lmray-ui-", suffix=".html") as page:
        page.write(f'<meta http-equiv="refresh" content="0; url={html.escape(address)}">\n')
        page.flush()
        webbrowser.open(Path(page.name).as_uri())
        stopped.wait(BROWSER_START_S)


def _lock_store(job: ServeJob, stack: ExitStack) -> None:
    """Raises CapacityError if this console is already running: two would both start its unfinished jobs."""
    from lmray.store.storage.files import write_lock
    from lmray.store.storage.store import open_store

    store = open_store(job.storage)
    try:
        stack.enter_context(write_lock(store.root / "endpoints" / job.name, lock_name=".ui.lock"))
    except CapacityError:
        hint = "use the address that it printed, or start a separate one: lmray ui name=second"
        raise CapacityError(f"console `{job.name}`", f"is already running on {store.location}", hint=hint) from None


def _derive_name(source: str) -> str:
    """The name that an endpoint with only this model gives it, so that its fine-tuned models keep theirs."""
    path = Path(source).expanduser()
    return path.resolve().name if path.exists() else source.removeprefix("artifact:").partition("@")[0]


def _count_gpus() -> int:
    """The number of visible NVIDIA GPUs, counted without torch, which the endpoint's driver does not import."""
    from lmray.api.runner.select import DEVICES

    present = len(list(DEVICES.glob("nvidia[0-9]*")))
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return present if visible is None else min(present, sum(part not in ("", "-1") for part in visible.split(",")))


def _find_free_port() -> int:
    """The first of `PORTS` if none is free, which the endpoint then reports."""
    from lmray.serve.access import check_port

    for port in PORTS:
        with suppress(CapacityError):
            check_port(HOST, port)
            return port
    return PORTS[0]
