"""Template shims: no content of a conversation is dropped, and the loss mask stays exact."""

import json

import pytest

from lmray.data.base import DataRow
from lmray.data.batching.batch import collate, pack
from lmray.data.chat.template import (
    SYSTEM,
    TOOL_CALLS,
    TOOLS,
    add_template_shims,
    drops_speaker_names,
    find_features,
    remove_template_shims,
)
from lmray.data.mappings.messages import Messages
from lmray.data.tokenization.tokenize import IGNORED, encode_prompt, tokenize_all
from lmray.errors import DataError
from lmray.inference.protocol.formats import ChatFormat
from lmray.inference.protocol.openai import ChatRequest
from lmray.inference.protocol.tool_formats import TOOL_FORMATS, parse_tool_calls
from lmray.testing.tiny import CHATML, tiny_tokenizer

LONG = {"max_length": 100_000, "over_long": "error"}
LLAMA = (
    "{% if tools %}ipython {{ tools | tojson }}{% endif %}{% for m in messages %}"
    "<|start_header_id|>{{ 'ipython' if m.role == 'tool' else m.role }}<|end_header_id|>\n\n"
    "{% if m.tool_calls %}{% if m.tool_calls | length != 1 %}{{ raise_exception('one call at once') }}{% endif %}"
    '{% set call = m.tool_calls[0].function %}{"name": "{{ call.name }}", "parameters": {{ call.arguments | tojson }}}'
    "{% elif m.role == 'tool' %}{{ m.content | tojson }}{% else %}{{ m.content | trim }}{% endif %}<|eot_id|>"
    "{% endfor %}{% if add_generation_prompt %}<|start_header_id|>assistant<|end_header_id|>\n\n{% endif %}"
)
LLAMA_FIRST = (
    "{% for m in messages %}<|start_header_id|>{{ m['role'] }}<|end_header_id|>\n\n{{ m['content'] | trim }}<|eot_id|>"
    "{% endfor %}{% if add_generation_prompt %}<|start_header_id|>assistant<|end_header_id|>\n\n{% endif %}"
)
GEMMA = (
    "{% if messages[0]['role'] == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}"
    "{% for m in messages %}{% if (m['role'] == 'user') != (loop.index0 % 2 == 0) %}"
    "{{ raise_exception('Conversation roles must alternate') }}{% endif %}"
    "<start_of_turn>{{ 'model' if m['role'] == 'assistant' else m['role'] }}\n{{ m['content'] | trim }}<end_of_turn>\n"
    "{% endfor %}{% if add_generation_prompt %}<start_of_turn>model\n{% endif %}"
)
MISTRAL = (
    "{% if messages[0].role == 'system' %}{% set system = messages[0].content %}{% set messages = messages[1:] %}"
    "{% endif %}{% if tools %}[AVAILABLE_TOOLS] {{ tools | tojson }}[/AVAILABLE_TOOLS]{% endif %}"
    "{% for m in messages %}{% if m.role == 'user' %}[INST] {% if loop.last and system %}{{ system }}\n\n{% endif %}"
    "{{ m.content }}[/INST]{% elif m.tool_calls %}[TOOL_CALLS] [{% for call in m.tool_calls %}"
    "{% if call.id is undefined or call.id | length != 9 %}{{ raise_exception('ids of 9') }}{% endif %}"
    '{{ (call.function | tojson)[:-1] }}, "id": "{{ call.id }}"}'
    "{{ ', ' if not loop.last else '' }}{% endfor %}]</s>{% elif m.role == 'tool' %}"
    "{% if m.tool_call_id | length != 9 %}{{ raise_exception('ids of 9') }}{% endif %}"
    "[TOOL_RESULTS] {{ m.content }}, {{ m.tool_call_id }}[/TOOL_RESULTS]{% else %} {{ m.content }}</s>{% endif %}"
    "{% endfor %}"
)
QWEN = (
    "{% set ns = namespace(last=0) %}{% for m in messages %}{% if m.role == 'user' %}{% set ns.last = loop.index0 %}"
    "{% endif %}{% endfor %}{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.reasoning_content and loop.index0 > ns.last %}<think>\n"
    "{{ m.reasoning_content }}\n</think>\n\n{% endif %}{{ m.content }}{% for call in m.tool_calls or [] %}<tool_call>\n"
    '{"name": "{{ call.function.name }}", "arguments": {{ call.function.arguments | tojson }}}\n</tool_call>'
    "{% endfor %}<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
KINDS = {
    "chatml": (CHATML, "<|im_end|>"),
    "llama3": (LLAMA_FIRST, "<|eot_id|>"),
    "llama3.1": (LLAMA, "<|eot_id|>"),
    "gemma": (GEMMA, "<end_of_turn>"),
    "mistral": (MISTRAL, "</s>"),
    "qwen": (QWEN, "<|im_end|>"),
}
TOOL = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object", "properties": {}}}}
USER, SAID = {"role": "user", "content": "天気は?"}, {"role": "assistant", "content": "晴れ"}
CALLS = [{"id": "call_1", "function": {"name": name, "arguments": {"city": "東京"}}} for name in ("weather", "time")]
CAME = {"role": "tool", "tool_call_id": "call_1", "content": "sky: clear"}


def calling(*calls) -> dict:
    return {"role": "assistant", "content": None, "tool_calls": list(calls)}


CONVERSATIONS = {
    "calls": {"messages": [USER, calling(CALLS[0]), CAME, SAID, USER, SAID], "tools": [TOOL]},
    "calls at once": {"messages": [USER, calling(*CALLS), CAME, CAME, SAID], "tools": [TOOL]},
    "calls alone": {"messages": [USER, calling(CALLS[0])]},
    "system": {"messages": [{"role": "developer", "content": "Be brief."}, USER, SAID, USER, SAID]},
    "system and calls": {"messages": [{"role": "system", "content": "Hm."}, USER, calling(CALLS[0])], "tools": [TOOL]},
    "thoughts": {"messages": [USER, {**SAID, "reasoning_content": "see"}, USER, {**SAID, "thinking": "look"}]},
    "marked": {"messages": [USER, {**SAID, "content": "bad", "weight": 0}, USER, SAID, USER, {**SAID, "weight": 0}]},
}


def read(row: dict):
    return Messages().to_example(DataRow("f:1", row))


def tokenizer_of(kind: str, *examples):
    template, stop = KINDS[kind]
    tokenizer = tiny_tokenizer()
    tokenizer.add_special_tokens({"eos_token": stop})  # type: ignore[arg-type]
    tokenizer.chat_template = template
    for example in examples:
        add_template_shims(tokenizer, find_features(example.messages, example.tools))
    return tokenizer


def learned(tokenizer, one) -> str:
    return tokenizer.decode([label for label in one.labels if label != IGNORED])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", CONVERSATIONS)
def test_exactly_the_completions_are_supervised_after_their_inference_prompt(kind, name):
    example = read(CONVERSATIONS[name])
    tokenizer = tokenizer_of(kind, example)
    found = [one for one in tokenize_all(tokenizer, [example], **LONG).examples if one.num_supervised]
    stop, wanted = tokenizer.eos_token_id, []
    for place, turn in enumerate(example.messages):
        if turn["role"] != "assistant" or turn.get("weight") == 0:
            continue
        asked = encode_prompt(tokenizer, example.messages[:place], example.tools)
        begun = [one for one in found if tuple(one.input_ids[: len(asked)]) == asked]
        (one,) = [one for one in begun if one.labels[len(asked)] != IGNORED]
        end = one.input_ids.tolist().index(stop, len(asked)) + 1
        assert one.labels[len(asked) : end].tolist() == one.input_ids[len(asked) : end].tolist()
        wanted.append(end - len(asked))
    assert sum(wanted) == sum(one.num_supervised for one in found), "and nothing else"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["calls", "calls at once", "calls alone"])
def test_supervised_tool_calls_are_parsed_by_an_endpoint(kind, name):
    example = read(CONVERSATIONS[name])
    tokenizer = tokenizer_of(kind, example)
    text = "".join(learned(tokenizer, one) for one in tokenize_all(tokenizer, [example], **LONG).examples)
    answer = text.split(tokenizer.eos_token)[0].removeprefix("[TOOL_CALLS]")
    content, calls = parse_tool_calls(answer)
    assert [(call["function"]["name"], json.loads(call["function"]["arguments"])) for call in calls] == [
        (call["function"]["name"], call["function"]["arguments"]) for call in example.messages[1]["tool_calls"]
    ]
    assert not content.strip()
    assert any(form.matches_template(tokenizer.chat_template) for form in TOOL_FORMATS) or name == "calls alone"
    asked = tokenizer.decode(encode_prompt(tokenizer, example.messages[:1], example.tools))
    assert ("weather" in asked) == bool(example.tools)


@pytest.mark.parametrize("kind", KINDS)
def test_endpoint_with_the_saved_template_prompts_as_in_training(kind):
    example = read(CONVERSATIONS["calls"])
    tokenizer = tokenizer_of(kind, example)
    body = {"model": "m", "messages": [USER], "tools": [TOOL]}
    (question,) = ChatFormat(ChatRequest.model_validate(body), tokenizer).tokenize_prompts()
    first, *_ = tokenize_all(tokenizer, [example], **LONG).examples
    assert tuple(first.input_ids[: len(question.ids)]) == question.ids


@pytest.mark.parametrize("kind", KINDS)
def test_reasoning_and_system_messages_are_rendered(kind):
    for name, words in {"thoughts": ["see", "look"], "system": ["Be brief."]}.items():
        example = read(CONVERSATIONS[name])
        tokenizer = tokenizer_of(kind, example)
        found = tokenize_all(tokenizer, [example], **LONG).examples
        text = "".join(tokenizer.decode(one.input_ids) for one in found)
        assert all(word in text for word in words)


def test_complete_template_is_unchanged():
    for kind, held in {
        "qwen": {TOOLS, TOOL_CALLS, SYSTEM},
        "llama3.1": {TOOL_CALLS},
        "chatml": {SYSTEM},
        "gemma": (),
    }.items():
        tokenizer = tokenizer_of(kind)
        add_template_shims(tokenizer, held)
        assert tokenizer.chat_template == KINDS[kind][0]


@pytest.mark.parametrize("kind", KINDS)
def test_shims_are_idempotent_and_leave_plain_conversations_unchanged(kind):
    plain = read({"messages": [USER, SAID, USER, SAID]})
    examples = [read(one) for one in CONVERSATIONS.values()]
    roomy, bare = tokenizer_of(kind, *examples), tokenizer_of(kind)
    for asked in (1, 3):
        assert encode_prompt(roomy, plain.messages[:asked]) == encode_prompt(bare, plain.messages[:asked])
    assert remove_template_shims(roomy.chat_template) == bare.chat_template
    before = roomy.chat_template
    add_template_shims(roomy, set().union(*(find_features(one.messages, one.tools) for one in examples)))
    assert roomy.chat_template == before or len(roomy.chat_template) > len(before)


def test_template_without_speaker_names_is_detected():
    named = read({"messages": [{**USER, "name": "安"}, SAID]})
    held = find_features(named.messages, named.tools)
    tokenizer = tokenizer_of("chatml", named)
    assert tokenizer.chat_template == CHATML and drops_speaker_names(tokenizer, held)
    assert not drops_speaker_names(tokenizer, {SYSTEM})
    tokenizer.chat_template = CHATML.replace("{{ message['role'] }}", "{{ message['name'] or message['role'] }}")
    assert not drops_speaker_names(tokenizer, held) and "安" in tokenizer.decode(encode_prompt(tokenizer, named.prompt))


def test_content_that_no_shim_saves_is_reported_with_its_row():
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = (
        "{% for m in messages %}{% if m.role != 'system' %}{{ m.content }}<|im_end|>{% endif %}{% endfor %}"
    )
    expected = {"calls": "the call of `weather`", "system": "turn 1 (`system`)", "thoughts": "reasoning"}
    for name, what in expected.items():
        with pytest.raises(DataError) as caught:
            tokenize_all(tokenizer, [read(CONVERSATIONS[name])], **LONG)
        assert what in caught.value.found and caught.value.where.startswith("f:1, turn ")
        assert "model.chat_template=" in str(caught.value.hint)


def test_masked_turns_stay_masked_with_packing_and_full_loss():
    marked, plain = read(CONVERSATIONS["marked"]), read({"messages": [USER, SAID]})
    tokenizer = tokenizer_of("chatml")
    found = tokenize_all(tokenizer, [marked, plain], **LONG).examples
    batch = collate(list(pack(found, max_length=10_000)), pad_token_id=0)
    labels = batch.labels_BT[batch.labels_BT != IGNORED].tolist()
    assert tokenizer.decode(labels) == "晴れ<|im_end|>" * 2 and batch.num_supervised == len(labels)
    whole = type(marked)(marked.messages, "f:1", assistant_only_loss=False)
    assert "bad" not in learned(tokenizer, tokenize_all(tokenizer, [whole], **LONG).examples[0])


def test_mask_history_keeps_the_last_supervised_completion():
    found = tokenize_all(tokenizer_of("chatml"), [read(CONVERSATIONS["marked"])], **LONG, mask_history=True).examples
    assert [learned(tiny_tokenizer(), one) for one in found] == ["晴れ<|im_end|>"]
