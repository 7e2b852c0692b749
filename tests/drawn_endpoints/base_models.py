"""Tiny base models that have seen the tickets' formats. A random model would never end a turn or call a tool.

Shapes: B rows, T tokens.
"""

from __future__ import annotations

import copy
import re
from functools import cache
from pathlib import Path
from random import Random

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerFast

from lmray.data.chat import template_shims
from lmray.testing.tiny import SPECIAL, tiny_tokenizer
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.options import CONTEXT_TOKENS, FAMILIES, GENERATION_CONFIGS, PRETRAINING_STEPS, TEMPLATES
from tests.drawn_endpoints.tickets import TASKS, Task, make_tickets

VOCABULARY_SIZE = 576


def write_base_model(draw: Draw, folder: Path) -> Path:
    model = _make_model(draw["family"])
    model.load_state_dict(_pretrain(PRETRAINING_STEPS[draw["pretraining"]]))
    if sampling := GENERATION_CONFIGS[draw["generation_config"]]:
        model.generation_config.update(do_sample=True, **sampling)
    model.save_pretrained(folder)

    tokenizer = copy.deepcopy(_train_tokenizer())
    tokenizer.chat_template = TEMPLATES[draw["template"]]
    tokenizer.save_pretrained(folder)
    return folder


def _make_model(family: str) -> PreTrainedModel:
    """NF4 needs widths of 64, vLLM heads of 32, and pruning by depth a third layer."""
    config = AutoConfig.for_model(
        family,
        vocab_size=VOCABULARY_SIZE,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=3,
        num_attention_heads=2,
        num_key_value_heads=2,
        head_dim=32,
        max_position_embeddings=CONTEXT_TOKENS,
        pad_token_id=0,
        bos_token_id=1,
        eos_token_id=2,
        **FAMILIES[family],
    )
    return AutoModelForCausalLM.from_config(config)


def _render_texts(tokenizer: PreTrainedTokenizerFast, task: Task, count: int, generator: Random) -> list[str]:
    texts = []
    for ticket in make_tickets(task, count, generator):
        thinks = task.has_reasoning or generator.random() < 0.25
        template = TEMPLATES["thinking" if thinks else "chatml"]
        text = tokenizer.apply_chat_template(
            [*ticket.messages, ticket.reply],
            tools=ticket.full_chat.get("tools"),
            chat_template=template_shims.TOOLS + template,
            tokenize=False,
        )
        texts.append(text)
    return texts


@cache
def _train_tokenizer() -> PreTrainedTokenizerFast:
    generator = Random(0)
    renderer = tiny_tokenizer()
    pieces = []
    for task in TASKS.values():
        for text in _render_texts(renderer, task, 20, generator):
            # The symbols stay three tokens each, so that streams and limits cut through a character.
            pieces += re.split(r"<\|\w+\|>|[0-9☎★]", text)

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY_SIZE,
        special_tokens=list(SPECIAL),
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(pieces, trainer)
    pad, bos, eos = SPECIAL
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token=pad, bos_token=bos, eos_token=eos)


@cache
def _pretrain(num_steps: int) -> dict[str, torch.Tensor]:
    """Returns the weights, which fit every family."""
    generator = Random(0)
    torch.manual_seed(0)
    tokenizer = _train_tokenizer()
    model = _make_model("llama")
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.05, num_steps)
    tasks = [task for task in TASKS.values() if task.instructions is None]

    for _ in range(num_steps):
        task = generator.choice(tasks)
        num_rows = 2 if task.function or task.has_long_inputs else 8
        texts = _render_texts(tokenizer, task, num_rows, generator)
        ids_BT = tokenizer(texts, padding=True, return_tensors="pt").input_ids
        labels_BT = ids_BT.masked_fill(ids_BT == tokenizer.pad_token_id, -100)
        for labels_T in labels_BT:
            last_turn = int((labels_T == tokenizer.bos_token_id).nonzero().max())
            labels_T[:last_turn] = -100

        optimizer.zero_grad()
        model(ids_BT, labels=labels_BT).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    return model.state_dict()
