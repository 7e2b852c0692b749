"""Builds a copy of a model folder with another chat template and added special tokens; unchanged files are symlinked.

Its tokenizer has the template and uses the template's end-of-turn token as EOS, its generation config stops at that
token, and its embedding has a row for every token. Finding a folder that is already built does not import torch.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lmray.config.places import cache_root
from lmray.errors import ConfigError, did_you_mean
from lmray.models.chat import CHAT_METADATA_FILE, TEXT_TOKENS, ChatSettings
from lmray.models.loading.hub_models import list_weight_files
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.templates.chatml import Chatml
from lmray.models.templates.chatml_eos import NAME as EOS_TEMPLATE
from lmray.models.transformers_internals import LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE
from lmray.models.vision.processor import get_image_processor
from lmray.store.storage.files import build_once, read_json, sha256_file, sha256_json, write_json

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

VERSION = "chat-4"
"""Cache subfolder; bump the number when the content of these folders changes."""
METADATA_SUFFIXES = (".json", ".jinja", ".model", ".txt", ".py")
"""Suffixes of a model's files other than weights."""
SUPERSEDED_FILES = (LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE, "special_tokens_map.json")
"""Legacy files of a vision-language model that would override the saved chat template and EOS."""
FALLBACK_EOS = "<|endoftext|>"
"""EOS for a tokenizer that has none."""
PROBE_PROMPT = "lmray asks"
PROBE_COMPLETION = "lmray answers"
SPECIAL_TOKEN_PATTERN = re.compile(r"<[^\s<>]+>|\[[^\s\[\]]+\]")
"""Text that looks like a special token."""


@dataclass(frozen=True)
class ChatFolder:
    """A model folder with chat settings applied."""

    folder: Path
    chat: ChatSettings
    """Includes the tokens that the template added."""
    token_ids: tuple[int, ...]
    """Ids of `chat.tokens`, whose embeddings are trained."""


def build_chat_folder(source: Path, chat: ChatSettings, *, digest: str, trust_remote_code: bool = False) -> ChatFolder:
    """Applies `chat` to the model in `source`, with weights of `digest`. Raises ConfigError for a bad template."""
    file_digests = {
        path.name: sha256_file(path) for path in sorted(source.iterdir()) if path.suffix in METADATA_SUFFIXES
    }
    settings = [_get_template_text(chat), chat.to_record(), chat.split_special_tokens]
    key = sha256_json([VERSION, str(source.resolve()), digest, file_digests, *settings])
    folder = build_once(
        cache_root() / "models" / VERSION / key,
        lambda scratch: _write(source, scratch, chat, trust_remote_code=trust_remote_code),
    )
    for name in list_weight_files(source):  # links to shards that are not downloaded yet, for `fetch_weights`
        with suppress(FileExistsError):
            (folder / name).symlink_to((source / name).resolve())
    metadata = read_json(folder / CHAT_METADATA_FILE, hint=f"remove {folder}, which is then rebuilt")
    return ChatFolder(folder, replace(chat, tokens=tuple(metadata["tokens"])), tuple(metadata["ids"]))


def _get_template_text(chat: ChatSettings) -> str | None:
    return chat.template if chat.named_template is None else chat.named_template.text


def _write(source: Path, target: Path, chat: ChatSettings, *, trust_remote_code: bool) -> None:
    tokenizer: Any = load_tokenizer(source, chat=False, trust_remote_code=trust_remote_code)
    if chat.vocabulary is not None and (wrong := chat.vocabulary.apply(tokenizer)):
        found = f"does not match the model's tokenizer: `{wrong[0]}`"
        hint = "use the adapter merged: `artifact:NAME`"
        raise ConfigError("model.vocabulary", found, hint=hint)
    # An endpoint with a named template also serves teams' adapters that end their turns with the model's own EOS.
    own_eos_id = tokenizer.eos_token_id if chat.named_template is not None else None
    known = sorted(set(tokenizer.get_vocab().values()))
    tokens = list(dict.fromkeys((*chat.tokens, *_find_missing_tokens(tokenizer, chat))))
    tokenizer.add_tokens(tokens, special_tokens=True)
    ids = tokenizer.convert_tokens_to_ids(tokens)
    if chat.template is not None:
        adds_bos = tokenizer("")["input_ids"][:1] == [tokenizer.bos_token_id]
        named = chat.named_template is not None
        tokenizer.chat_template = ("{{ bos_token }}" if adds_bos and named else "") + (_get_template_text(chat) or "")
        if chat.vocabulary is None or chat.vocabulary.eos_token is None:
            tokenizer.eos_token = _find_end_of_turn(tokenizer, chat)
    if chat.template == EOS_TEMPLATE:
        tokenizer.chat_template = _fit_eos_template(tokenizer, tokens)
    if chat.kwargs:
        tokenizer.chat_template = _with_defaults(tokenizer.chat_template, chat.kwargs)
    control = {tokenizer.eos_token, *(chat.named_template.tokens if chat.named_template else ())}
    candidates = (*(tokenizer.init_kwargs.get(TEXT_TOKENS) or ()), *tokens)
    if text_tokens := [token for token in candidates if token not in control]:
        tokenizer.init_kwargs[TEXT_TOKENS] = list(dict.fromkeys(text_tokens))
    target.mkdir()
    tokenizer.save_pretrained(target)
    if chat.processor_kwargs:
        if (processor := get_image_processor(tokenizer)) is None:
            raise ConfigError("model.vision.processor_kwargs", "the model has no image processor", hint="remove it")
        processor.save_with(target, chat.processor_kwargs)
    new = [token_id for token_id in ids if token_id not in set(known)]
    rows = chat.vocabulary and chat.vocabulary.vocab_size
    if new or rows:
        from lmray.models.loading.resize_embeddings import write_resized_embeddings

        write_resized_embeddings(source, target, new, known=known, rows=rows, trust_remote_code=trust_remote_code)
    _write_generation_config(source, target, tokenizer.eos_token_id, own_eos_id)
    metadata = {"tokens": tokens, "ids": ids, "split_special_tokens": chat.split_special_tokens}
    write_json(target / CHAT_METADATA_FILE, metadata)
    for path in source.iterdir():
        if path.name in SUPERSEDED_FILES and get_image_processor(tokenizer) is not None:
            continue
        if path.suffix in (".safetensors", *METADATA_SUFFIXES) and path.exists() and not (target / path.name).exists():
            (target / path.name).symlink_to(path.resolve())


def _fit_eos_template(tokenizer: PreTrainedTokenizerBase, text_tokens: Sequence[str]) -> str:
    """The tokenizer's `chatml_eos`, in which a control token ends every turn, so that no message can end one."""
    template = tokenizer.chat_template
    if Chatml.stop not in tokenizer.get_added_vocab() or Chatml.stop in text_tokens:
        template = template.replace(repr(Chatml.stop), "eos_token")
    # A team's endpoint renders the template with a tokenizer that may have another EOS.
    return f"{{% set eos_token = {tokenizer.eos_token!r} %}}{template}"


def _with_defaults(template: str | dict[str, str], kwargs: Mapping[str, Any]) -> str | dict[str, str]:
    """The template, or each of several, with `kwargs` as defaults. Raises ConfigError for an unused variable."""
    words = set(re.findall(r"\w+", str(template or "")))
    for name in kwargs.keys() - words:
        found = f"the chat template does not use `{name}`"
        hint = did_you_mean(name, words) or "remove it"
        raise ConfigError("model.chat_template_kwargs", found, hint=hint)
    lines = (f"{{%- set {name} = {name} if {name} is defined else {value!r} %}}\n" for name, value in kwargs.items())
    defaults = "".join(lines)
    if isinstance(template, dict):
        return {name: defaults + text for name, text in template.items()}
    return defaults + template


def _find_missing_tokens(tokenizer: PreTrainedTokenizerBase, chat: ChatSettings) -> Sequence[str]:
    template = chat.named_template
    vocabulary = tokenizer.get_vocab()
    if template is None:
        return ()
    needed = template.tokens if template.stop or tokenizer.eos_token else (*template.tokens, FALLBACK_EOS)
    return [token for token in needed if token not in vocabulary]


def _find_end_of_turn(tokenizer: PreTrainedTokenizerBase, chat: ChatSettings) -> str | None:
    """The end-of-turn token; for a custom template, the first special token after an assistant message. Other template
    errors are reported when the first example is rendered. Raises ConfigError if the tokenizer lacks the token."""
    if chat.named_template is not None:
        return chat.named_template.stop or tokenizer.eos_token or FALLBACK_EOS
    messages = [{"role": "user", "content": PROBE_PROMPT}, {"role": "assistant", "content": PROBE_COMPLETION}]
    try:
        rest = tokenizer.apply_chat_template(messages, tokenize=False).partition(PROBE_COMPLETION)[2]
    except Exception:  # templates can raise anything
        return tokenizer.eos_token
    special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
    matches = [(rest.find(token), -len(token), token) for token in special if token in rest]
    if matches:
        return min(matches)[2]
    if (end := SPECIAL_TOKEN_PATTERN.match(rest.strip())) is None:
        return tokenizer.eos_token
    hint = f"set `model.add_tokens: [{json.dumps(end[0])}]` to add it"
    found = f"ends a turn with {end[0]!r}, which is not a special token of the model"
    raise ConfigError("model.chat_template", found, hint=hint)


def _write_generation_config(source: Path, target: Path, stop: int | None, own_eos_id: int | None) -> None:
    """Writes a generation config that also stops at `stop` and `own_eos_id`."""
    from lmray.models.loading.load import read_stop_token_ids

    path = source / "generation_config.json"
    config = json.loads(path.read_text(encoding="utf-8")) if path.is_file() else {}
    candidates = (stop, *read_stop_token_ids(source), own_eos_id)
    ids = [token_id for token_id in dict.fromkeys(candidates) if token_id is not None]
    if ids:
        write_json(target / path.name, config | {"eos_token_id": ids})
