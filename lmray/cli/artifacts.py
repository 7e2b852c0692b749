"""`lmray artifacts`: what is kept, which version has which stage, and taking one out."""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.output import AsJson, Yes, ask, clean_stdout, emit, say, table, yaml_text
from lmray.errors import ConfigError
from lmray.units import human_bytes

if TYPE_CHECKING:
    from lmray.artifacts.artifact import Artifact, Artifacts

app = typer.Typer(help="List, promote, export and add trained models.", no_args_is_help=True)
Ref = Annotated[str, typer.Argument(metavar="ARTIFACT", help="NAME, NAME@STAGE or NAME@VERSION.")]
Name = Annotated[str, typer.Argument(metavar="NAME")]
Stage = Annotated[str, typer.Argument(metavar="STAGE", help="candidate, staging or production.")]
StoreFolder = Annotated[
    str | None, typer.Option("--store", help="Folder or URL of the store. Default: $LMRAY_STORE, else ~/.lmray/store.")
]


def _artifacts(store: str | None) -> Artifacts:
    from lmray.artifacts.artifact import Artifacts
    from lmray.storage.store import open_store

    return Artifacts(open_store(store))


@app.command("list")
def list_(store: StoreFolder = None, as_json: AsJson = False) -> None:
    """List every version of every artifact, oldest first."""
    kept = _artifacts(store)
    rows = [_facts(artifact, kept.stages(name)) for name in kept.names() for artifact in kept.versions(name)]
    head = ("artifact", "kind", "stages", "base", "size", "created")
    text = table(head, [[row[key] for key in head] for row in rows]) if rows else "nothing is kept yet"
    emit({"artifacts": rows}, text, as_json=as_json)


@app.command()
def show(artifact: Ref, store: StoreFolder = None, as_json: AsJson = False) -> None:
    """Show a version, its metrics and the history of its stages."""
    from lmray.artifacts.evaluations import Evaluations

    kept = _artifacts(store)
    found = kept.find(artifact)
    value = found.facts() | {"stages": kept.stages(found.name), "log": kept.log(found.name)}
    if evaluations := [asdict(one) for one in Evaluations(kept.store).of(found.name) if one.version == found.ref]:
        value["evaluations"] = evaluations
    emit(value, yaml_text({**value, "parents": list(found.parents)}), as_json=as_json)


@app.command()
def add(
    source: Annotated[
        str, typer.Argument(metavar="FOLDER|hf:OWNER/NAME[@REVISION]", help="An adapter in PEFT's layout, or a model.")
    ],
    name: Annotated[str, typer.Option(help="Name that it gets.")],
    base: Annotated[
        str | None,
        typer.Option(help="Model that an adapter was trained on: folder, Hub id or a name. Default: as its files say."),
    ] = None,
    stage: Annotated[str | None, typer.Option(help="Promote it to candidate, staging or production.")] = None,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Add a model or adapter that another program made. Checks it against its base first."""
    from lmray.artifacts.artifact import check_stage
    from lmray.models.importing.add import add as take
    from lmray.models.importing.folder import Asked
    from lmray.models.loading.adapter_folder import read_adapter_folder

    if stage is not None:
        check_stage(stage)
    more = [word for sign, value in (("--stage", stage), ("--store", store)) if value for word in (sign, value)]
    kept = _artifacts(store)
    with clean_stdout(as_json):
        added = take(kept, Asked(source, name, base, tuple(more)), check_served=read_adapter_folder)
    if stage is not None:
        kept.promote(added.artifact.ref, stage)
    for note in added.notes:
        say(f"note: {note}")
    facts = _facts(added.artifact, kept.stages(name)) | {"notes": list(added.notes)}
    of = f", an adapter of {facts['base']}" if added.artifact.kind == "adapter" else ", a whole model"
    at = f", now {name}@{stage}" if stage else ""
    emit(facts, f"{added.artifact.ref}{of}{at}", as_json=as_json)


@app.command()
def verify(artifact: Ref, store: StoreFolder = None, as_json: AsJson = False) -> None:
    """Check that the files of a version are unchanged."""
    kept = _artifacts(store)
    found = kept.find(artifact)
    kept.verify(found)
    files = f"{len(found.files)} files, {human_bytes(found.num_bytes)}"
    emit({"artifact": found.ref, "verified": True}, f"{found.ref}: {files}, all as they were kept", as_json=as_json)


@app.command()
def promote(
    artifact: Ref,
    stage: Stage,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Give a version a stage. Endpoints that serve the stage follow."""
    found = _artifacts(store).promote(artifact, stage)
    emit({"artifact": found.ref, "stage": stage}, f"{found.name}@{stage} is now {found.ref}", as_json=as_json)


@app.command()
def rollback(
    name: Name,
    stage: Stage,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Give a stage back to the version that had it before."""
    found = _artifacts(store).rollback(name, stage)
    emit({"artifact": found.ref, "stage": stage}, f"{name}@{stage} is {found.ref} again", as_json=as_json)


@app.command()
def withdraw(
    name: Name,
    stage: Stage,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Take a stage from the version that has it. Endpoints that serve the stage stop serving this name."""
    held = _artifacts(store).withdraw(name, stage)
    text = f"{name}@{stage} was {name}@{held[:12]}, and is nothing now" if held else f"{name}@{stage} is nothing"
    emit({"artifact": f"{name}@{held[:12]}" if held else None, "stage": stage}, text, as_json=as_json)


@app.command()
def remove(
    artifacts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME[@VERSION]",
            help="NAME alone: all its versions that nothing names. Without any: only files that no version lists.",
        ),
    ] = None,
    yes: Yes = False,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Remove versions that no stage, run or other artifact names. Says how much it frees, and asks."""
    from lmray.artifacts.gc import find_removal
    from lmray.artifacts.gc import remove as take

    kept = _artifacts(store)
    found = find_removal(kept, artifacts or ())
    for ref, why in found.staying.items():
        say(f"{ref} stays: {why}")
    for one in found.versions:
        say(f"{one.ref}  {one.kind}, {human_bytes(one.num_bytes)}")
    if found.versions or found.files:
        what = ", ".join(one.ref for one in found.versions) or "files that no version lists"
        ask(f"Remove {what}? It frees {human_bytes(found.num_bytes)}.", yes=yes)
        found = take(kept, found)
    refs = [one.ref for one in found.versions]
    value = {"removed": refs, "staying": dict(found.staying), "files": len(found.files), "bytes": found.num_bytes}
    what = ", ".join(refs) or f"{len(found.files)} files that no version listed"
    emit(value, f"removed {what}, freed {human_bytes(found.num_bytes)}", as_json=as_json)


@app.command()
def export(
    artifact: Ref,
    target: Annotated[
        Path | None, typer.Argument(metavar="FOLDER", help="Folder to write to. It must be new or empty.")
    ] = None,
    format: Annotated[
        str | None,
        typer.Option(
            help="hf or gguf: the whole model; peft: the adapter alone. Default: hf; for an adapter with --push, peft."
        ),
    ] = None,
    dtype: Annotated[str, typer.Option(help="Type of the weights: auto (unchanged), float32 or bfloat16.")] = "auto",
    gguf_type: Annotated[
        str, typer.Option(help="Type of the weights in a GGUF file: auto (unchanged), f32, f16, bf16 or q8_0.")
    ] = "auto",
    push: Annotated[
        str | None,
        typer.Option(metavar="hf:OWNER/NAME", help="Publish it on the Hugging Face Hub instead, with a model card."),
    ] = None,
    private: Annotated[bool, typer.Option("--private", help="With --push: create the repository as private.")] = False,
    store: StoreFolder = None,
    as_json: AsJson = False,
) -> None:
    """Write an artifact for other programs, to a folder or to the Hub."""
    if (target is None) == (push is None):
        found = "nowhere to write to" if push is None else "both a folder and --push"
        raise ConfigError("lmray artifacts export", found, allowed="FOLDER, or --push hf:OWNER/NAME")
    if private and push is None:
        raise ConfigError("--private", "is for what is published", hint="add `--push hf:OWNER/NAME`")
    kept = _artifacts(store)
    found = kept.find(artifact)
    how: dict[str, Any] = {"dtype": dtype, "gguf_type": gguf_type}
    if push is not None:
        from lmray.metrics.display import shown
        from lmray.models.exporting.publish import publish

        say(f"publishing {found.ref} as {push}")
        with clean_stdout(True), shown() as progress:
            url = publish(kept, found, push, format, private=private, **how, progress=progress)
        emit({"artifact": found.ref, "repository": push, "url": url}, url, as_json=as_json)
        return
    from lmray.metrics.display import shown
    from lmray.models.exporting.export import export as write

    assert target is not None
    say(f"writing {found.ref} as {format or 'hf'} to {target}")
    with shown() as progress:
        write(kept, found, target, format or "hf", **how, progress=progress)
    emit({"artifact": found.ref, "folder": str(target), "format": format or "hf"}, str(target), as_json=as_json)


def _facts(artifact: Artifact, stages: dict[str, str]) -> dict[str, Any]:
    return {
        "artifact": artifact.ref,
        "kind": artifact.kind,
        "stages": ",".join(stage for stage, version in stages.items() if version == artifact.id) or "-",
        "base": artifact.base.get("source", "-"),
        "size": human_bytes(artifact.num_bytes),
        "created": time.strftime("%Y-%m-%d %H:%M", time.localtime(artifact.created)),
        "metrics": dict(artifact.metrics),
    }
