"""`lmray artifacts`: the commands of the model registry."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.output import (
    AsJson,
    TrustRemoteCode,
    Yes,
    clean_stdout,
    confirm_removal,
    emit,
    format_table,
    print_stderr,
)
from lmray.cli.owners import confirm_promotion
from lmray.cli.targets import print_store
from lmray.common.units import human_bytes
from lmray.errors import ConfigError

if TYPE_CHECKING:
    from lmray.serve.promotion import PromotionResult
    from lmray.store.artifacts.artifact import Artifacts

COLUMNS = ("artifact", "kind", "stages", "base", "size", "created", "owner", "score", "rows", "endpoints")
app = typer.Typer(help="Model registry: list, promote, export and import models and adapters.", no_args_is_help=True)
ArtifactArgument = Annotated[str, typer.Argument(metavar="ARTIFACT", help="NAME, NAME@STAGE or NAME@VERSION.")]
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of an artifact.")]
StageArgument = Annotated[str, typer.Argument(metavar="STAGE", help="candidate, staging or production.")]
StoreOption = Annotated[
    str | None, typer.Option("--store", help="Folder or URL of the store. Default: $LMRAY_STORE, else ~/.lmray/store.")
]


def _open_registry(store: str | None) -> Artifacts:
    from lmray.store.artifacts.artifact import Artifacts
    from lmray.store.storage.store import open_store

    return Artifacts(open_store(store))


@app.command("list")
def list_(
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="Name of an artifact. Default: all.")] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """List the versions of artifacts, oldest first, with their owners, main scores and endpoints."""
    from lmray.api.versions import summarize_versions
    from lmray.store.artifacts.overview import MainScore
    from lmray.store.audit.owners import format_owner

    entries = summarize_versions(_open_registry(store), name)
    lines = []
    for entry in entries:
        score = MainScore(**entry["score"]) if entry["score"] else None
        cells = entry | {"owner": format_owner(entry["owner"]), "score": score}
        if entry["decides"]:
            cells["kind"] = f"{entry['kind']},decides"
        cells["rows"] = score.digest[:6] if score and score.digest else None
        cells["endpoints"] = "?" if entry["endpoints"] is None else ",".join(entry["endpoints"])
        lines.append([cells[column] or "-" for column in COLUMNS])

    text = format_table(COLUMNS, lines) if entries else "no artifacts yet"
    if not entries:
        print_store(store)
    emit({"artifacts": entries}, text, as_json=as_json)


@app.command()
def show(artifact: ArtifactArgument, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Show a version: its stages, what gates have said of it, its scores, its origin and its history."""
    from lmray.cli.version_text import format_version, read_version_facts

    registry = _open_registry(store)
    facts = read_version_facts(registry, registry.find(artifact))
    text = "" if as_json else format_version(registry, facts)
    emit(facts.to_json(), text, as_json=as_json)


@app.command()
def add(
    source: Annotated[
        str,
        typer.Argument(
            metavar="FOLDER|hf:OWNER/NAME[@REVISION]",
            help="An adapter in PEFT format, or a full model, also an embedder or a reranker.",
        ),
    ],
    name: Annotated[str, typer.Option(help="Name to register it under.")],
    base: Annotated[
        str | None, typer.Option(help="Base model of an adapter: a folder, Hub id or name. Default: from its config.")
    ] = None,
    stage: Annotated[str | None, typer.Option(help="Promote it to candidate, staging or production.")] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Import an external model or adapter. An adapter is first checked against its base model."""
    from lmray.api.versions import summarize_version
    from lmray.models.importing.add import import_artifact
    from lmray.models.importing.folder import ImportRequest
    from lmray.models.loading.adapter_folder import read_adapter_folder
    from lmray.models.pooling.spec import LABELS
    from lmray.serve.promotion import promote_version, suggest_force
    from lmray.store.artifacts.artifact import check_stage

    if stage is not None:
        check_stage(stage)
    options = [word for flag, value in (("--stage", stage), ("--store", store)) if value for word in (flag, value)]
    registry = _open_registry(store)
    request = ImportRequest(source, name, base, tuple(options))
    with clean_stdout(as_json):
        added = import_artifact(registry, request, check_served=read_adapter_folder)
    if stage is not None:
        hint = f"it is registered; {suggest_force(added.artifact.ref, store)}"
        _print_promotion(promote_version(registry, added.artifact.ref, stage, hint=hint))
    for note in added.notes:
        print_stderr(f"note: {note}")
    summary = summarize_version(added.artifact, registry.stages(name)) | {"notes": list(added.notes)}
    kind_text = f", an adapter of {summary['base']}" if added.artifact.kind == "adapter" else ", a full model"
    if added.pooling is not None:
        kind_text = f", {LABELS[added.pooling]}"
        if summary["decides"]:
            kind_text += " that decides"
    stage_text = f", now {name}@{stage}" if stage else ""
    emit(summary, f"{added.artifact.ref}{kind_text}{stage_text}", as_json=as_json)


@app.command()
def verify(artifact: ArtifactArgument, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Verify the checksums of a version's files."""
    registry = _open_registry(store)
    version = registry.find(artifact)
    registry.verify(version)
    files = f"{len(version.files)} files, {human_bytes(version.num_bytes)}"
    emit({"artifact": version.ref, "verified": True}, f"{version.ref}: {files}, all unchanged", as_json=as_json)


@app.command()
def promote(
    artifact: ArtifactArgument,
    stage: StageArgument,
    store: StoreOption = None,
    as_json: AsJson = False,
    yes: Yes = False,
    force: Annotated[
        bool,
        typer.Option("--force", help="Promote a version that is refused for production. The audit log records it."),
    ] = False,
) -> None:
    """Assign a stage to a version. Endpoints that serve the stage switch to it.

    Production refuses a version that has failed a gate or its check, or whose scores speak against it.
    """
    from lmray.serve.promotion import FORCE_HINT, promote_version

    registry = _open_registry(store)
    artifact = confirm_promotion(registry, artifact, stage, yes=yes, force=force)
    promoted = promote_version(registry, artifact, stage, force=force, hint=FORCE_HINT)
    _print_promotion(promoted)
    version = promoted.version
    value = {"artifact": version.ref, "stage": stage} | promoted.to_json()
    emit(value, f"{version.name}@{stage} is now {version.ref}", as_json=as_json)


@app.command()
def rollback(name: NameArgument, stage: StageArgument, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Roll a stage back to its previous version."""
    from lmray.serve.promotion import roll_back_stage

    restored = roll_back_stage(_open_registry(store), name, stage)
    _print_promotion(restored)
    version = restored.version
    value = {"artifact": version.ref, "stage": stage} | restored.to_json()
    emit(value, f"{name}@{stage} is {version.ref} again", as_json=as_json)


@app.command()
def withdraw(name: NameArgument, stage: StageArgument, store: StoreOption = None, as_json: AsJson = False) -> None:
    """Unassign a stage. Endpoints stop serving an adapter of the stage; a model with its own replicas stays."""
    previous = _open_registry(store).withdraw(name, stage)
    ref = f"{name}@{previous[:12]}" if previous else None
    text = f"{name}@{stage} was {ref}, and is now unassigned" if ref else f"{name}@{stage} is unassigned"
    emit({"artifact": ref, "stage": stage}, text, as_json=as_json)


@app.command()
def remove(
    artifacts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NAME[@VERSION]",
            help="NAME alone: all its unreferenced versions. No argument: only files that no version lists.",
        ),
    ] = None,
    yes: Yes = False,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Remove versions that no stage, endpoint, job, run or other artifact needs. Shows their size and asks first."""
    from lmray.launcher.removal.artifacts import plan_removal
    from lmray.launcher.removal.artifacts import remove as apply_removal

    registry = _open_registry(store)
    removal = plan_removal(registry, artifacts or ())
    for ref, reason in removal.retained.items():
        print_stderr(f"{ref} is not removed: {reason}")
    for version in removal.versions:
        print_stderr(f"{version.ref}  {version.kind}, {human_bytes(version.num_bytes)}")
    if removal.versions or removal.files:
        listed = ", ".join(version.ref for version in removal.versions) or "files that no version lists"
        confirm_removal(f"Remove {listed}? It frees {human_bytes(removal.num_bytes)}.", yes=yes)
        removal = apply_removal(registry, removal)
    refs = [version.ref for version in removal.versions]
    value = {"removed": refs, "staying": dict(removal.retained)}
    value |= {"files": len(removal.files), "bytes": removal.num_bytes}
    listed = ", ".join(refs) or f"{len(removal.files)} files that no version listed"
    emit(value, f"removed {listed}, freed {human_bytes(removal.num_bytes)}", as_json=as_json)


@app.command()
def export(
    artifact: ArtifactArgument,
    target: Annotated[
        Path | None,
        typer.Argument(
            metavar="FOLDER",
            help="Folder to write to. It must be new or empty. From a cluster, a relative one is downloaded, "
            "up to 8 GiB, and an absolute one is the cluster's, unless you add --download.",
        ),
    ] = None,
    format: Annotated[
        str | None,
        typer.Option(
            help="hf or gguf: the merged model; peft or gguf-lora: only the adapter. "
            "Default: hf; for an adapter with --push, peft."
        ),
    ] = None,
    dtype: Annotated[
        str, typer.Option(help="Weight dtype: float32, bfloat16, or auto: unchanged, unless a merge needs float32.")
    ] = "auto",
    gguf_type: Annotated[
        str, typer.Option(help="Weight type of a GGUF file: auto (unchanged), f32, f16, bf16, q8_0 or q4_k_m.")
    ] = "auto",
    quantize: Annotated[
        str | None, typer.Option(help="fp8, w8a8 or w4a16: compressed-tensors, for vLLM. Or a GGUF type, like q4_k_m.")
    ] = None,
    job: Annotated[
        Path | None, typer.Option(help="The job on whose data --quantize calibrates. Default: the artifact's own.")
    ] = None,
    compare: Annotated[
        bool,
        typer.Option(help="Compare a quantized model with the original, and refuse one that is far from it."),
    ] = True,
    push: Annotated[
        str | None,
        typer.Option(metavar="hf:OWNER/NAME", help="Push to the Hugging Face Hub instead, with a model card."),
    ] = None,
    public: Annotated[
        bool | None,
        typer.Option(
            "--public/--private",
            help="With --push: create a public repository, or push to one. Default: only a private one.",
        ),
    ] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
    trust_remote_code: TrustRemoteCode = False,
    with_system_message: Annotated[
        bool,
        typer.Option("--with-system-message", help="With --push: also upload the system message of the training rows."),
    ] = False,
    download: Annotated[
        bool, typer.Option("--download", help="From a cluster: write FOLDER on this machine, whatever its path.")
    ] = False,
) -> None:
    """Export an artifact to a folder or to the Hugging Face Hub."""
    if (target is None) == (push is None):
        problem = "no destination is given" if push is None else "both a folder and --push are given"
        raise ConfigError("lmray artifacts export", problem, allowed="FOLDER, or --push hf:OWNER/NAME")
    if public is not None and push is None:
        flag = "--public" if public else "--private"
        raise ConfigError(flag, "applies only with --push", hint="add `--push hf:OWNER/NAME`")
    if with_system_message and push is None:
        raise ConfigError("--with-system-message", "applies only with --push", hint="a folder always has the message")
    if download and push is not None:
        raise ConfigError("--download", "applies only with a folder", hint="leave it out, or replace --push by FOLDER")
    from lmray.api.runner.downloads import DOWNLOAD
    from lmray.api.runner.export import ExportOptions, export_for_download, export_to_folder, export_to_hub

    options = ExportOptions(
        format=format,
        dtype=dtype,
        gguf_type=gguf_type,
        quantize=quantize,
        job=job,
        compare=compare,
        trust_remote_code=trust_remote_code,
    )
    registry = _open_registry(store)
    version = registry.find(artifact)
    if push is not None:
        with clean_stdout(True):
            url = export_to_hub(
                registry, version, push, options, public=bool(public), with_system_message=with_system_message
            )
        emit({"artifact": version.ref, "repository": push, "url": url}, url, as_json=as_json)
        return

    assert target is not None
    if (to_client := DOWNLOAD.get()) is not None:
        value = export_for_download(registry, version, to_client, options) | {"folder": str(target)}
    else:
        value = export_to_folder(registry, version, target, options)
    emit(value, str(target), as_json=as_json)


def _print_promotion(promoted: PromotionResult) -> None:
    if promoted.scores is not None:
        print_stderr(str(promoted.scores))
    for warning in promoted.warnings:
        print_stderr(f"warning: {warning}")
