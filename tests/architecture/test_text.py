"""What no file of the repository may hold: another encoding, a path of one machine, a package index, a pickle."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmray.models.spec import ModelSpec
from tests.architecture.source import assert_none, files, name_of, nodes_of, python_files, text_files, tree_of

MACHINE_PATH = re.compile(r"(?<![\w.~-])/(?:work|home|root|Users|tmp/bash_jobs)/")
PACKAGE_INDEX = re.compile(
    r"pypi\.org|pythonhosted\.org|artifactory|devpi|(?<![\w-])--?(?:extra-)?index-url|--find-links|file://|git\+https?",
    re.I,
)
UNSAFE_LOADS = re.compile(
    r"^(?:torch|pickle|cPickle|cloudpickle|dill|joblib|marshal|shelve)\.(?:loads?|open|Unpickler)$"
    r"|\.unsafe_load$|^(?:eval|exec)$"
)
TEXTS = [path for path in text_files() if path != Path(__file__)]


def odd_in_text(content: bytes) -> Iterator[str]:
    """What a file's `content` may not be or hold."""
    try:
        text = content.decode("utf-8")
    except UnicodeDecodeError as error:
        yield f"not UTF-8: {error}"
        return
    if "\r" in text:
        yield "a carriage return"
    if text and not text.endswith("\n"):
        yield "ends without a line break"
    for pattern in (MACHINE_PATH, PACKAGE_INDEX):
        yield from (f"line {text[: one.start()].count(chr(10)) + 1}: `{one.group()}`" for one in pattern.finditer(text))


def test_text_is_utf8_and_names_no_machine_and_no_package_index():
    assert TEXTS
    assert_none(f"{name_of(path)}: {odd}" for path in TEXTS for odd in odd_in_text(path.read_bytes()))


@pytest.mark.parametrize(
    ("content", "odd"),
    [
        (b"caf\xe9\n", "not UTF-8"),
        (b"one\r\n", "a carriage return"),
        (b"one", "ends without a line break"),
        (b"one\nsee /" + b"home/me\n", "line 2: `/" + "home/`"),
        (b"pip --index" + b"-url x\n", "line 1: `--index" + "-url`"),
    ],
)
def test_the_rule_sees_what_a_text_may_not_hold(content, odd):
    (found,) = odd_in_text(content)
    assert found.startswith(odd)
    assert list(odd_in_text(b"")) == list(odd_in_text("見る /tmp/x\n".encode())) == []


def test_files_of_the_repository_are_small():
    assert [name_of(path) for path in files() if path.stat().st_size > 1_000_000] == []


JOB_SAYS = (
    "trust_remote_code",
    "job.model.trust_remote_code",
    "job.job.model.trust_remote_code",
    "self.job.model.trust_remote_code",
    "train_job.model.trust_remote_code",
    "self.trust_remote_code",
    "args.trust_remote_code",
    "options.trust_remote_code",
    "saved.trust_remote_code",
    "self.saved.trust_remote_code",
)
"""A model's own code is off unless a job or a flag asks for it: what is passed on is that word, never a literal."""


def switches(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """What `node` sets of the switches that let code in: as a keyword, a key, or a parameter's or field's default."""
    names = ("trust_remote_code", "allow_pickle", "shell")
    if isinstance(node, ast.keyword) and node.arg in names:
        yield node.arg, node.value
    if isinstance(node, ast.Dict):
        pairs = zip(node.keys, node.values, strict=True)
        yield from ((key.value, value) for key, value in pairs if isinstance(key, ast.Constant) and key.value in names)
    if isinstance(node, ast.AnnAssign) and node.value and (name := ast.unparse(node.target)) in names:
        yield name, node.value
    if isinstance(node, ast.arguments):
        positional = zip(reversed(node.args), reversed(node.defaults), strict=False)
        pairs = [*positional, *zip(node.kwonlyargs, node.kw_defaults, strict=True)]
        yield from ((arg.arg, default) for arg, default in pairs if arg.arg in names and default is not None)


def test_the_switches_that_let_code_in_are_seen_wherever_they_are_set():
    code = "f(trust_remote_code=True); g(**{'allow_pickle': True})\ndef h(*, trust_remote_code=True): ..."
    code += "\ndef i(path, trust_remote_code=True): ...\nclass J: trust_remote_code: bool = True"
    found = [pair for node in ast.walk(ast.parse(code)) for pair in switches(node)]
    assert sorted(name for name, _ in found) == ["allow_pickle", *["trust_remote_code"] * 4]
    assert ModelSpec.model_fields["trust_remote_code"].default is False


def lets_code_in(tree: ast.Module) -> Iterator[str]:
    """Calls, switches and imports of `tree` that can run what a file holds."""
    for node in nodes_of(tree):
        if isinstance(node, ast.Call) and UNSAFE_LOADS.search(called := ast.unparse(node.func)):
            yield f"line {node.lineno}: {called}; hint: safetensors, JSON"
        for name, value in switches(node):
            off = isinstance(value, ast.Constant) and not value.value
            asked = name == "trust_remote_code" and ast.unparse(value) in JOB_SAYS
            if not (off or asked):
                yield f"line {value.lineno}: {name} must be off"
        if isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
            yield from (f"line {node.lineno}: {name}" for name in names if UNSAFE_LOADS.search(name))


def test_nothing_is_loaded_that_can_run_code():
    files = python_files("lmray", "jobs")
    assert files
    found = [(name_of(path), odd) for path in files for odd in lets_code_in(tree_of(path))]
    # It reads the cluster's key-value store, from which Ray Serve unpickles the same objects; never a file.
    (allowed,) = (one for one in found if one[0] == "lmray/on_ray/serve/records.py")
    assert_none(f"{name}: {odd}" for name, odd in found if (name, odd) != allowed)


def test_the_rule_sees_what_can_run_code():
    code = "torch.load(x)\nfrom pickle import loads\nf(trust_remote_code=True)\ng(trust_remote_code=False)\neval('1')"
    found = [odd.partition(":")[0] for odd in lets_code_in(ast.parse(code))]
    assert sorted(found) == ["line 1", "line 2", "line 3", "line 5"]
