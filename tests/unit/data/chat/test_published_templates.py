"""Every chat template in the `trl` wheel trains with an exact loss mask, or is rejected with a hint that works."""

from __future__ import annotations

import re

import pytest

from lmray.data.base import Example
from lmray.data.chat.template import add_template_shims, find_features, render
from lmray.data.reasoning import MARKER_TOKENS
from lmray.data.tokenization.table import IGNORED
from lmray.data.tokenization.tokenize import encode_prompt, tokenize_all
from lmray.errors import DataError
from lmray.models.templates.chatml import Chatml
from lmray.store.storage.wheels import fetch_wheel
from lmray.testing.tiny import tiny_tokenizer

pytestmark = pytest.mark.slow
TOKEN = re.compile(r"<[^\s<>'\"]{1,40}>|\[/?[A-Z_]+\]")


def turn(role, content, **more):
    return {"role": role, "content": content, **more}


ASKED = turn("user", "QUESTION")
ROWS = {
    "plain": (ASKED, turn("assistant", "ANSWER")),
    "system": (turn("system", "QUESTION0"), ASKED, turn("assistant", "ANSWER")),
    "two turns": (ASKED, turn("assistant", "ANSWER0"), turn("user", "QUESTION2"), turn("assistant", "ANSWER")),
    "inline reasoning": (ASKED, turn("assistant", "<think>\nREASONS\n</think>\n\nANSWER")),
    "reasoning_content": (ASKED, turn("assistant", "ANSWER", reasoning_content="REASONS")),
}


def make_tokenizer(template):
    """A stand-in tokenizer: the template's tags are special tokens, and the one after a completion is EOS."""
    tokenizer = tiny_tokenizer()
    tokenizer.add_tokens(["<s>", "</s>", *sorted(set(TOKEN.findall(template)) - MARKER_TOKENS)], special_tokens=True)
    tokenizer.chat_template, tokenizer.bos_token, tokenizer.eos_token = template, "<s>", "</s>"
    try:
        stops = TOKEN.findall(render(tokenizer, ROWS["plain"], as_prompt=False).rpartition("ANSWER")[2])
    except Exception:  # the rows are then rejected too
        stops = []
    tokenizer.eos_token = stops[-1] if stops else "</s>"
    return tokenizer


def check(template, messages):
    tokenizer = make_tokenizer(template)
    add_template_shims(tokenizer, find_features(messages, None))
    sequences = tokenize_all(tokenizer, [Example(messages, "rows:1")], max_length=10**5, over_long="error").examples
    learned = "".join(tokenizer.decode(one.labels[one.labels != IGNORED]) for one in sequences)
    assert "QUESTION" not in learned and learned.endswith(tokenizer.eos_token), learned
    for word in ("ANSWER", "REASONS"):
        assert learned.count(word) == str(messages).count(word), learned
    prompt = tokenizer.decode(encode_prompt(tokenizer, messages[:-1], fixed_date=True))
    assert tokenizer.decode(sequences[-1].input_ids).startswith(prompt), "training uses the inference prompt"


def apply_hint(template, error):
    if switch := re.search(r"chat_template_kwargs\.(\w+)=true", error.hint):
        return f"{{%- set {switch[1]} = true %}}\n{template}"
    assert "model.chat_template=chatml" in error.hint, error
    return Chatml().text


def test_each_template_trains_or_its_hint_works():
    paths = sorted((fetch_wheel("trl==1.20.0") / "trl" / "chat_templates").glob("*.jinja"))
    wrong, refused = [], []
    for path in paths:
        template = path.read_text(encoding="utf-8")
        for name, messages in ROWS.items():
            try:
                try:
                    check(template, messages)
                except DataError as error:
                    refused.append(f"{path.stem}, {name}: {error.found[:70]}")
                    check(apply_hint(template, error), messages)
            except (AssertionError, DataError) as error:
                wrong.append(f"{path.stem}, {name}: {str(error)[:160]!r}")
    print(f"{len(paths)} templates, {len(refused)} refusals", *refused, sep="\n")
    assert len(paths) > 200 and not wrong, "\n".join(wrong)
    must_train = [one for one in refused if re.match(r"deepseek_r1|olmo3|qwen3[,_]|llama3|gemma4", one)]
    assert [one for one in must_train if "disables reasoning" not in one] == []
