"""`docs/python.md`: the names that `PUBLIC_NAMES` lists, from their source and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any

from lmray.job import KINDS
from tests.architecture.markup import join_blocks, to_line

PUBLIC_NAMES = {
    "lmray": {
        "check": "",
        "compare": "",
        "dataset": "",
        "list_versions": "",
        "load": "",
        "new_job": "",
        "open_model": "",
        "rollback": "",
        "run": "",
        "submit": "",
        "trainable": "",
        "Job": "changed",
        "JobResult": "status run artifact metrics details location history result_grid read_errors read_suspects",
        "Model": "artifact location generate decide export promote",
        "Plan": "lines details",
        "SizeScheduler": "__init__",
        "StagedSearcher": "__init__",
        "SubmittedJob": "id status logs wait result stop",
        "Version": "artifact stages metric score rows endpoints owner created",
    },
    "lmray.errors": {
        "LmrayError": "__init__",
        "ConfigError": "",
        "RunConflictError": "",
        "DataError": "",
        "ArtifactError": "",
        "CapacityError": "",
        "RemoteError": "",
    },
    "lmray.plugins": {
        "Method": "objective data_kind needs_reference validation_metrics get_metric_settings has_reference",
        "PreferenceMethod": "losses",
        "OnlineMethod": "advantages",
        "Objective": "name loss count eval_metrics metric_for_best",
        "Policy": "token_logprobs logprobs",
        "Batch": "num_supervised is_desirable extras sum_by_example expand_to_tokens",
        "PairLogprobs": "policy_P2 reference_P2 lengths_P2 log_ratios",
        "Reward": "score make_scorer",
        "RewardInput": "example text final_answer num_tokens",
        "Callback": "setup load_state_dict on_train_begin on_step_begin on_step_abort on_optimizer_step on_step_end "
        "use_result_weights on_evaluate on_log state_dict on_save on_train_end on_run_end",
        "TrainerState": "step",
        "TrainerControl": "should_stop should_save",
        "RunContext": "rank world_size device folder",
        "Result": "",
        "Task": "metrics score",
        "register_metric": "",
        "Mapping": "to_example",
        "DataRow": "where value",
        "Example": "messages where columns text rejected label prompt completion",
        "TextFilter": "match_action open_stream",
        "FilterStream": "stopped push",
        "Recipe": "prompt placeholders make_requests parse make_prompt",
        "RecipeInput": "examples select",
        "TeacherRequest": "prompt parents seed",
        "Candidate": "messages reason",
        "list_parents": "",
        "Tracker": "open",
        "TrackedRun": "name folder fields",
        "TrackerSession": "id last_step log flush finish",
        "Aggregator": "averages aggregate_layer",
        "LowRank": "b_Or a_rI",
        "Config": "",
        "HoldsPath": "",
        "OmitFromRunKey": "",
    },
    "lmray.testing.contracts": {
        "check_method": "",
        "check_reward": "",
        "check_callback": "",
        "check_task": "",
        "check_mapping": "",
        "check_filter": "",
        "check_recipe": "",
        "check_tracker": "",
        "check_aggregator": "",
    },
    "lmray.testing.tiny": {"tiny_model_folder": ""},
    "lmray.testing.jobs": {"tiny_job": ""},
}
"""By module, each public name with the public members of its class, in the page's order.

The members are written out, so that a method which the trainer needs does not become public by being added to a base
class. List what a user calls, overrides or reads.
"""
INTRO = """# Python API

The public names, each class with its public members. Everything else is internal.
`python -m tests.architecture.generated` writes this page from the code. [The guide](python-guide.md) shows how to run a
job from Python, and [extending lmray](extending.md) how to write a plug-in.
"""
ENTRY_POINTS = """## Entry points

Scripts and manifests refer to these names.

| module | names |
|---|---|
| `lmray.cli`, `lmray.cli.app` | `main` and `app`: the command line |
| `lmray.on_ray.application` | `endpoint`: builds the Ray Serve application of a serving job |
| `lmray.federate.flower.server`, `lmray.federate.flower.client` | `app`: Flower's ServerApp and ClientApp |
"""
NOTES = {
    "lmray": "`lmray.__version__` is the release. `import lmray` loads neither PyTorch nor Ray.",
    "lmray.Job": "Each kind of job has a subclass in `lmray`, whose attributes are the job's fields: "
    + ", ".join(f"[`{cls.__name__}`](reference.md#kind-{kind})" for kind, cls in KINDS.items())
    + ".",
    "lmray.plugins": "Each base class is followed by the types that its hooks take and return. The module also has "
    "`ConfigError` and `DataError`. A tensor's suffix gives its shape: E examples, N supervised tokens, P pairs or "
    "prompts, K completions of a prompt; O outputs, I inputs, r rank.",
    "lmray.plugins.Task": 'A plug-in sets `needs = "answers"` and `metrics`, and writes `score`.',
    "lmray.plugins.OnlineMethod": "A subclass writes `objective` too.",
    "lmray.testing.contracts": "The contract tests of the built-in components, to run on your own plug-in.",
}
"""What stands below a module's heading, or after a class's description."""
UNLINKED_BASES = ("Config", "Result")
"""Bases whose entries have no members, so that a link would tell a reader nothing."""
SECTION = re.compile(r"^((?:Args|Attributes|Returns|Yields|Raises):(?:\n+ .*)+)", re.MULTILINE)
"""A section of a docstring in Google's style: its title, and the indented lines below the title."""
ENTRY = re.compile(r"(?P<name>[\w.*]+(?:, [\w.*]+)*):\s(?P<text>.+)", re.DOTALL)


def _parse(value: Any) -> Any:
    """The source is read instead of the object, whose `repr` depends on the versions of libraries."""
    return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]


def render_docstring(docstring: str) -> list[str]:
    """Returns a docstring as Markdown blocks. An indented paragraph is code, unless it belongs to a section."""
    blocks = []
    for index, part in enumerate(SECTION.split(docstring)):
        if index % 2:
            blocks += _render_section(part)
            continue
        for paragraph in re.split(r"\n\n(?=\S)|(?<=:)\n\n", part.strip("\n")):
            is_code = paragraph.startswith(" ")
            blocks.append(f"```text\n{textwrap.dedent(paragraph)}\n```" if is_code else to_line(paragraph))
    return [block for block in blocks if block]


def _render_section(section: str) -> list[str]:
    """Renders `Returns:` and `Yields:` as a paragraph, and the other sections as a list of their entries."""
    title, _, body = section.partition(":\n")
    if title in ("Returns", "Yields"):
        return [f"**{title}:** {to_line(body)}"]

    items = []
    for entry in re.split(r"\n(?=\S)", textwrap.dedent(body).strip()):
        match = ENTRY.fullmatch(entry)
        if match is None:
            raise ValueError(f"`{entry}` in `{title}:` is not `name: text`; hint: indent an entry's further lines")
        items.append(f"- `{match['name']}`: {to_line(match['text'])}")
    return [f"**{title}:**", "\n".join(items)]


def render_members(members: Iterable[tuple[str, str]]) -> list[str]:
    """Renders pairs of a declaration and its docstring as a list.

    A method whose docstring has sections gets its own heading below the list.
    """
    items = []
    blocks = []
    for declared, docstring in members:
        if SECTION.search(docstring) and "(" in declared:
            blocks += [f"#### {declared.partition('(')[0]}", f"```text\n{declared}\n```", *render_docstring(docstring)]
        elif docstring:
            text, *entries = re.split(r"\n+ *- ", docstring)
            items.append(f"- `{declared}`: {to_line(text)}")
            items += [f"    - {to_line(entry)}" for entry in entries]
        else:
            items.append(f"- `{declared}`")
    return ["\n".join(items), *blocks]


def _format_signature(node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(node.args))
    arguments = re.sub(r"(: [^=]+)=", r"\1 = ", arguments)
    returns = ast.unparse(node.returns) if node.returns else "None"
    return f"{node.name}({arguments})" if returns == "None" else f"{node.name}({arguments}) -> {returns}"


def _format_type(annotation: ast.expr) -> str:
    """Without validation metadata."""
    if isinstance(annotation, ast.Subscript) and ast.unparse(annotation.value) == "Annotated":
        return _format_type(annotation.slice.elts[0])  # type: ignore[attr-defined]
    if isinstance(annotation, ast.BinOp):
        return f"{_format_type(annotation.left)} | {_format_type(annotation.right)}"
    return ast.unparse(annotation)


def _list_members(tree: ast.ClassDef) -> Iterator[tuple[str, str, str]]:
    """Name, declaration and description of a class's attributes, properties and methods."""
    for node, below in zip(tree.body, [*tree.body[1:], None], strict=True):
        if isinstance(node, ast.AnnAssign):
            name = ast.unparse(node.target)
            is_documented = isinstance(below, ast.Expr) and isinstance(getattr(below.value, "value", None), str)
            has_plain_default = node.value is not None and not isinstance(node.value, ast.Call)
            default = f" = {ast.unparse(node.value)}" if has_plain_default else ""
            yield name, f"{name}: {_format_type(node.annotation)}{default}", below.value.value if is_documented else ""
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            decorators = {ast.unparse(one) for one in node.decorator_list}
            is_property = bool(decorators & {"property", "cached_property"})
            declared = f"{node.name}: {ast.unparse(node.returns)}" if is_property else _format_signature(node)
            note = "Required. " if "abstractmethod" in decorators else ""
            yield node.name, declared, note + (ast.get_docstring(node) or "")


def _render_class(cls: type, members: list[str], note: str, places: dict[Any, str]) -> list[str]:
    """Renders the class's description and its `members`, which it may have inherited.

    The description includes the docstring of each base that has no entry, if the class's own docstring names that base.
    """
    ours = [base for base in cls.__mro__ if base.__module__.startswith("lmray.")]
    docstring = ast.get_docstring(_parse(cls)) or ""
    blocks = render_docstring(docstring)
    for base in ours[1:]:
        if base not in places and f"`{base.__name__}`" in docstring:
            blocks += render_docstring(ast.get_docstring(_parse(base)) or "")

    parent = next((base for base in ours[1:] if base in places and base.__name__ not in UNLINKED_BASES), None)
    if parent is not None:
        blocks.append(f"Subclass of {_link(places[parent])}.")

    found: dict[str, tuple[str, str]] = {}
    for base in ours:
        for name, declared, meaning in _list_members(_parse(base)):
            found.setdefault(name, (declared, meaning))
    if "__init__" in members:
        constructor = found["__init__"][0].replace("__init__", cls.__name__)
        blocks.insert(0, f"```text\n{constructor}\n```")
    return [*blocks, note, *render_members(found[name] for name in members if name != "__init__")]


def _link(path: str) -> str:
    return f"[`{path.rpartition('.')[2]}`](#{path.replace('.', '').lower()})"


def render_python() -> str:
    places: dict[Any, str] = {}
    for module, names in PUBLIC_NAMES.items():
        for name in names:
            places[getattr(import_module(module), name)] = f"{module}.{name}"

    blocks = [INTRO]
    for module, names in PUBLIC_NAMES.items():
        blocks += [f"## {module}", NOTES.get(module, "")]
        for name, members in names.items():
            path = f"{module}.{name}"
            value = getattr(import_module(module), name)
            blocks.append(f"### {path}")
            if inspect.isclass(value):
                blocks += _render_class(value, members.split(), NOTES.get(path, ""), places)
            else:
                node = _parse(value)
                blocks += [f"```text\n{_format_signature(node)}\n```", *render_docstring(ast.get_docstring(node) or "")]
    return join_blocks(*blocks, ENTRY_POINTS)
