"""What an import costs, and which libraries a process does without. Cost is counted in modules: clocks differ."""

from __future__ import annotations

import ast
import json
import re
import sys
from collections.abc import Iterator
from functools import cache
from importlib import metadata

import pytest
from packaging.requirements import Requirement

import lmray
from tests.architecture.source import (
    assert_none,
    imported,
    name_of,
    nodes_of,
    project,
    python,
    python_files,
    read_layers,
    tree_of,
)

HEAVY = {"torch", "ray", "transformers", "peft", "numpy", "pandas", "pyarrow", "scipy", "fastapi", "matplotlib"}


def modules_after(statement: str) -> set[str]:
    """Modules that a fresh interpreter holds after `statement` and did not hold before."""
    done = python(f"import sys; before = set(sys.modules); {statement}; print(*sorted(set(sys.modules) - before))")
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def test_import_lmray_costs_next_to_nothing():
    found = modules_after("import lmray")
    assert sorted(found & {*HEAVY, "pydantic", "yaml", "typer"}) == []
    assert {name for name in found if name.startswith("lmray.")} == set()
    assert len(found) < 50, sorted(found)


COMMON = [f"common.{path.stem}" for path in python_files("lmray/common") if path.stem != "__init__"]


@pytest.mark.parametrize("module", ["config", "component_types", "errors", *COMMON])
def test_the_lowest_layers_import_nothing_heavy(module):
    found = modules_after(f"import lmray.{module}")
    assert sorted(found & HEAVY) == []
    assert len(found) < (400 if module == "config" else 120), f"{len(found)} modules for lmray.{module}"


def test_the_types_of_jobs_import_nothing_heavy():
    assert sorted(modules_after("import lmray.job") & HEAVY) == []


def run_light_jobs(*steps: str) -> None:
    done = python("import runpy; runpy.run_module('tests.architecture.light_jobs', run_name='__main__')", *steps)
    assert done.returncode == 0, f"{done.stderr}\nhint: see Imports in CONTRIBUTING.md"


def test_no_component_and_no_config_imports_a_heavy_library():
    run_light_jobs("read")


@pytest.mark.integration
def test_showing_and_submitting_a_job_imports_no_heavy_library():
    run_light_jobs("show", "submit")


@pytest.mark.slow
def test_no_value_of_a_field_imports_a_heavy_library():
    run_light_jobs("vary_components", "vary_sections")


def test_the_rule_sees_a_heavy_import_whose_error_is_caught():
    done = python(
        "import contextlib, sys\n"
        "from tests.architecture.light_jobs import exit_at_heavy_import\n"
        "sys.addaudithook(exit_at_heavy_import)\n"
        "with contextlib.suppress(BaseException): import lmray.models.ops.transfer"
    )
    assert done.returncode == 1
    assert "transfer.py" in done.stderr and "imports torch" in done.stderr


@pytest.mark.integration
def test_a_library_that_scores_or_tracks_is_missed_by_the_check_before_the_run():
    done = python("""
import sys, pytest
sys.modules.update(rouge_score=None, sacrebleu=None, tensorboardX=None)
from lmray.component_types import REWARDS, TASKS, TRACKERS

for component in (TASKS.load("bleu"), TASKS.load("chrf"), TASKS.load("rouge"), TRACKERS.load("tensorboard")):
    with pytest.raises(ModuleNotFoundError):
        component().check()
for metric in ("bleu", "rouge_l"):
    with pytest.raises(ModuleNotFoundError):
        REWARDS.load("text_similarity")(reference="a", evaluation_metric=metric).check(storage=None)
""")
    assert done.returncode == 0, done.stderr


def test_modules_of_the_supervisor_are_light():
    found = modules_after("import lmray.api.runner.select, lmray.launcher.supervisor, lmray.on_ray.jobs.queue")
    assert sorted(found & {*HEAVY, "pydantic"}) == []


def test_the_help_of_the_command_line_brings_in_neither_torch_nor_ray():
    code = (
        "import sys, contextlib, io; sys.argv = ['lmray', '--help']\n"
        "from lmray.cli import main\n"
        "with contextlib.redirect_stdout(io.StringIO()), contextlib.suppress(SystemExit): main()\n"
        "print(*sorted(sys.modules))"
    )
    done = python(code)
    assert done.returncode == 0, done.stderr
    assert sorted(set(done.stdout.split()) & HEAVY) == []


IMPORT_ALL = """
import importlib, json, pkgutil, sys, traceback
import torch
import lmray

sys.modules.update(tenacity=None, webencodings=None, xopen=None)  # a cluster of the previous release lacks them
asked = []

def ask(*_):
    asked.append("".join(traceback.format_stack(limit=12)))
    return False

torch.cuda.is_available = torch.cuda._lazy_init = ask
import lmray.train.program
trains = sorted(sys.modules)

def modules(name):
    yield name  # which is imported by then, where its library is here
    for module in pkgutil.iter_modules(getattr(sys.modules.get(name), "__path__", ())):
        yield from modules(f"{name}.{module.name}")

EXTRAS = {"deepspeed", "bitsandbytes", "flwr"}
there = {module.name for module in pkgutil.iter_modules(lmray.__path__)}
brings_ray = []
for name in (one for layer in sys.argv[1:] if layer in there for one in modules(f"lmray.{layer}")):
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name not in EXTRAS:
            raise
    if "ray" in sys.modules and not brings_ray:
        brings_ray = [name]
import lmray.on_ray.programs.generate, lmray.on_ray.serve.endpoint, lmray.on_ray.tune.driver, lmray.on_ray.train.driver
public = [name for name in lmray.__all__ if getattr(lmray, name, None) is not None]
print(json.dumps({"trains": trains, "brings_ray": brings_ray, "asked": asked, "public": public}))
"""


@pytest.fixture(scope="module")
def everything() -> dict[str, list[str]]:
    """What one process saw that imported the training program, all layers below Ray's, and then Ray's."""
    above = ("__main__", "cli", "api", "on_ray", "testing")
    below = [name for layer in read_layers() for name in layer if name not in above]
    done = python(IMPORT_ALL, *below)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_every_public_name_is_bound_lazily_and_exists(everything):
    assert everything["public"] == lmray.__all__


def test_training_brings_in_no_library_that_only_some_jobs_need(everything):
    assert set(everything["trains"]) & {"datasets", "deepspeed", "lm_eval", "wandb"} == set()


def test_no_layer_below_on_ray_brings_ray_in_while_it_is_imported(everything):
    """What a static graph cannot see: a library on a low layer that imports Ray itself."""
    assert everything["brings_ray"] == [], "the first module that does"


def test_no_import_sets_up_cuda(everything):
    """A process that did is bound to the GPUs it saw then, and cannot fork: Ray says later which are its own."""
    assert everything["asked"] == [], "CUDA is asked"


def imports_of(tree: ast.Module) -> Iterator[str]:
    """Every module that `tree` imports, wherever."""
    return (name for node in nodes_of(tree) for name in imported(node))


def test_scheduling_is_standard_library_only():
    """Ray pickles a policy by value, so whatever it imports must be on every node's Python."""
    paths = set(python_files("lmray/scheduling")) - set(python_files("lmray/scheduling/resources"))
    allowed = {"lmray.scheduling", *(f"lmray.scheduling.{path.stem}" for path in paths)}
    lines = {(name, name_of(path)) for path in paths for name in imports_of(tree_of(path))}
    assert lines
    odd = {
        (name, path)
        for name, path in lines
        if name.partition(".")[0] not in sys.stdlib_module_names and name not in allowed
    }
    assert_none(odd)


providers = cache(metadata.packages_distributions)


def normalize(distribution: str) -> str:
    return re.sub(r"[-_.]+", "-", distribution).lower()


@cache
def declared() -> set[str]:
    """The distributions that pyproject.toml names for users. Pydantic pins its core."""
    extras = project()["project"]["optional-dependencies"]
    lines = [
        *project()["project"]["dependencies"],
        *(line for name in extras if name != "dev" for line in extras[name]),
    ]
    return {"pydantic-core", *(normalize(Requirement(line).name) for line in lines)}


def comes_with_lmray(name: str) -> bool:
    """Whether the module `name` is Python's, lmray's, or of a declared distribution."""
    top = name.partition(".")[0]
    homes = {normalize(home) for home in providers().get(top, [top])}
    return top in sys.stdlib_module_names or top == "lmray" or bool(homes & declared())


def test_every_library_that_is_imported_is_declared():
    """What another dependency brings along does not count: nothing bounds its version."""
    assert comes_with_lmray("torch.nn") and not comes_with_lmray("pytest") and not comes_with_lmray("tqdm")
    files = python_files("lmray", "jobs")
    odd = {(name, name_of(path)) for path in files for name in imports_of(tree_of(path)) if not comes_with_lmray(name)}
    assert_none(odd, "not among the dependencies in pyproject.toml")
