"""The content format of a vision-language model's chat template: strings, lists of parts, or both.

lmray always passes strings, with the processor's placeholder for each image. For a template that needs parts, a
preamble splits them again. It runs after the shims, which therefore see strings, and it is never saved with a model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from lmray.data.chat.contents import IMAGE_MARK
from lmray.data.chat.template_shims import PREAMBLES
from lmray.data.chat.turn_weights import Turn
from lmray.models.vision.processor import get_image_processor

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

IMAGE_DELIMITERS = (("<|vision_start|>", "<|vision_end|>"), ("<|begin_of_image|>", "<|end_of_image|>"))
"""Tokens around an image that the chat template writes, not the processor (Qwen, GLM)."""
IMAGE_VARIABLE = "lmray_image"
"""The option that holds the placeholder, if the template writes images itself."""
_TO_PARTS = """\
{%- set lmray = namespace(turns=[], parts=[]) %}
{%- for message in messages %}
{%- set texts = message['content'].split(lmray_image) if lmray_image and message['content'] else [message['content']] %}
{%- set lmray.parts = [] %}
{%- for text in texts %}
{%- set lmray.parts = lmray.parts + ([] if loop.first else [{'type': 'image'}]) %}
{%- set lmray.parts = lmray.parts + ([{'type': 'text', 'text': text or ''}] if text or loop.length == 1 else []) %}
{%- endfor %}
{%- set is_split = lmray_parts_only or texts | length > 1 %}
{%- set lmray.turns = lmray.turns + [dict(message, content=lmray.parts) if is_split else message] %}
{%- endfor %}
{%- set messages = lmray.turns %}
"""
_WORD = "wordasked"
_CACHE_ATTRIBUTE = "_lmray_content_formats"


def make_format_options(
    tokenizer: PreTrainedTokenizerBase, template: str | dict[str, str] | None = None, placeholder: str | None = None
) -> dict[str, Any]:
    """`apply_chat_template` options with which `template` (default: the tokenizer's) renders string contents, in which
    `placeholder` stands for an image. Empty if it does that by itself."""
    if get_image_processor(tokenizer) is None or not isinstance(template := template or tokenizer.chat_template, str):
        return {}
    known = tokenizer.__dict__.setdefault(_CACHE_ATTRIBUTE, {})
    if (template, placeholder) not in known:
        known[template, placeholder] = _probe(tokenizer, template, placeholder)
    return known[template, placeholder]


def _probe(tokenizer: PreTrainedTokenizerBase, template: str, placeholder: str | None) -> dict[str, Any]:
    is_parts_only = _WORD not in _try_render(tokenizer, _WORD, {"chat_template": template})
    start = max((template.index(shim) + len(shim) for shim in PREAMBLES if shim in template), default=0)
    adapted = template[:start] + _TO_PARTS + template[start:]
    options = {"chat_template": adapted, "lmray_parts_only": is_parts_only, IMAGE_VARIABLE: None}
    if placeholder is not None:
        with_images = options | {IMAGE_VARIABLE: placeholder}
        rendered = _try_render(tokenizer, placeholder + _WORD, with_images)
        if _WORD in rendered and rendered.count(placeholder) == 1:
            return with_images
    return options if is_parts_only and _WORD in _try_render(tokenizer, _WORD, options) else {}


def _try_render(tokenizer: PreTrainedTokenizerBase, content: str, options: dict[str, Any]) -> str:
    try:
        return tokenizer.apply_chat_template([{"role": "user", "content": content}], tokenize=False, **options)
    except Exception:  # a template can raise anything
        return ""


def write_placeholders(
    tokenizer: PreTrainedTokenizerBase, messages: Sequence[Turn], placeholder: str, *, delimit: bool
) -> list[Turn]:
    """`messages` with `placeholder` for each image; with `delimit`, between the model's IMAGE_DELIMITERS."""
    start, end = find_delimiters(tokenizer) if delimit else ("", "")
    return [
        {key: value for key, value in turn.items() if key != "images"}
        | {"content": turn["content"].replace(IMAGE_MARK, start + placeholder + end)}
        if turn.get("images")
        else turn
        for turn in messages
    ]


def find_delimiters(tokenizer: PreTrainedTokenizerBase) -> tuple[str, str]:
    """The pair of IMAGE_DELIMITERS that `tokenizer` has; empty strings if none."""
    added = tokenizer.get_added_vocab()
    return next((pair for pair in IMAGE_DELIMITERS if pair[0] in added and pair[1] in added), ("", ""))
