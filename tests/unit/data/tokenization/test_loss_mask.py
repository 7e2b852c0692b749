"""The loss mask of multi-turn conversations under various chat templates, and the templates that are rejected."""

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from lmray.data.base import Example
from lmray.data.tokenization import tokenize as module
from lmray.data.tokenization.tokenize import IGNORED, encode_prompt, tokenize_all, tokenize_example
from lmray.errors import DataError
from lmray.testing.tiny import tiny_tokenizer

LOOP = "{% for m in messages %}"
ASK = "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
WITH_TOOLS = (
    "{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>\n{% endif %}"
    + LOOP
    + "<|im_start|>{{ m['role'] }}\n{% if m['tool_calls'] %}CALL {{ m['tool_calls'][0]['function'] | tojson }}"
    "{% else %}{{ m['content'] }}{% endif %}<|im_end|>\n" + ASK
)
THINKING = (
    LOOP + "<|im_start|>{{ m['role'] }}\n"
    "{% if m['role'] == 'assistant' and loop.last %}[thought]{% endif %}{{ m['content'] }}<|im_end|>\n" + ASK
)
TOOL = {"type": "function", "function": {"name": "天気", "parameters": {"type": "object", "properties": {}}}}
LONG = {"max_length": 1000, "over_long": "error"}


def conversation(*turns: tuple[str, str], **fields) -> Example:
    return Example(tuple({"role": role, "content": content} for role, content in turns), "file:1", **fields)


TWO = conversation(("user", "a"), ("assistant", "b"), ("user", "c"), ("assistant", "d"))


def tokenizer_with(template: str):
    tokenizer = tiny_tokenizer()
    tokenizer.chat_template = template
    return tokenizer


def learned(tokenizer, tokens) -> str:
    return tokenizer.decode([label for label in tokens.labels if label != IGNORED])


def test_tool_calls_are_supervised_but_schemas_and_results_are_not():
    tokenizer = tokenizer_with(WITH_TOOLS)
    call = {"function": {"name": "天気", "arguments": {"都市": "東京"}}}
    example = Example(
        (
            {"role": "user", "content": "天気は?"},
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "content": "晴れ"},
            {"role": "assistant", "content": "晴れです"},
        ),
        "file:1",
        tools=(TOOL,),
    )
    tokens = tokenize_example(tokenizer, example)
    calls, answer = learned(tokenizer, tokens).removesuffix("<|im_end|>").split("<|im_end|>")
    assert calls.startswith("CALL {") and "東京" in calls and answer == "晴れです"
    asked = encode_prompt(tokenizer, example.messages[:1], example.tools)
    assert "天気" in tokenizer.decode(asked).split("<|im_end|>")[0]
    assert tuple(tokens.input_ids[: len(asked)]) == asked


def test_examples_with_and_without_tools_keep_their_order():
    tokenizer = tokenizer_with(WITH_TOOLS)
    plain, tooled = conversation(("user", "p"), ("assistant", "q")), conversation(("user", "r"), ("assistant", "s"))
    tooled = Example(tooled.messages, "file:2", tools=(TOOL,))
    examples = [plain, tooled, plain, tooled]
    found = tokenize_all(tokenizer, examples, **LONG).examples
    assert [learned(tokenizer, one)[0] for one in found] == ["q", "s", "q", "s"]
    assert found[0] == found[2] and found[1] == found[3] == tokenize_example(tokenizer, tooled)


def test_batch_matches_single_examples(monkeypatch):
    monkeypatch.setattr(module, "CHUNK_EXAMPLES", 3)
    tokenizer = tiny_tokenizer()
    examples = [conversation(("user", "q" * n), ("assistant", "答" * n)) for n in range(1, 9)]
    found = tokenize_all(tokenizer, examples, **LONG).examples
    assert list(found) == [tokenize_example(tokenizer, example) for example in examples]


def test_rewritten_history_gives_one_sequence_per_turn():
    tokenizer = tokenizer_with(THINKING)
    found = tokenize_all(tokenizer, [TWO], **LONG).examples
    assert [learned(tokenizer, one) for one in found] == ["[thought]b<|im_end|>", "[thought]d<|im_end|>"]
    for tokens, end in zip(found, (1, 3), strict=True):
        asked = encode_prompt(tokenizer, TWO.messages[:end])
        assert tuple(tokens.input_ids[: len(asked)]) == asked
    with pytest.raises(DataError, match="becomes 2 sequences"):
        tokenize_example(tokenizer, TWO)


def test_mask_history_supervises_only_the_last_completion():
    tokenizer = tiny_tokenizer()
    found = tokenize_all(tokenizer, [TWO], **LONG, mask_history=True).examples
    assert [learned(tokenizer, one) for one in found] == ["d<|im_end|>"]
    assert list(found[0].input_ids) == list(tokenize_example(tokenizer, TWO).input_ids)
    thinking = tokenizer_with(THINKING)
    found = tokenize_all(thinking, [TWO], **LONG, mask_history=True).examples
    assert [learned(thinking, one) for one in found] == ["[thought]d<|im_end|>"]
    assert tokenize_all(thinking, [TWO], **LONG, mask_history=True).num_empty == 0, "the example is not left out"


def test_opening_assistant_turn_is_masked():
    tokenizer = tiny_tokenizer()
    example = conversation(("assistant", "hello"), ("user", "a"), ("assistant", "b"))
    tokens = tokenize_example(tokenizer, example)
    assert learned(tokenizer, tokens) == "b<|im_end|>"
    assert "hello" in tokenizer.decode(tokens.input_ids)


def test_model_stop_tokens_count_besides_eos():
    tokenizer = tiny_tokenizer()
    tokenizer.eos_token = "<|endoftext|>"
    with pytest.raises(DataError, match=r"without the EOS token '<\|endoftext\|>'"):
        tokenize_all(tokenizer, [TWO], **LONG)
    found = tokenize_all(tokenizer, [TWO], **LONG, stop_token_ids=(2,)).examples
    assert learned(tokenizer, found[0]) == "b<|im_end|>d<|im_end|>"


def test_template_that_drops_the_assistant_turn_is_rejected():
    tokenizer = tokenizer_with(LOOP + "{% if m['role'] == 'user' %}{{ m['content'] }}<|im_end|>{% endif %}{% endfor %}")
    with pytest.raises(DataError, match="drops the assistant's turn") as caught:
        tokenize_all(tokenizer, [TWO], **LONG)
    assert "file:1, turn 2" in caught.value.where


def test_template_rejection_is_reported():
    tokenizer = tokenizer_with(
        "{% if messages[0]['role'] == 'system' %}{{ raise_exception('no system') }}{% endif %}" + THINKING
    )
    bad = Example(conversation(("system", "s"), ("user", "a"), ("assistant", "b")).messages, "file:7")
    with pytest.raises(DataError, match="rejects the conversation: no system") as caught:
        tokenize_all(tokenizer, [TWO, bad], **LONG)
    assert caught.value.where == "file:7, turn 2"


def test_template_crash_is_reported_with_the_row():
    with pytest.raises(DataError, match="rejects the conversation: division by zero") as caught:
        tokenize_all(tokenizer_with("{{ 1 / 0 }}"), [TWO], **LONG)
    assert caught.value.where == "file:1, turn 1"


def test_double_bos_is_rejected():
    tokenizer = tokenizer_with("<|endoftext|>" * 2 + THINKING)
    tokenizer.bos_token = "<|endoftext|>"
    with pytest.raises(DataError, match="two BOS tokens"):
        tokenize_all(tokenizer, [TWO], **LONG)


def test_ids_outside_the_vocabulary_are_rejected_with_their_row():
    tokenizer = tiny_tokenizer()
    fine, odd = conversation(("user", "a"), ("assistant", "b")), Example(TWO.messages, "file:2")
    max_token_id = max(max(tokenize_example(tokenizer, one).input_ids) for one in (fine, odd))
    assert tokenize_all(tokenizer, [fine, odd], **LONG, vocab_size=int(max_token_id) + 1).examples
    tokenizer.add_tokens(["<new>"])
    odd = Example(conversation(("user", "<new>"), ("assistant", "b")).messages, "file:2")
    with pytest.raises(DataError, match=f"token id {len(tokenizer) - 1}") as caught:
        tokenize_all(tokenizer, [fine, odd], **LONG, vocab_size=len(tokenizer) - 1)
    assert caught.value.where == "file:2"


def test_truncation_before_the_completion_is_counted():
    long = Example(conversation(("user", "q" * 100), ("assistant", "b")).messages, "file:9")
    data = tokenize_all(tiny_tokenizer(), [TWO, long], max_length=80, over_long="truncate")
    assert (len(data.examples), data.num_truncated, data.num_empty, data.empty_rows) == (1, 1, 1, ("file:9",))


def test_empty_completion_is_counted():
    data = tokenize_all(tiny_tokenizer(), [TWO, Example((TWO.messages[0],), "file:3")], **LONG)
    assert (len(data.examples), data.num_empty, data.empty_rows) == (1, 1, ("file:3",))


def spaced_tokenizer(*merges: tuple[str, str]) -> PreTrainedTokenizerFast:
    """A tokenizer that adds a prefix space, like SentencePiece."""
    merged = ["".join(pair) for pair in merges]
    vocabulary = {token: id for id, token in enumerate(["<s>", "</s>", "[I]", *"▁abcx\n:[/]", *merged])}
    inner = Tokenizer(models.BPE(vocab=vocabulary, merges=list(merges)))
    inner.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    inner.decoder = decoders.Metaspace(prepend_scheme="first")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=inner, bos_token="<s>", eos_token="</s>")
    tokenizer.chat_template = (
        "<s>" + LOOP + "{% if m['role'] == 'user' %}a:{{ m['content'] }}b:{% else %}{{ m['content'] }}</s>{% endif %}"
        "{% endfor %}"
    )
    return tokenizer


def test_prefix_space_is_not_inserted_mid_sequence():
    tokenizer = spaced_tokenizer()
    tokens = tokenize_example(tokenizer, TWO)
    whole = tokenizer.apply_chat_template(list(TWO.messages), return_dict=True)["input_ids"]
    names = tokenizer.convert_ids_to_tokens(list(map(int, tokens.input_ids)))
    assert names == tokenizer.convert_ids_to_tokens(whole)


def test_token_across_the_completion_boundary_is_rejected():
    with pytest.raises(DataError, match="in the middle of a token"):
        tokenize_example(spaced_tokenizer(("\n", "x")), conversation(("user", "a"), ("assistant", "x")))
