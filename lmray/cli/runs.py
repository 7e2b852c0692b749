"""`lmray runs`: what ran in a store, and removing what nobody needs."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreFolder
from lmray.cli.output import AsJson, Yes, ask, emit, say, table, yaml_text
from lmray.errors import CapacityError
from lmray.units import human_bytes

if TYPE_CHECKING:
    from lmray.runs.listing import RunFacts

app = typer.Typer(help="List, show and remove the runs of a store.", no_args_is_help=True)
HEAD = ("name", "kind", "state", "step", "loss", "size", "when")


@app.command("list")
def list_(store: StoreFolder = None, as_json: AsJson = False) -> None:
    """List every run, the one that wrote last at the end."""
    from lmray.runs.listing import list_runs
    from lmray.storage.store import open_store

    found = list_runs(open_store(store))
    text = table(HEAD, [[_words(run)[key] for key in HEAD] for run in found]) if found else "nothing ran there yet"
    emit({"runs": [_facts(run) for run in found]}, text, as_json=as_json)


@app.command()
def show(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Name of a run.")],
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Show how far a run came, its metrics and the artifact it kept."""
    from lmray.runs.listing import find_run
    from lmray.storage.store import open_store

    opened = open_store(store)
    found = find_run(opened, run)
    value = _facts(found) | {"place": f"{opened.place}/runs/{found.name}"}
    shown = {**value, "size": human_bytes(found.num_bytes), "when": _words(found)["when"]}
    for key in ("bytes", "time"):
        del shown[key]
    emit(value, yaml_text(shown), as_json=as_json)


@app.command()
def remove(
    runs: Annotated[list[str], typer.Argument(metavar="RUN ...", help="Names of runs.")],
    yes: Yes = False,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Remove runs with their checkpoints. Says how much it frees, and asks. Artifacts that they kept stay."""
    from lmray.runs.listing import find_run, remove_run
    from lmray.storage.store import open_store

    opened = open_store(store)
    found = [find_run(opened, name) for name in dict.fromkeys(runs)]
    if running := [run.name for run in found if run.state == "running"]:
        hint = "stop it first: Ctrl-C where it runs, or `lmray jobs stop ID`"
        raise CapacityError(f"run `{running[0]}`", "is running", hint=hint)
    for run in found:
        words = _words(run)
        kept = f"; artifact {run.artifact} stays" if run.artifact else ""
        lost = "; it cannot go on afterwards" if run.state in ("unfinished", "stopped") else ""
        say(f"{run.name}  {words['kind']}, {run.state}, {words['size']}{kept}{lost}")
    names, total = [run.name for run in found], sum(run.num_bytes for run in found)
    ask(f"Remove {', '.join(names)}? It frees {human_bytes(total)}.", yes=yes)
    for name in names:
        remove_run(opened, name)
    emit({"removed": names, "bytes": total}, f"removed {', '.join(names)}, freed {human_bytes(total)}", as_json=as_json)


def _facts(run: RunFacts) -> dict[str, Any]:
    """As JSON types."""
    facts = asdict(run)
    return {"bytes" if key == "num_bytes" else key: value for key, value in facts.items()}


def _words(run: RunFacts) -> dict[str, str]:
    """The cells of its row."""
    return {
        "name": run.name,
        "kind": run.kind or "-",
        "state": run.state,
        "step": "-" if run.step is None else str(run.step),
        "loss": "-" if run.loss is None else f"{run.loss:.4f}",
        "size": human_bytes(run.num_bytes),
        "when": time.strftime("%Y-%m-%d %H:%M", time.localtime(run.time)) if run.time else "-",
    }
