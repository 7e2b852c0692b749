"""The generated pages are complete: every job field, command, option and public name has a description."""

from __future__ import annotations

import inspect
import re
from importlib import import_module

import pytest

import lmray
import lmray.plugins
from lmray.component_types import PLUGIN_TYPES
from lmray.config import Config
from tests.architecture.advanced_fields import ADVANCED_FIELDS
from tests.architecture.cli_page import list_parameters, needs_argument_help, walk_commands
from tests.architecture.generated import FieldTable, read_table, read_tables, render_fields
from tests.architecture.markup import render_table
from tests.architecture.python_page import PUBLIC_NAMES, render_docstring, render_members, render_python
from tests.architecture.source import ROOT, assert_none


def list_tables() -> list[FieldTable]:
    return [table for tables in read_tables().values() for table in tables]


def list_undescribed(table: FieldTable) -> list[str]:
    return [f"{table.heading}: {row.name}" for row in table.rows if not row.meaning]


def test_every_job_field_has_a_description():
    assert_none((odd for table in list_tables() for odd in list_undescribed(table)), "hint: a string below the field")


class Example(Config):
    described: int = 1
    """What it is."""
    missing_s: int = 2


def test_the_rule_sees_a_field_without_a_description():
    assert list_undescribed(read_table("example", Example.model_json_schema(), {}, {})) == ["example: missing_s"]


def test_advanced_fields_exist_and_are_optional():
    optional = {table.heading: {row.name for row in table.rows if row.default != "required"} for table in list_tables()}
    odd = {heading: names - optional.get(heading, set()) for heading, names in ADVANCED_FIELDS.items()}
    assert_none(f"{heading}: {sorted(names)}" for heading, names in odd.items() if names)


def test_advanced_fields_stand_in_a_second_table():
    text = render_fields(read_table("AdapterCache section", Example.model_json_schema(), {}, {}))
    usual, advanced = text.split("Rarely needed:")
    assert "`described`" in usual and "`missing_s`" not in usual
    assert "`missing_s`" in advanced and "`described`" not in advanced


@needs_argument_help
def test_every_command_and_option_has_help():
    commands = dict(walk_commands())
    assert "lmray artifacts promote" in commands
    assert_none(path for path, command in commands.items() if not command.help)
    assert_none(
        f"{path}: {one.name}" for path, command in commands.items() for one in list_parameters(command) if not one.help
    )


def test_every_public_name_has_a_docstring():
    names = [(module, name) for module, listed in PUBLIC_NAMES.items() for name in listed]
    assert_none(pair for pair in names if not inspect.getdoc(getattr(import_module(pair[0]), pair[1])))


def test_every_name_of_the_package_is_on_the_page():
    page = render_python()
    assert_none(name for name in lmray.__all__ if not re.search(rf"(lmray\.|\[`){name}\b", page))


def test_every_base_class_lists_the_members_that_a_plugin_must_write():
    listed = PUBLIC_NAMES["lmray.plugins"]
    bases = [kind.base.rpartition(".")[2] for kind in PLUGIN_TYPES.values()]
    for name in [*bases, "PreferenceMethod"]:
        assert getattr(lmray.plugins, name).__abstractmethods__ <= set(listed[name].split()), name


def test_a_callback_lists_all_its_hooks():
    hooks = {name for name in dir(lmray.plugins.Callback) if name.startswith("on_")}
    assert hooks <= set(PUBLIC_NAMES["lmray.plugins"]["Callback"].split())


def test_the_guides_import_only_public_names():
    page = render_python()
    imported = []
    for path in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]:
        for module, names in re.findall(r"^from (lmray[\w.]*) import (.+)", path.read_text(encoding="utf-8"), re.M):
            imported += [f"{module}.{name}" for name in names.split(", ")]
    assert "lmray.plugins.Method" in imported
    assert_none(name for name in imported if f"### {name}\n" not in page)


def test_a_class_shows_only_its_listed_members_also_if_they_are_inherited():
    below_heading = render_python().partition("### lmray.SubmittedJob\n")[2]
    entry = below_heading.partition("\n## ")[0]
    assert "- `logs() -> str`" in entry
    assert "read_record" not in entry


WITH_SECTIONS = """Loads a job.

Args:
    path: A file, such as
        this: `job.yaml`.
    *overrides: Changes.
Returns:
    The job: a
    frozen value.

Raises:
    ConfigError: The job is invalid.

For example:

    load("job.yaml")"""


def test_sections_of_a_docstring_become_lists_and_paragraphs():
    assert render_docstring(WITH_SECTIONS) == [
        "Loads a job.",
        "**Args:**",
        "- `path`: A file, such as this: `job.yaml`.\n- `*overrides`: Changes.",
        "**Returns:** The job: a frozen value.",
        "**Raises:**",
        "- `ConfigError`: The job is invalid.",
        "For example:",
        '```text\nload("job.yaml")\n```',
    ]


def test_an_entry_without_a_name_is_refused():
    with pytest.raises(ValueError, match="or a folder"):
        render_docstring("Loads.\n\nArgs:\n    path: A file\n    or a folder.")


def test_a_method_with_sections_stands_below_the_list_of_members():
    members = [("load(path)", WITH_SECTIONS), ("mode: str", "The mode.\n\n- `min`: lower\n  is better.")]
    items, *below = render_members(members)
    assert items.splitlines() == ["- `mode: str`: The mode.", "    - `min`: lower is better."]
    assert below == ["#### load", "```text\nload(path)\n```", *render_docstring(WITH_SECTIONS)]


def test_a_cell_shows_markup_as_text():
    table = render_table(["head"], [["a <b> 'c*'\n`<d>|*`"]])
    assert table.splitlines()[-1] == r"| a &lt;b> 'c\*' `<d>\|*` |"
