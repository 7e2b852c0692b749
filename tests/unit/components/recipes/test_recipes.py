"""What each recipe asks, and what it makes of the replies."""

from __future__ import annotations

import math

import pytest

from lmray.component_types import RECIPES
from lmray.components.recipes._pairs import parse_pairs
from lmray.components.recipes.base import RecipeInput, TeacherSample, list_parents
from lmray.components.recipes.document_qa import DocumentQa
from lmray.components.recipes.label import Label
from lmray.components.recipes.paraphrase import Paraphrase
from lmray.components.recipes.self_instruct import SelfInstruct
from lmray.data.base import Example
from lmray.data.provenance import make_provenance
from lmray.data.splitting.group_ids import hash_prompt
from lmray.errors import DataError
from lmray.testing.contracts import check_recipe
from lmray.testing.jobs import write_jsonl


def chat(*texts: str, system: str | None = None, **fields) -> Example:
    turns = [{"role": ("user", "assistant")[index % 2], "content": text} for index, text in enumerate(texts)]
    return Example((*([{"role": "system", "content": system}] if system else []), *turns), texts[0], **fields)


def contents(candidate) -> list[str]:
    return [turn["content"] for turn in candidate.messages]


@pytest.mark.parametrize("name", RECIPES.names())
def test_a_recipe_uses_the_users_prompt_and_accounts_for_failed_samples(name, tmp_path):
    text, cls = "{prompt} {passage} {examples} \\1", RECIPES.load(name)
    (tmp_path / "a.md").write_text(text, encoding="utf-8")
    inputs = {"documents": tmp_path / "a.md", "unlabeled": write_jsonl(tmp_path / "a.jsonl", [{"prompt": text}])}
    fields = {key: [{"source": str(path)}] for key, path in inputs.items() if key in cls.model_fields}
    recipe = cls(**fields, prompt=f'Mine {{"a": 1}} {{{cls.placeholders[0]}}}', system="Be brief.")
    check_recipe(recipe, examples=[chat(text, "yes")])
    system, user = recipe.make_requests(RecipeInput([chat(text, "yes")]))[0].prompt.messages
    assert system == {"role": "system", "content": "Be brief."}
    assert user["content"].startswith('Mine {"a": 1} ') and text in user["content"]


def test_paraphrase_changes_the_last_user_turn_only_and_skips_what_it_must_not_see():
    seed, held_out = (
        chat("hi", "hello", "where?", "here", system="Help.", tools=({"type": "function"},)),
        chat("x", "y"),
    )
    child = chat("z", "y", columns={"provenance": make_provenance([hash_prompt(held_out, None)])})
    examples = [seed, chat("x", "other"), child, Example((), "text", text="plain"), chat(" ", "y")]
    data = RecipeInput(examples, frozenset([hash_prompt(held_out, None)]))
    (request,) = Paraphrase().make_requests(data)
    *shots, last = (turn["content"] for turn in request.prompt.messages)
    assert last.endswith('"where?"') and len(shots) == 8 and shots[0].endswith('my password?"')
    assert data.skipped == {"its prompt is also held out": ["x", "z"], "plain text": ["text"], "no user text": [" "]}
    rows = list(Paraphrase().make_candidates(request, [TeacherSample('"which place?"'), TeacherSample('"a" or "b"')]))
    assert contents(rows[0]) == ["Help.", "hi", "hello", "which place?", "here"] and rows[0].tools == seed.tools
    assert contents(rows[1])[3] == '"a" or "b"'
    assert contents(*Paraphrase().parse(request, shots[1]))[3] == "What are the steps to get a new password?"
    assert Paraphrase().parse(request, "Rewritten message:") == []


def test_self_instruct_shows_rows_of_one_system_message_and_names_all_as_parents():
    seeds = [chat(f"q{index}", f"a{index}", system="AB"[index % 2]) for index in range(8)]
    data, recipe = RecipeInput([*seeds, chat("long", "b", "c", "d")]), SelfInstruct(num_prompts=8)
    requests = recipe.make_requests(data)
    assert data.skipped == {"several turns": ["long"]} and len({request.seed.where for request in requests}) == 8
    for request in requests:
        shown = [seed for seed in seeds if f"Question: {seed.where}\n" in request.prompt.messages[0]["content"]]
        assert len(shown) == 3 and set(request.parents) == {id for seed in shown for id in list_parents(seed)}
        (system,) = {seed.messages[0]["content"] for seed in shown}
        assert contents(*recipe.parse(request, "Question: new\nAnswer: one")) == [system, "new", "one"]
    assert recipe.make_requests(RecipeInput(seeds, random_seed=1)) != requests


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"min_agreement": 0.5, "min_confidence": 0.8}, None),
        ({"min_agreement": 0.6}, "low agreement"),
        ({"min_confidence": 0.95}, "low confidence"),
    ],
)
def test_label_takes_the_majority_among_all_samples(tmp_path, limits, reason):
    source = {"source": str(write_jsonl(tmp_path / "a.jsonl", [{"prompt": "Good?"}]))}
    recipe = Label(unlabeled=[source], prompt="Yes or no: {prompt}", **limits)
    (request,) = recipe.make_requests(RecipeInput([]))
    samples = [TeacherSample(text, logprob=math.log(p)) for text, p in [("no", 0.99), ("yes", 0.5), ("Yes.", 0.9)]]
    (row,) = recipe.make_candidates(request, [*samples, TeacherSample("no", "truncated")])
    assert contents(row) == ["Good?", "Yes."] and row.reason == reason
    assert row.facts == {"agreement": 0.5, "confidence": pytest.approx(0.9)}
    assert request.parents == (hash_prompt(chat("Good?", "any"), None),)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Sure!\n**Question:** Why?\n\n**Answer:** So.\nReally.", [["Why?", "So.\nReally."]]),
        ("1. Q: a\nA: b\n2. Q: c\nQuestion 3: d\nAnswer 3: e", [["a", "b"], [], ["d", "e"]]),
        ("Question: Which?\nA: red\nB: blue\nAnswer: blue", [["Which?\nA: red\nB: blue", "blue"]]),
        ("Q: Which?\nA: red\nB: blue\nA: blue", [[]]),
        ("Question: a\nAnswer: b\n\n---\n\n### Pair 2\nQuestion: c\nAnswer: d\n***", [["a", "b"], ["c", "d"]]),
        ("Here:\n```\n1.\nQ: a\nA: b\n\n2.\nQ: c\nA: It is\n\n42.\n```", [["a", "b"], ["c", "It is\n\n42."]]),
        ("**Q: a?**\nA: b\n\n**Example 2:**\nQ: c\nA: d\n\nI hope this helps!", [["a?", "b"], ["c", "d"]]),
        ("Question: a\nAnswer: Were:\n- Q1: 10\n- Q2: 12", [["a", "Were:\n- Q1: 10\n- Q2: 12"]]),
        ("Q: a\nA: By quarter\n- Q1: 10\n- Q2: 12", [[], [], []]),
        ("Question: a\nAnswer: b\nQ: c\nA: d", [["a", "b"], ["c", "d"]]),
        ("Question: a\nAnswer: b\n\n---\n\nThese cover the text.", [[]]),
        ("Question: a\nAnswer:\n```yaml\nx: 1\n\n---\n# y\n```", [["a", "```yaml\nx: 1\n\n---\n# y\n```"]]),
        ('Sure [1]:\n```json\n{"pairs": [{"Question": "a", "Answer": 1.50}]}\n```\nBye.', [["a", "1.50"]]),
        ('{"question": "a", "answer": "b"}\n{"question": "c", "answer": ["d"]}\n{"q', [["a", "b"], [], []]),
        ('```json\n[{"question": "a", "answer": "b"}, {"question": 1}]\n```', [["a", "b"], []]),
        ('{"question": "a", "answer": "b', []),
        ("Question: ...\nAnswer: ...", [[]]),
        ("The text is about cats.", []),
    ],
)
def test_pairs_are_read_whole_or_not_at_all(text, expected):
    candidates = parse_pairs(text)
    assert list(map(contents, candidates)) == expected
    assert all((candidate.reason == "unparsable") == (not candidate.messages) for candidate in candidates)


def test_an_unreadable_document_is_an_error_or_a_named_skip(tmp_path):
    for name, text in {"a.md": "Text.", "b.txt": " ", "c.pptx": "slides"}.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    recipe, data = DocumentQa(documents=[{"source": str(tmp_path)}]), RecipeInput([], bad_rows="skip")
    with pytest.raises(DataError, match=r"(?s)b\.txt: has no text.*data\.bad_rows=skip"):
        recipe.make_requests(RecipeInput([]))
    (request,) = recipe.make_requests(data)
    assert data.skipped["not a document"] == [str(tmp_path / "c.pptx")]
    assert data.skipped["unreadable document"] == [f"{tmp_path / 'b.txt'}: has no text"]
    (broken,) = recipe.make_candidates(request, [TeacherSample('{"question": ')])
    assert broken.reason == "unparsable"
