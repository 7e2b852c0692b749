"""The manual's tables have a row for every audit action, batch error code and phase of an endpoint.

The code has no list of these names, so the tests find them in its text.
"""

from __future__ import annotations

import re

from tests.architecture.source import ROOT, assert_none, python_files

COMPOSED_ACTIONS = {
    "adapter": ("load", "prewarm", "unload", "pin", "unpin"),
    "artifact": ("promote", "rollback", "withdraw"),
    "drift": ("reset",),
    "fine_tuning": ("cancel", "pause", "resume"),
    "gate": ("pass", "fail"),
    "job": ("stop", "resume"),
}
"""The verbs, by noun, of the audit actions that the code chooses at run time, which the search does not find."""


def find_names(pattern: str, *folders: str) -> set[str]:
    """Returns what the group of `pattern` matches in the Python files below `folders`. Fails if nothing matches."""
    names = set()
    for path in python_files(*folders):
        source = path.read_text(encoding="utf-8")
        names.update(re.findall(pattern, source))
    assert names, f"the code no longer matches {pattern}"
    return names


def assert_rows_exist(page: str, names: set[str]) -> None:
    """Fails unless each name stands as code in the first column of a table on `page`."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    documented = set()
    for cell in re.findall(r"^\|([^|]+)\|", text, re.MULTILINE):
        documented.update(re.findall(r"`([^`]+)`", cell))
    assert_none(sorted(names - documented), f"hint: add a row to docs/{page}")


def test_every_audit_action_has_a_row():
    call = r"(?:record|record_action|record_in_audit_log|audit|Entry)\(\s*(?:[\w.()]+,\s*)?"
    actions = find_names(call + r'"(\w+\.\w+)"', "lmray")
    actions |= find_names(r'_ACTION = "(\w+\.\w+)"', "lmray/store/audit")
    for noun, verbs in COMPOSED_ACTIONS.items():
        actions.update(f"{noun}.{verb}" for verb in verbs)
    assert_rows_exist("audit.md", actions)


def test_every_batch_error_code_has_a_row():
    codes = find_names(r'(?:line\.refuse|LineError)\(\s*"(\w+)"', "lmray/generate", "lmray/teams")
    codes |= {"batch_cancelled", "batch_failed"}  # composed from the batch's status
    assert_rows_exist("generation.md", codes)


def test_every_phase_of_an_endpoint_has_a_row():
    phases = find_names(r'(?:set|report|find)_phase\([^"\n]*"([a-z ]+)"', "lmray/on_ray", "lmray/serve")
    phases |= find_names(r' = "([a-z ]+)"\n"""The phase ', "lmray/on_ray")
    assert_rows_exist("endpoints.md", phases)
