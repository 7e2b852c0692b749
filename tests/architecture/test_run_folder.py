"""`RunFolder` alone spells the names of a run's files, and the types of `result_details` the keys of its result."""

from __future__ import annotations

import ast
import re

from lmray.store.run_folder import RunFolder
from tests.architecture.source import assert_none, name_of, nodes_of, python_files, tree_of

# The upgrade reads what earlier releases wrote, whatever the names are today.
EXEMPT = ("lmray/store/run_folder.py", "lmray/store/upgrade/")

# These name a user's job file, or the copy of one that belongs to a submission and not to a run.
OTHER_JOB_FILES = (
    "lmray/cli/new.py",
    "lmray/config/reader.py",
    "lmray/launcher/job_files.py",
    "lmray/on_ray/serve/",
    "lmray/teams/programs/draft.py",
)


def test_no_other_module_spells_the_name_of_a_runs_file():
    names = {value for key, value in vars(RunFolder).items() if key.isupper()}
    assert "result.json" in names

    odd = []
    for path in python_files("lmray"):
        if name_of(path).startswith(EXEMPT):
            continue
        owned = names - {RunFolder.JOB} if name_of(path).startswith(OTHER_JOB_FILES) else names
        for node in nodes_of(tree_of(path)):
            if isinstance(node, ast.Constant) and str(node.value).rpartition("/")[2] in owned:
                odd.append(f"{name_of(path)}: line {node.lineno}: {node.value}")
    assert_none(odd, "hint: use the name in `lmray.store.run_folder.RunFolder`")


def test_the_details_of_a_result_are_read_through_their_types():
    odd = []
    for path in python_files("lmray"):
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
            if re.search(r'result\.details(\[|\.get\()|in result\.details|"details", \{\}\)\.get', line):
                odd.append(f"{name_of(path)}: line {number}")
    assert_none(odd, "hint: use a type of `lmray.result_details`")
