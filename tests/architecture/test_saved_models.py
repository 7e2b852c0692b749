"""Stored models are described by `SavedModel` and loaded by `OpenedModel`, so that no caller forgets a setting."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Mapping

import pytest

from tests.architecture.source import assert_none, name_of, nodes_of, python_files, tree_of

LOADERS = {"load_model", "load_classifier", "load_gguf", "load_dequantized"}
MODEL_CLASS = re.compile(r"PeftModel|Auto(Peft)?Model\w*|\w+ForCausalLM")
MAY_LOAD = {
    "lmray/models/loading/": "the loaders themselves",
    "lmray/models/exporting/fidelity.py": "keeps quantized weights compressed",
    "lmray/models/exporting/_llm_compressor.py": "runs in an environment without lmray",
    "lmray/components/adapters/_whole.py": "reads a checkpoint",
    "lmray/train/model.py": "builds the trainer's model by its plan",
    "lmray/train/saving/trained.py": "builds the trainer's model again",
    "lmray/testing/": "makes reference models",
}
MAY_READ_RECORD = {
    "lmray/models/saved.py": "the description itself",
    "lmray/result_details.py": "has the kind of a run's result, from which the record is made",
    "lmray/store/artifacts/": "the registry",
    "lmray/models/importing/add.py": "prepares the record",
    "lmray/federate/flower/outbound.py": "filters the record that a site sends",
    "lmray/launcher/removal/references.py": "searches the whole record for references",
    "lmray/api/versions.py": "shows the record",
    "lmray/cli/artifacts.py": "shows the record",
    "lmray/cli/version_text.py": "shows the record",
    "lmray/teams/console/store_routes.py": "shows the record",
}


def loads_weights(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(value=ast.Name(id=owner), attr="from_pretrained"):
            return bool(MODEL_CLASS.fullmatch(owner))
        case ast.Name(id=name) | ast.alias(name=name) | ast.Attribute(attr=name):
            return name in LOADERS
    return False


def reads_record(node: ast.AST) -> bool:
    match node:
        case ast.Compare(left=ast.Attribute(attr="kind"), comparators=[ast.Constant(value="adapter" | "model")]):
            return True
        case ast.Subscript(value=ast.Attribute(attr="base")) | ast.Attribute(ast.Attribute(attr="base"), "get"):
            return True
        case ast.Attribute(value=ast.Name(id="artifact" | "version"), attr="base"):
            return True
    return False


@pytest.mark.parametrize(("rule", "allowed"), [(loads_weights, MAY_LOAD), (reads_record, MAY_READ_RECORD)])
def test_only_listed_modules_bypass_the_saved_model(rule: Callable[[ast.AST], bool], allowed: Mapping[str, str]):
    found = [
        f"{name_of(path)}:{node.lineno}"
        for path in python_files("lmray")
        for node in filter(rule, nodes_of(tree_of(path)))
    ]
    assert_none((place for place in found if not place.startswith(tuple(allowed))), "use SavedModel or OpenedModel")

    unused = (prefix for prefix in allowed if not any(place.startswith(prefix) for place in found))
    assert_none(unused, "remove these exceptions")
