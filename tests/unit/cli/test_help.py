"""The layout of `--help`."""

from __future__ import annotations

import typer

from lmray.cli.app import app
from lmray.cli.help import EXAMPLE, SECTIONS


def test_help_has_an_example_and_then_every_command_on_one_line(cli, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    lines = [" ".join(line.split()) for line in cli("--help").out.splitlines()]
    described = {name: text for commands in SECTIONS.values() for name, text in commands.items()}
    commands = vars(typer.main.get_command(app))["commands"]
    assert described.keys() == {name for name, command in commands.items() if not command.hidden}

    positions = [lines.index(line) for line in (*EXAMPLE, *(f"{name} {text}" for name, text in described.items()))]
    assert positions == sorted(positions)


def test_a_group_cuts_off_no_description(cli):
    text = " ".join(cli("artifacts", "--help").out.split())
    assert "oldest first, with their owners, main scores and endpoints." in text
    assert "..." not in text.partition("Commands:")[2]
