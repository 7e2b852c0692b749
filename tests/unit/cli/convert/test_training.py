"""Converted jobs train on the tokens, and with the settings, that the other tool would."""

import json
from pathlib import Path

import pytest
import torch

from lmray.cli.convert import llama_factory, lmflow
from lmray.component_types import OPTIMIZERS
from lmray.testing.families import make_image_bytes, tiny_family_folder
from lmray.testing.jobs import curve, run_here, write_jsonl
from lmray.testing.tiny import tiny_tokenizer
from lmray.train.planning.prepare import prepare_training

SYSTEM = "<|im_start|>system\nYou are Qwen, created by Alibaba Cloud. You are a helpful assistant.<|im_end|>\n"
PROMPT = "<|im_start|>user\nsay 1\nnow<|im_end|>\n<|im_start|>assistant\n"
THINK = "<think>\n\n</think>\n\n"


def decode(job, index: int) -> tuple[str, str]:
    """An example's text, and its supervised part."""
    prepared = prepare_training(job)
    example, tokenizer = prepared.train.examples[index], prepared.tokenizer
    return tokenizer.decode(example.input_ids), tokenizer.decode(example.labels[example.labels >= 0])


@pytest.mark.parametrize(
    ("settings", "masked", "supervised"),
    [
        ("template: qwen", SYSTEM + PROMPT, "1<|im_end|>\n"),
        ("template: qwen\ndefault_system: ''", PROMPT, "1<|im_end|>\n"),
        ("template: qwen3", PROMPT, THINK + "1<|im_end|>\n"),
        ("template: qwen3\nenable_thinking: false", PROMPT + THINK, "1<|im_end|>\n"),
    ],
)
def test_llama_factory_templates(convert, tiny_model, settings, masked, supervised):
    job, _ = convert(f"model_name_or_path: {tiny_model}\ndo_train: true\ndataset: faq\ncutoff_len: 256\n{settings}")
    assert decode(job, 1) == (masked + supervised, supervised)


def test_every_template_renders_each_message_once_and_continues_its_generation_prompt():
    roles, tokenizer = ("system", "user", "assistant", "user", "assistant"), tiny_tokenizer()
    turns = [{"role": role, "content": f"text{number}"} for number, role in enumerate(roles)]
    for chat in {*llama_factory.TEMPLATES.values(), *lmflow.TEMPLATES.values()}:
        options = {"chat_template": chat.to_jinja(), "tokenize": False}
        text = tokenizer.apply_chat_template(turns, **options)
        assert text.startswith(tokenizer.apply_chat_template(turns[:-1], add_generation_prompt=True, **options)), chat
        assert [text.count(turn["content"]) for turn in turns] == [1] * 5, chat


def test_llama_factory_images_are_scaled_and_written_in_its_template(convert, tmp_path):
    model = tiny_family_folder(tmp_path / "model", "qwen3_vl")
    Path("data/a.png").write_bytes(make_image_bytes(0, (256, 256)))
    turns = [{"from": "human", "value": "<image>what?"}, {"from": "gpt", "value": "noise"}]
    Path("data/photos.json").write_text(json.dumps([{"conversations": turns, "images": ["a.png"]}]))
    config = f"model_name_or_path: {model}\ndo_train: true\ndataset: photos\ntemplate: qwen3_vl_nothink\n"
    small, large = (decode(convert(f"{config}cutoff_len: 256\nimage_max_pixels: {n * n}")[0], 0) for n in (32, 64))
    assert small[0].startswith("<|im_start|>user\n<|vision_start|><|image_pad|>") and small[1] == "noise<|im_end|>\n"
    assert 4 * small[0].count("<|image_pad|>") == large[0].count("<|image_pad|>")


def test_axolotl_alpaca_prompts(convert, tiny_model):
    config = f"base_model: {tiny_model}\nlearning_rate: 1e-3\ndatasets: [{{path: data/faq.jsonl, type: alpaca}}]\n"
    job, _ = convert(config + "sequence_len: 256\nspecial_tokens: {eos_token: <|im_start|>}")
    (plain, _), (with_input, supervised) = decode(job, 0), decode(job, 1)
    assert "paired with an input" in with_input and "paired" not in plain and supervised == "1<|im_start|>"
    assert with_input.endswith("request.\n\n### Instruction:\nsay 1\n\n### Input:\nnow\n\n### Response:\n" + supervised)


def test_axolotl_alpaca_prompts_in_the_chat_style(convert, tiny_model):
    config = f"base_model: {tiny_model}\nlearning_rate: 1e-3\ndatasets: [{{path: data/faq.jsonl, type: 'alpaca:chat'}}]"
    job, _ = convert(config + "\nsequence_len: 256")
    task = "SYSTEM: Below is an instruction that describes a task"
    rest = ". Write a response that appropriately completes the request.\nUSER: say "
    assert decode(job, 0) == (f"{task}{rest}0\nASSISTANT:0<|im_end|>", "0<|im_end|>")
    paired = ", paired with an input that provides further context"
    assert decode(job, 1) == (f"{task}{paired}{rest}1\nnow\nASSISTANT:1<|im_end|>", "1<|im_end|>")


def test_llama_factory_v1_joins_instruction_and_input_and_supervises_a_pair_s_last_turn(convert, tiny_model):
    config = f"model: {tiny_model}\ncutoff_len: 256\ntrain_dataset: data/"
    text, supervised = decode(convert(config + "faq.yaml")[0], 1)
    assert "say 1now" in text and supervised == "1<|im_end|>\n"
    turns = [{"role": role, "content": text} for role, text in zip(("user", "assistant") * 2, "abcd", strict=True)]
    rejected = [*turns[:3], {"role": "assistant", "content": "e"}]
    write_jsonl(Path("data/pairs.jsonl"), [{"chosen": turns, "rejected": rejected}])
    assert decode(convert(config + "pairs.yaml")[0], 1)[1] == "e<|im_end|>\n"


def test_trl_transcripts_stay_as_they_are(convert, tiny_model):
    prompt = "\n\nHuman: a\n\nAssistant: b\n\nHuman: c\n\nAssistant:"
    write_jsonl(Path("hh.jsonl"), [{"chosen": f"{prompt} d", "rejected": f"{prompt} e"}])
    job, _ = convert(f"model_name_or_path: {tiny_model}\ndataset_name: hh.jsonl\nmax_length: 256", method="dpo")
    assert decode(job, 1) == (f"{prompt} e<|im_end|>", " e<|im_end|>")


def test_a_converted_job_trains_on_the_first_rows_with_its_warmup(convert, tiny_model, tmp_path):
    config = f"model_name_or_path: {tiny_model}\ndo_train: true\ndataset: faq\ncutoff_len: 256\nuse_cpu: true\n"
    settings = (
        "max_samples: 3\nper_device_train_batch_size: 1\nnum_train_epochs: 1\nwarmup_steps: 4\nlearning_rate: 0.004"
    )
    job, _ = convert(config + settings)
    run_here(job.changed({"data.eval": None}), tmp_path)
    assert curve(job, "train.learning_rate") == pytest.approx([0.001, 0.002, 0.003])


def test_adamw_takes_betas_and_eps():
    adamw = OPTIMIZERS.load("adamw_torch")
    groups = [{"params": [torch.nn.Parameter(torch.ones(2, 2))]}]
    optimizer = adamw(beta2=0.95, eps=1e-5).make_optimizer(groups, learning_rate=0.1, weight_decay=0.0)
    assert (optimizer.defaults["betas"], optimizer.defaults["eps"]) == ((0.9, 0.95), 1e-5)
