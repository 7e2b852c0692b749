"""Writes a byte-level BPE tokenizer, as most open models have, into GGUF metadata."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from gguf import GGUFWriter, SpecialVocab, TokenType

from lmray.errors import ArtifactError
from lmray.models.loading.load import load_tokenizer
from lmray.models.transformers_internals import GGUF_PRE_TOKENIZER_SPLITS

PRE_TOKENIZER_NAMES = {regex: name for name, regex in reversed(GGUF_PRE_TOKENIZER_SPLITS.items())}
"""GGUF's pre-tokenizer names, by split regex."""


def add_vocabulary(writer: GGUFWriter, folder: Path, *, rows: int) -> None:
    """Writes the tokenizer in `folder`, with special tokens and chat template, for an embedding of `rows` rows. Raises
    ArtifactError for other tokenizer types, and for a pre-tokenizer that GGUF has no name for."""
    tokenizer: Any = load_tokenizer(folder, chat=False)
    spec = json.loads(tokenizer.backend_tokenizer.to_str())
    model = spec["model"]
    if model["type"] != "BPE" or model.get("byte_fallback") or (spec.get("decoder") or {}).get("type") != "ByteLevel":
        found = f"is {model['type']} over characters, which cannot be written as GGUF"
        raise ArtifactError(f"tokenizer in {folder}", found, allowed="byte-level BPE", hint="`--format hf` exports it")
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(_name_pre_tokenizer(spec, folder))
    tokens, types = _list_tokens(tokenizer, rows)
    writer.add_token_list(tokens)
    writer.add_token_types(types)
    special = SpecialVocab(folder, load_merges=bool(model["merges"]), n_vocab=rows)
    special.add_special_token.update(_detect_added_tokens(tokenizer))
    special.add_to_gguf(writer, quiet=True)
    writer.add_add_space_prefix(False)


def _list_tokens(tokenizer: Any, rows: int) -> tuple[list[str], list[TokenType]]:
    """One token per embedding row; rows without a token are marked unused."""
    by_id = {index: token for token, index in tokenizer.get_vocab().items()}
    added = tokenizer.added_tokens_decoder
    tokens, types = [], []
    for index in range(rows):
        tokens.append(by_id.get(index, f"[PAD{index}]"))
        if index in added:
            types.append(TokenType.CONTROL if added[index].special else TokenType.USER_DEFINED)
        else:
            types.append(TokenType.NORMAL if index in by_id else TokenType.UNUSED)
    return tokens, types


def _detect_added_tokens(tokenizer: Any) -> dict[str, bool]:
    """Whether the tokenizer actually adds BOS and EOS when encoding."""
    with_special, plain = (tokenizer("a", add_special_tokens=on)["input_ids"] for on in (True, False))
    adds_tokens = len(with_special) > len(plain)
    return {
        "bos": adds_tokens and with_special[0] == tokenizer.bos_token_id,
        "eos": adds_tokens and with_special[-1] == tokenizer.eos_token_id,
    }


def _name_pre_tokenizer(spec: dict[str, Any], folder: Path) -> str:
    if not spec["model"]["merges"]:
        return "gpt-2"  # without merges, the pre-tokenizer makes no difference
    if spec.get("normalizer") not in (None, {"type": "NFC"}):
        raise _make_unsupported_error(folder, f"has a normalizer ({spec['normalizer']['type']})")
    split: dict[str, Any] = spec["pre_tokenizer"] or {"type": "nothing"}
    steps = split["pretokenizers"] if split["type"] == "Sequence" else [split]
    kinds = [step["type"] for step in steps]
    regexes = [step.get("pattern", {}).get("Regex") for step in steps if step["type"] == "Split"]
    if any(step.get("add_prefix_space") for step in steps):
        raise _make_unsupported_error(folder, "has a pre-tokenizer with `add_prefix_space`")
    if kinds == ["ByteLevel"] and steps[0]["use_regex"]:
        return "gpt-2"
    if kinds == ["Digits", "ByteLevel"] and steps[0]["individual_digits"] and steps[1]["use_regex"]:
        return "smollm"
    if kinds == ["Split", "ByteLevel"] and regexes[0] in PRE_TOKENIZER_NAMES and not steps[1]["use_regex"]:
        return PRE_TOKENIZER_NAMES[regexes[0]]
    raise _make_unsupported_error(folder, f"has a pre-tokenizer ({' and '.join(kinds)})")


def _make_unsupported_error(folder: Path, found: str) -> ArtifactError:
    allowed = "the pre-tokenizers " + ", ".join(sorted({"gpt-2", "smollm", *PRE_TOKENIZER_NAMES.values()}))
    return ArtifactError(f"tokenizer in {folder}", f"{found} that GGUF has no name for", allowed=allowed)
