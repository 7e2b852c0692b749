"""The Typer app that holds all commands."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Annotated

import typer

from lmray import __version__
from lmray.cli import (
    artifacts,
    audit,
    chat,
    check,
    connect,
    curve,
    doctor,
    endpoints,
    evaluate,
    gc,
    jobs,
    keys,
    new,
    report,
    run,
    runs,
    submit,
    ui,
)
from lmray.cli.help import CommandGroup, RootGroup
from lmray.cli.remote import Paths, add_address, add_address_to_group, add_runtime_env_to_group
from lmray.cli.targets import add_target_to_group
from lmray.errors import ConfigError, did_you_mean

EVALUATE_PATHS = Paths(sent=("data", "votes"), fetched=("out",), models=("targets", "model"))
ARTIFACT_PATHS = {
    "add": Paths(on_cluster=("source",), models=("base",)),
    "export": Paths(on_cluster=("job",), exported="target"),
}
app = typer.Typer(
    cls=RootGroup,
    help="Fine-tune, sweep, evaluate and serve LLMs, here or on a Ray cluster.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,  # halves the time to the first line of help
    add_completion=False,
    context_settings={"help_option_names": ["-h", "--help"]},
)


def _print_version(requested: bool) -> None:
    if requested:
        print(__version__)
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    pass


app.add_typer(new.app, name="new")
app.command("run")(run.run)
app.command("connect")(connect.connect)
app.command(connect.DESCRIBE_CLUSTER, hidden=True)(connect.describe_cluster)
app.command("submit")(submit.submit)
app.add_typer(jobs.app, name="jobs")
app.add_typer(endpoints.app, name="endpoints")
app.add_typer(add_address_to_group(keys.app), name="keys")
app.add_typer(add_address_to_group(runs.app, {"download": Paths(downloaded="out")}), name="runs")
app.command("report")(add_address(report.report, Paths(fetched=("out",), runs="runs")))
app.command("check")(add_address(check.check, Paths(job="config")))
app.command("show", help=check.SHOW_HELP)(check.show)
app.command("schema")(check.schema)
app.command("evaluate")(add_address(evaluate.evaluate, EVALUATE_PATHS))
app.command("curve")(curve.curve)
add_address_to_group(artifacts.app, ARTIFACT_PATHS)
app.add_typer(artifacts.app, name="artifacts")
app.add_typer(add_address_to_group(audit.app), name="audit")
app.command("chat")(chat.chat)
app.command("ui")(ui.ui)
app.command("gc")(gc.gc)
app.command("doctor")(doctor.doctor)
add_runtime_env_to_group(app, without=[ui.ui])  # the console only reads its cluster
add_target_to_group(app)
for group in app.registered_groups:
    group.cls = CommandGroup


@app.command()
def site(
    policy: Annotated[
        str, typer.Argument(metavar="POLICY", help="Policy file: the site's data, hardware and the limits it accepts.")
    ],
) -> None:
    """Join federated learning runs as a site, until Ctrl-C. The data stays on this machine."""
    from lmray.federate.flower.library import import_flower

    import_flower("app")
    from lmray.federate.flower.node import run_supernode

    run_supernode(Path(policy))


@app.command(context_settings={"allow_extra_args": True, "ignore_unknown_options": True})
def bench(
    context: typer.Context,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="train, align, federate, serve, speculation, endpoint, autoscaling, soak, prune, prune-speed, "
            "prune-accuracy, sweep, sweep-grids, preparing, memory, rope, vision, little-data, convert, "
            "convert-parity, contention, console, calibration, embed, decide, defaults, defaults-grids, "
            "submit, sharing, job",
        ),
    ],
) -> None:
    """Run a benchmark; all but `endpoint` need a clone. `lmray bench NAME -- --help` lists its options."""
    from lmray.common.folders import make_folder
    from lmray.config.installation import require_full_install
    from lmray.config.places import cache_root
    from lmray.config.shipped import find_shipped_folder

    require_full_install("lmray bench", instead="")
    folder = find_shipped_folder("benchmarks")
    scripts = (path for path in folder.glob("*.py") if "__main__" in path.read_text(encoding="utf-8"))
    names = sorted(path.stem.replace("_", "-") for path in scripts)
    if name not in names:
        hint = did_you_mean(name, names) or "the others are part of the repository: run this command from a clone"
        raise ConfigError(f"benchmark `{name}`", "does not exist", allowed=", ".join(names) or "none here", hint=hint)
    script = folder / f"{name.replace('-', '_')}.py"
    make_folder(cache_root())  # or the first peer that a benchmark installs would create it
    raise typer.Exit(subprocess.call([sys.executable, str(script), *context.args]))


@app.command()
def demo() -> None:
    """Fine-tune, promote, serve and query a small model, on this machine in a few minutes."""
    from lmray.cli import demo as scenario

    scenario.main()
