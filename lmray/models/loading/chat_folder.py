"""A model's folder with another chat template and more special tokens: what is not changed is linked.

Its tokenizer renders the template and ends a turn with the template's stop token, its generation config stops there,
and its embedding has a row for every token.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from lmray.config.places import cache_root
from lmray.errors import ConfigError, did_you_mean
from lmray.models.chat import FACTS, TEXT_TOKENS, Chat
from lmray.models.loading.hub_models import list_weight_files
from lmray.models.loading.load import load_tokenizer, stop_token_ids_in
from lmray.models.loading.resize_embeddings import write_rows
from lmray.storage.files import build_once, read_json, sha256_file, sha256_json, write_json

VERSION = "chat-2"
"""Folder of such folders; a new number where they are made otherwise."""
SMALL = (".json", ".jinja", ".model", ".txt", ".py")
"""Endings of what lies beside weights and is part of a model."""
END = "<|endoftext|>"
"""Ends a text where a tokenizer has no token for it."""
ASKED, ANSWERED = "lmray asks", "lmray answers"
TOKEN = re.compile(r"<[^\s<>]+>|\[[^\s\[\]]+\]")
"""What is likely meant to be a special token."""


@dataclass(frozen=True)
class ChatFolder:
    """A model folder, and how it is asked."""

    folder: Path
    chat: Chat
    """With the tokens that the template brought."""
    token_ids: tuple[int, ...]
    """Of `chat.tokens`, whose rows are to be trained."""


def chat_folder(source: Path, chat: Chat, *, digest: str, trust_remote_code: bool = False) -> ChatFolder:
    """The model in folder `source`, whose weights have this `digest`, to be asked as `chat` says. Raises ConfigError
    for a template that the tokenizer cannot write."""
    small = {one.name: sha256_file(one) for one in sorted(source.iterdir()) if one.suffix in SMALL}
    key = sha256_json(
        [VERSION, str(source.resolve()), digest, small, _text(chat), chat.record(), chat.split_special_tokens]
    )
    folder = build_once(
        cache_root() / "models" / VERSION / key,
        lambda scratch: _write(source, scratch, chat, trust_remote_code=trust_remote_code),
    )
    for name in list_weight_files(source):  # links to shards that are not downloaded yet, for `fetch_weights`
        with suppress(FileExistsError):
            (folder / name).symlink_to((source / name).resolve())
    facts = read_json(folder / FACTS, hint=f"remove {folder}, which is made again")
    return ChatFolder(folder, replace(chat, tokens=tuple(facts["tokens"])), tuple(facts["ids"]))


def _text(chat: Chat) -> str | None:
    return chat.template if chat.member is None else chat.member.text


def _write(source: Path, target: Path, chat: Chat, *, trust_remote_code: bool) -> None:
    tokenizer: Any = load_tokenizer(source, chat=False, trust_remote_code=trust_remote_code)
    if chat.vocabulary is not None and (wrong := chat.vocabulary.apply(tokenizer)):
        found, hint = f"does not fit the model's tokenizer: `{wrong[0]}`", "use the adapter merged: `artifact:NAME`"
        raise ConfigError("model.vocabulary", found, hint=hint)
    known = sorted(set(tokenizer.get_vocab().values()))
    tokens = list(dict.fromkeys((*chat.tokens, *_lacking(tokenizer, chat))))
    tokenizer.add_tokens(tokens, special_tokens=True)
    ids = tokenizer.convert_tokens_to_ids(tokens)
    if chat.template is not None:
        begins = tokenizer("")["input_ids"][:1] == [tokenizer.bos_token_id]
        named = chat.member is not None
        tokenizer.chat_template = ("{{ bos_token }}" if begins and named else "") + (_text(chat) or "")
        if chat.vocabulary is None or chat.vocabulary.eos_token is None:
            tokenizer.eos_token = _stop(tokenizer, chat)
    if chat.kwargs:
        tokenizer.chat_template = _with_defaults(tokenizer.chat_template, chat.kwargs)
    control = {tokenizer.eos_token, *(chat.member.tokens if chat.member else ())}
    if own := [one for one in (*(tokenizer.init_kwargs.get(TEXT_TOKENS) or ()), *tokens) if one not in control]:
        tokenizer.init_kwargs[TEXT_TOKENS] = list(dict.fromkeys(own))
    target.mkdir()
    tokenizer.save_pretrained(target)
    new, rows = [one for one in ids if one not in set(known)], chat.vocabulary and chat.vocabulary.vocab_size
    if new or rows:
        write_rows(source, target, new, known=known, rows=rows, trust_remote_code=trust_remote_code)
    _write_stops(source, target, tokenizer.eos_token_id)
    write_json(target / FACTS, {"tokens": tokens, "ids": ids, "split_special_tokens": chat.split_special_tokens})
    for path in source.iterdir():
        if path.suffix in (".safetensors", *SMALL) and path.exists() and not (target / path.name).exists():
            (target / path.name).symlink_to(path.resolve())


def _with_defaults(template: Any, kwargs: Mapping[str, Any]) -> Any:
    """The template, or each of several, with `kwargs` as the defaults of its variables. Raises ConfigError for one
    that it does not read."""
    words = set(re.findall(r"\w+", str(template or "")))
    for name in kwargs.keys() - words:
        found, hint = f"the chat template reads no `{name}`", did_you_mean(name, words) or "leave it out"
        raise ConfigError("model.chat_template_kwargs", found, hint=hint)
    lines = (f"{{%- set {name} = {name} if {name} is defined else {value!r} %}}\n" for name, value in kwargs.items())
    defaults = "".join(lines)

    return (
        {name: defaults + one for name, one in template.items()} if isinstance(template, dict) else defaults + template
    )


def _lacking(tokenizer: Any, chat: Chat) -> Sequence[str]:
    """Tokens of the template that the tokenizer has not."""
    member, vocabulary = chat.member, tokenizer.get_vocab()
    if member is None:
        return ()
    needed = member.tokens if member.stop or tokenizer.eos_token else (*member.tokens, END)
    return [token for token in needed if token not in vocabulary]


def _stop(tokenizer: Any, chat: Chat) -> str | None:
    """What ends a turn: of a template from a file, the first special token after an answer. What else is wrong with one
    is told with the first row that it writes. Raises ConfigError for a token that the tokenizer lacks."""
    if chat.member is not None:
        return chat.member.stop or tokenizer.eos_token or END
    messages = [{"role": "user", "content": ASKED}, {"role": "assistant", "content": ANSWERED}]
    try:
        rest = tokenizer.apply_chat_template(messages, tokenize=False).partition(ANSWERED)[2]
    except Exception:  # a template is a program
        return tokenizer.eos_token
    special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
    found = [(rest.find(token), -len(token), token) for token in special if token in rest]
    if found:
        return min(found)[2]
    if (end := TOKEN.match(rest.strip())) is None:
        return tokenizer.eos_token
    hint = f"set `model.add_tokens: [{json.dumps(end[0])}]`, and it is one"
    found = f"ends an answer with {end[0]!r}, which is no special token of the model"
    raise ConfigError("model.chat_template", found, hint=hint)


def _write_stops(source: Path, target: Path, stop: int | None) -> None:
    """A generation config that ends answers at `stop` too."""
    path = source / "generation_config.json"
    config = json.loads(path.read_text(encoding="utf-8")) if path.is_file() else {}
    ids = [one for one in dict.fromkeys((stop, *stop_token_ids_in(source))) if one is not None]
    if ids:
        write_json(target / path.name, config | {"eos_token_id": ids})
