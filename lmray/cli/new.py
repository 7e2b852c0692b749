"""`lmray new`: a short job file for one's own data or artifacts. The file goes to stdout, what was found to stderr."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.output import clean_stdout, say

if TYPE_CHECKING:
    from lmray.config.writer import Draft

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
app = typer.Typer(no_args_is_help=True, help="Write a job file for your own data or artifacts.")
Named = Annotated[
    str | None, typer.Option("--name", help="Name of the run and its artifact. Default: that of the data.")
]


@app.command()
def train(
    data: Annotated[list[str], typer.Argument(metavar="DATA...", help="Files, folders, URLs or hf:OWNER/NAME.")],
    model: Annotated[
        str, typer.Option(help="Model to train: an id of the Hugging Face Hub, or a folder.")
    ] = DEFAULT_MODEL,
    name: Named = None,
) -> None:
    """Write a job that trains on your data.

    Example: lmray new train faq.csv > job.yaml"""
    with clean_stdout(True):
        from lmray.train.scaffold import draft_train, name_of

        draft = draft_train(data, model=model, name=name or name_of(data[0]))
    _show(draft, "job.yaml")


@app.command()
def serve(
    artifacts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ARTIFACT...]", help="NAME or NAME@STAGE. Default: all artifacts of the model trained last."
        ),
    ] = None,
    name: Annotated[str, typer.Option("--name", help="Name of the endpoint.")] = "endpoint",
) -> None:
    """Write a job that serves your artifacts.

    Example: lmray new serve faq > serve.yaml"""
    with clean_stdout(True):
        from lmray.serve.scaffold import draft_serve

        draft = draft_serve(artifacts or (), name=name)
    _show(draft, "serve.yaml")


def _show(draft: Draft, usual: str) -> None:
    for line in draft.found:
        say(line)
    file = written_to()
    first = "" if file else f"write this to a file with `> {usual}`, then "
    say(f"next       {first}lmray check {file or usual}, then lmray run {file or usual}")
    print(draft.text, end="", flush=True)


def written_to() -> str | None:
    """The file that stdout goes to, as somebody here would type it. None for a terminal or a pipe, and on systems that
    do not tell."""
    found = Path("/proc/self/fd/1").resolve()
    return shlex.quote(os.path.relpath(found)) if found.is_file() else None
