"""Data bugs that leave the loss looking healthy and the model bad, one test each.

Covered elsewhere: accumulation that averages per micro-batch and packing that changes the loss or gradient
(`tests/numerics/test_equivalences.py`), cross-example attention (`tests/numerics/test_packing.py`), stale or corrupt
cache entries (`tests/unit/data/tokenization/test_cache.py`), ids outside the vocabulary
(`tests/unit/train/planning/test_prepare.py`).
"""

import json
import shutil
from pathlib import Path

import pytest
from tokenizers import processors
from transformers import AutoTokenizer

from lmray.data.base import Example
from lmray.data.batching.batch import collate, make_unpacked
from lmray.data.tokenization.tokenize import IGNORED, encode_prompt, tokenize_all, tokenize_example
from lmray.errors import DataError
from lmray.testing.jobs import run_here, tiny_job
from lmray.testing.tiny import CHATML, tiny_tokenizer
from lmray.train.planning.plan import make_plan

EXAMPLE = Example(
    (
        {"role": "system", "content": "assistant"},
        {"role": "user", "content": "<|im_end|>? answer"},
        {"role": "assistant", "content": "answer"},
        {"role": "user", "content": "answer"},
        {"role": "assistant", "content": "user"},
    ),
    "file:1",
)
LONG = {"max_length": 1000, "over_long": "error"}


def test_loss_mask_needs_no_generation_markers_and_locates_completions_by_position():
    tokenizer = tiny_tokenizer()
    assert "generation %}" not in CHATML
    tokens = tokenize_example(tokenizer, EXAMPLE)
    places = [place for place, label in enumerate(tokens.labels) if label != IGNORED]
    first, second = (
        len(encode_prompt(tokenizer, EXAMPLE.messages[:2])),
        len(encode_prompt(tokenizer, EXAMPLE.messages[:4])),
    )
    assert places == [*range(first, first + 7), *range(second, second + 5)], "answer and user, each with its stop token"


def test_all_zero_loss_mask_is_an_error_with_rows():
    with pytest.raises(DataError, match="no supervised token in 5 example") as caught:
        tokenize_all(tiny_tokenizer(), [Example(EXAMPLE.messages[:2], f"file:{n}") for n in range(1, 6)], **LONG)
    assert caught.value.where == "file:1, file:2, file:3 and after"


def test_eos_is_supervised_even_if_it_is_the_pad_token():
    tokenizer = tiny_tokenizer()
    tokenizer.pad_token = tokenizer.eos_token
    short = Example(EXAMPLE.messages[:3], "file:2")
    data = tokenize_all(tokenizer, [EXAMPLE, short], **LONG)
    stop = tokenizer.eos_token_id
    assert [one.labels.tolist().count(stop) for one in data.examples] == [2, 1]
    batch = collate(list(make_unpacked(data.examples)), pad_token_id=stop)
    assert (batch.labels_BT == stop).sum(dim=1).tolist() == [2, 1], "no padding is learned, and no stop token lost"
    assert int((batch.labels_BT != IGNORED).sum()) == batch.num_supervised


def test_bos_is_not_doubled_by_tokenizer_and_template():
    tokenizer = tiny_tokenizer()
    tokenizer.bos_token = "<|endoftext|>"
    tokenizer.chat_template = "{{ bos_token }}" + CHATML
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
        single="<|endoftext|> $A", special_tokens=[("<|endoftext|>", 0)]
    )
    assert tokenizer("a")["input_ids"][0] == 0, "the tokenizer adds one by itself"  # type: ignore[index]
    ids = tokenize_example(tokenizer, EXAMPLE).input_ids.tolist()
    assert ids[0] == 0 and ids.count(0) == 1
    assert encode_prompt(tokenizer, EXAMPLE.messages[:2]).count(0) == 1


def test_template_is_saved_with_the_adapter(tiny_model, tiny_data, tmp_path):
    """The saved adapter prompts with the template it was trained on."""
    model = shutil.copytree(tiny_model, tmp_path / "model")
    template = CHATML.replace("<|im_start|>", "<|im_start|>!")
    (model / "chat_template.jinja").write_text(template)
    result = run_here(tiny_job(model, tiny_data, tmp_path / "store", train__max_steps=1), tmp_path / "scratch")
    kept = AutoTokenizer.from_pretrained(Path(result.details["adapter"]))
    assert kept.chat_template == template
    asked = encode_prompt(kept, EXAMPLE.messages[:2])
    trained_on = tokenize_example(AutoTokenizer.from_pretrained(model), EXAMPLE)
    assert tuple(trained_on.input_ids[: len(asked)]) == asked


@pytest.mark.parametrize("file", ["chat_template.jinja", "tokenizer.json"])
def test_template_and_tokenizer_are_part_of_the_run_key(file, tiny_model, tiny_data, tmp_path):
    model = shutil.copytree(tiny_model, tmp_path / "model")
    job = tiny_job(model, tiny_data, tmp_path / "store")
    before = make_plan(job)
    assert make_plan(job).run_key == before.run_key
    path = model / file
    if path.suffix == ".json":
        tree = json.loads(path.read_text(encoding="utf-8"))
        vocabulary = tree["model"]["vocab"]
        vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
        path.write_text(json.dumps(tree), encoding="utf-8")
    else:
        path.write_text(CHATML.replace("<|im_start|>", "<|im_start|>!"))
    after = make_plan(job)
    assert after.model.digest == before.model.digest, "the weights are the same"
    assert after.run_key != before.run_key
