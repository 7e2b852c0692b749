"""The field's terms are in the docs, retired paraphrases are nowhere, and names are specific."""

from __future__ import annotations

import ast
import re
from collections import Counter, defaultdict

from lmray.components import COMPONENT_TYPES
from tests.architecture.generated import render_pages
from tests.architecture.source import ROOT, assert_none, files, name_of, nodes_of, python_files, tree_of

TERMS = """speculative decoding, prefix caching, chunked prefill, KV cache, paged attention, continuous batching,
multi-LoRA, structured output, guided decoding, rate limit, scale to zero, rolling update, throughput, latency, TTFT,
autoscaling, canary, drift, tool calling, batch inference, model registry, validation set, resume, fault tolerance,
elastic, preempted, OOM, NaN, mixed precision, data parallel, gradient checkpointing, gradient accumulation,
learning rate, early stopping, loss mask, EOS, packing, chat template, fine-tuning, LLM, hyperparameter, Pareto, ASHA,
reference model, KL, advantage, rollout, reinforcement learning, RLHF, reward model, distillation, structured pruning,
federated learning, differential privacy, straggler"""

RETIRED = re.compile(
    r"\b(guess(es|ed)? ahead|(shares?|shared|cached) beginnings|prompts in parts|JSON by schema|too much to do"
    r"|tokens a second|data sets?|untouched model|whole models?|(goes|go|going) on (from|where|with)"
    r"|(?<!-)(?<!`)anew(?![`=])"
    r"|sets? aside|taken away with notice|unlike machines|memory (runs|ran) out|number formats?|(fused|plain) steps"
    r"|model as it was|(better|worse) answers?|its own answers|lessons?|dealt out|spoilt|(no|has) room"
    r"|(tokeni|quanti|normali|recogni|organi|initiali|optimi)s(e[ds]?|ing|ations?)(?!/)|licence|catalogue)\b",
    re.IGNORECASE,
)
STORED = {"anew", "tokenised", "licence", "lesson", "lessons"}
"""Keys and folder names that releases have stored or offered."""
PAGES = [path for path in files() if path.suffix == ".md"]


def test_the_docs_use_the_terms_of_the_field():
    pages = [path for path in PAGES if path.parent in (ROOT, ROOT / "docs") and path.name != "reference.md"]
    text = " ".join(" ".join(path.read_text(encoding="utf-8").split()) for path in pages).lower()
    assert [term for term in re.split(r",\s+", TERMS) if term.lower() not in text] == []


def test_pages_and_example_jobs_have_no_retired_phrase():
    paths = [*PAGES, *(path for path in files() if path.suffix in (".yaml", ".html") or "dashboards" in path.parts)]
    texts = {name_of(path): " ".join(path.read_text(encoding="utf-8").split()) for path in paths}
    assert_none(f"{name}: {match[0]}" for name, text in texts.items() for match in RETIRED.finditer(text))


def test_help_messages_and_docstrings_have_no_retired_phrase():
    assert RETIRED.search("another goes on from what is saved") and not RETIRED.search("`--anew` is `--restart`")
    assert_none(
        f"{name_of(path)}:{node.lineno}: {match[0]}"
        for path in python_files("lmray")
        for node in nodes_of(tree_of(path))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value not in STORED
        for match in RETIRED.finditer(" ".join(node.value.split()))
    )


def test_no_class_name_is_defined_more_than_twice():
    places = defaultdict(list)
    for path in python_files("lmray"):
        for node in nodes_of(tree_of(path)):
            if isinstance(node, ast.ClassDef):
                places[node.name].append(name_of(path))
    assert {name: paths for name, paths in places.items() if len(paths) > 2} == {}


def test_no_package_but_a_component_type_has_more_than_20_modules():
    counts = Counter(name_of(path.parent) for path in python_files("lmray") if path.name != "__init__.py")
    exempt = {component_type.package.replace(".", "/") for component_type in COMPONENT_TYPES.values()}
    assert {name: count for name, count in counts.items() if count > 20 and name not in exempt} == {}


def test_generated_pages_are_current():
    stale = [name_of(path) for path, text in render_pages().items() if path.read_text(encoding="utf-8") != text]
    assert stale == [], "hint: .venv/bin/python -m tests.architecture.generated"
