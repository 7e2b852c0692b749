"""Responses are read by markers or by the tokenizer's `response_template`; other formats are refused or warned of."""

from __future__ import annotations

import pickle

import pytest

from lmray.data.chat.template import add_template_shims
from lmray.data.tokenization.tokenize import encode, encode_prompt
from lmray.errors import ArtifactError
from lmray.inference.output import responses
from lmray.inference.output.response_template import ResponseStream
from lmray.inference.output.responses import (
    check_responses,
    find_response_problem,
    find_response_warning,
    get_response_format,
    read_response,
)
from lmray.models.templates.alpaca import Alpaca
from lmray.models.templates.chatml import Chatml
from lmray.models.templates.plain import Plain
from tests.support.chat_formats import (
    ANSWER,
    HEADER_TOKENS,
    HEADERS,
    RESPONSE_TEMPLATE,
    ROLE_TOKENS,
    ROLES,
    THOUGHT,
    make_header_tokenizer,
    make_tokenizer,
)

QUESTION = [{"role": "user", "content": "Capital?"}]
TURNS = "{% for m in messages %}<|im_start|>{{ m.role }}:BODY<|im_end|>{% endfor %}"
TURNS += "{% if add_generation_prompt %}<|im_start|>assistant:{% endif %}"
ANCHOR = {"start_anchor": "<|im_start|>assistant:"}


def with_body(body: str) -> str:
    return TURNS.replace("BODY", body)


def with_reasoning(start: str, end: str) -> str:
    reasoning = "{% if m.reasoning_content %}" + start + "{{ m.reasoning_content }}" + end + "{% endif %}"
    return with_body(reasoning + "{{ m.content }}")


def read(tokenizer, text: str, *, is_complete: bool = True):
    prompt = encode_prompt(tokenizer, QUESTION)
    return read_response(tokenizer, prompt, encode(tokenizer, text), is_complete=is_complete)


@pytest.fixture(scope="module")
def tokenizer():
    return make_header_tokenizer()


@pytest.mark.parametrize(
    ("written", "is_complete", "text", "answer"),
    [
        (ANSWER, True, "Oslo", "Oslo"),
        (THOUGHT + ANSWER, True, "<think>\nNorway.\n</think>\n\nOslo", "Oslo"),
        (" for me<|body|>Oslo, or", False, "<think>\nOslo, or", ""),
        (" Oslo<|body|>, I say", True, "Oslo, I say", "Oslo, I say"),
        ("Oslo, or", False, "Oslo, or", "Oslo, or"),
        (THOUGHT + " for y", False, "<think>\nNorway.", ""),
        (" for you<|body|> Tromsø <|endoftext|><|body|>北 \n", True, "Tromsø 北", "Tromsø 北"),
        (f"{ANSWER} <|more|><|head|>assistant{ANSWER}", True, "Oslo\n\nOslo", "Oslo\n\nOslo"),
    ],
)
def test_headers_are_dropped_and_reasoning_is_no_answer(tokenizer, written, is_complete, text, answer):
    response = read(tokenizer, written, is_complete=is_complete)
    assert (response.full_text, response.final_answer) == (text, answer)
    assert responses.decode_output(tokenizer, encode(tokenizer, written)) == text


def test_control_token_that_the_model_spells_out_is_text(tokenizer):
    spelled = [token_id for character in " ends at <|more|>." for token_id in encode(tokenizer, character)]
    ids = [*encode(tokenizer, ANSWER), *spelled]
    response = read_response(tokenizer, encode_prompt(tokenizer, QUESTION), ids, is_complete=True)
    assert response.text == "Oslo ends at <|more|>."


def test_field_that_the_prompt_opens_is_continued(tokenizer):
    prompt = [*encode_prompt(tokenizer, QUESTION), *encode(tokenizer, " for me<|body|>")]
    ids = encode(tokenizer, "Norway.<|more|><|head|>assistant" + ANSWER)
    assert read_response(tokenizer, prompt, ids, is_complete=True).text == "<think>\nNorway.\n</think>\n\nOslo"


def test_stop_strings_match_only_the_answer(tokenizer):
    form = get_response_format(tokenizer)
    assert form is not None
    stream = ResponseStream(form, tokenizer, encode_prompt(tokenizer, QUESTION), stops=["you", "way"])
    assert stream.push_all(encode(tokenizer, f"{THOUGHT}{ANSWER}, you see"), None) == ("Norway.", "Oslo, ", "stop")


def test_delimiter_may_include_the_stop_token_and_reasoning_may_be_inline():
    fields = {"content": {"open": "say ", "close": " over<|im_end|>"}}
    template = with_body("{% if m.role == 'assistant' %}say {{ m.content }} over{% else %}{{ m.content }}{% endif %}")
    tokenizer = make_tokenizer(template, [], {**ANCHOR, "fields": fields})
    add_template_shims(tokenizer, {"reasoning_content"})
    assert read(tokenizer, "say <think>Hm.</think>Oslo over").text == "<think>\nHm.\n</think>\n\nOslo"


def test_malformed_call_stays_text_without_the_reasoning():
    call = {"open": "<go>", "close": "</go>", "content": "json", "transform": {"function": "{content}"}}
    tokenizer = make_header_tokenizer(
        {**RESPONSE_TEMPLATE, "fields": RESPONSE_TEMPLATE["fields"] | {"tool_calls": call}}
    )
    answer = read(tokenizer, THOUGHT + "<go>{oops</go>").final_answer
    assert answer.endswith("<go>{oops</go>") and "Norway" not in answer


def test_markers_are_used_where_they_give_the_same_fields():
    fields = {"reasoning_content": {"open": "<think>", "close_pattern": r"</think>\s*"}, "content": {}}
    tokenizer = make_tokenizer(with_reasoning("<think>", "</think>"), [], {**ANCHOR, "fields": fields})
    assert get_response_format(tokenizer) is None and find_response_problem(tokenizer) is None


def test_reasoning_that_only_the_response_template_knows_is_no_answer():
    fields = {"thinking": {"open": "<|head|>", "close": "<|more|>"}, "content": {"close": "<|im_end|>"}}
    tokenizer = make_tokenizer(with_body("{{ m.content }}"), HEADER_TOKENS, {**ANCHOR, "fields": fields})
    assert read(tokenizer, "<|head|>Norway.<|more|>Oslo").final_answer == "Oslo"


def test_response_template_of_another_chat_template_is_not_used():
    tokenizer = make_header_tokenizer()
    assert get_response_format(tokenizer) is not None
    tokenizer.chat_template = Chatml.text
    assert find_response_problem(tokenizer) is None and read(tokenizer, "Oslo").text == "Oslo"


@pytest.mark.parametrize(
    "template",
    [Alpaca.text, Plain.text, ROLES, "{{ raise_exception('no') }}", with_body("{{ m.content }}\n<stop>")],
    ids=["alpaca", "plain", "roles", "rejects", "added stop token"],
)
def test_ordinary_templates_are_accepted(template):
    tokenizer = make_tokenizer(template, ROLE_TOKENS)
    tokenizer.add_tokens(["<stop>"])
    assert find_response_problem(tokenizer) is None and find_response_warning(tokenizer) is None


def test_response_template_whose_fields_never_open_is_not_used():
    fields = {"thinking": {"open": "<|head|>", "close": "<|more|>"}, "content": {"open": "<|body|>"}}
    tokenizer = make_tokenizer(with_body("{{ m.content }}"), HEADER_TOKENS, {**ANCHOR, "fields": fields})
    assert get_response_format(tokenizer) is None


def with_prompt(template: str, prompt: str) -> str:
    return template.replace("<|im_start|>assistant:", prompt)


TAGS = with_body("<answer>{{ m.content }}</answer>")


@pytest.mark.parametrize(
    ("template", "hint"),
    [
        (with_body("{{ m.content }}\n### End"), "stop string"),
        (TAGS, "`response_template`"),
        (with_body("<|body|><answer>{{ m.content }}</answer>"), "`response_template`"),
        (with_reasoning("<thought>", "</thought>"), "<thought>Think of Norway."),
        (with_prompt(with_body("<|body|>{{ m.content }}"), ""), "add a generation prompt"),
        (with_prompt(TAGS, "<|im_start|>assistant:\n"), "white space"),
        (with_prompt(TAGS, " <|im_start|>assistant:"), "white space"),
    ],
    ids=["suffix", "tags", "tags after a token", "reasoning", "no prompt", "space after", "space before"],
)
def test_visible_text_of_a_template_stays_with_a_warning(template, hint):
    tokenizer = make_tokenizer(template, HEADER_TOKENS)
    check_responses(tokenizer, "model `own`", action="score")
    assert hint in str(find_response_warning(tokenizer))
    assert read(tokenizer, "<answer>Oslo</answer>").final_answer == "<answer>Oslo</answer>"


@pytest.mark.parametrize(
    ("template", "response_template", "found"),
    [
        (HEADERS, None, "' for youIt is Oslo.'"),
        (HEADERS, {"fields": 3}, "`response_template` does not parse"),
        (HEADERS, {**RESPONSE_TEMPLATE, "fields": {"content": {}}}, "`response_template` does not parse"),
        (with_reasoning("<|head|>", "<|more|>"), None, "'Think of Norway.It is Oslo.'"),
    ],
    ids=["headers", "malformed", "leaky", "reasoning"],
)
def test_turn_that_does_not_parse_back_is_refused(template, response_template, found):
    tokenizer = make_tokenizer(template, HEADER_TOKENS, response_template)
    with pytest.raises(ArtifactError, match="cannot score") as caught:
        check_responses(tokenizer, "model `own`", action="score")
    assert found in caught.value.found


def test_template_is_probed_once_and_the_result_travels_with_the_tokenizer(monkeypatch):
    tokenizer = make_header_tokenizer()
    assert read(tokenizer, ANSWER).text == "Oslo"
    monkeypatch.setattr(responses, "render_turns", None)
    assert read(pickle.loads(pickle.dumps(tokenizer)), ANSWER).text == "Oslo"
