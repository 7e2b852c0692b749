"""The layout of `--help`: whole descriptions, and the top-level commands in the order of the work."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

EXAMPLE = (
    "lmray new train tickets.csv > job.yaml",
    "lmray run job.yaml",
    "lmray new serve > serve.yaml && lmray run serve.yaml",
)
SECTIONS = {
    "Get started": {
        "new": "Write a training, sweep or serving job for your data.",
        "check": "Validate a job, and print its plan, memory and time.",
        "run": "Run a job: train, sweep, evaluate, generate or serve.",
        "demo": "Fine-tune, serve and query a small model in a few minutes.",
    },
    "Work on a cluster": {
        "connect": "Check a cluster, and save it for the commands that follow.",
        "submit": "Send a job to the cluster's queue.",
        "jobs": "List, follow, stop and resume jobs.",
    },
    "Judge the result": {
        "runs": "List, show, download and remove runs.",
        "report": "Write a run's report, or compare several runs.",
        "evaluate": "Score and compare models, or have people review them.",
        "curve": "Find out whether more data would help.",
        "chat": "Talk to a model or an endpoint.",
        "ui": "Open the web console.",
    },
    "Release and serve": {
        "artifacts": "List, promote, roll back, import and export models.",
        "endpoints": "List, check, update and stop endpoints.",
        "keys": "Create, list and revoke API keys.",
        "audit": "Show who changed what, and the usage of each key.",
    },
    "Maintain": {
        "doctor": "Check the installation, hardware, cluster and store.",
        "gc": "Show what fills the store and the cache, and free space.",
    },
    "More": {
        "show": "Show a job with all its defaults, or list the components.",
        "schema": "Print the JSON schema of a job kind, for editors.",
        "site": "Join federated learning as a site; the data stays here.",
        "bench": "Run a benchmark.",
    },
}
"""Each top-level command with a description that fits one line of 80 columns. Its own `--help` says more."""


# Typer's context and formatter are Click's in older releases and private classes in newer ones, hence `Any`.
class CommandGroup(TyperGroup):
    """A group that describes each command by its first sentence, which Typer would cut off at the end of the line."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        rows = []
        for name, command in self.commands.items():
            if not command.hidden:
                sentence = " ".join((command.help or "").split()).partition(". ")[0]
                rows.append((name, sentence.removesuffix(".") + "."))
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class RootGroup(TyperGroup):
    """`lmray` itself: an example, the commands of `SECTIONS`, and then the options."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        with formatter.section("Example, from a file to an endpoint"):
            for line in EXAMPLE:
                formatter.write(f"  {line}\n")

        width = max(len(name) for commands in SECTIONS.values() for name in commands)
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in commands.items()])
        super().format_options(ctx, formatter)

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Typer calls this after the options, where the commands have already been listed."""
        formatter.write_paragraph()
        formatter.write_text("`lmray COMMAND --help` describes a command and its options.")
