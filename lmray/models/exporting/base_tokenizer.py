"""Rewrites an export's tokenizer as its base model's own files, with only the tokens and settings that jobs changed.

transformers 5 saves a tokenizer that transformers 4 cannot load, and leaves out files such as `tokenizer.model`. The
rewritten files are used only if transformers reads them as it read the saved files.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from tokenizers import Tokenizer
from transformers import PreTrainedTokenizerBase

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError
from lmray.models.exporting.base_config import Json, copy_code, read_object
from lmray.models.importing.folder import TOKENIZER_FILES
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.models.saved import CONFIG
from lmray.models.transformers_internals import CHAT_TEMPLATE_FILE, LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE
from lmray.models.vocabulary import FLAGS
from lmray.store.storage.files import write_atomic, write_json

SETTINGS_FILE = "tokenizer_config.json"
BACKEND_FILE = "tokenizer.json"
SPECIAL_TOKENS_FILE = "special_tokens_map.json"
ADDED_TOKENS_FILE = "added_tokens.json"
JINJA_FILES = tuple(pattern for pattern in TOKENIZER_FILES if pattern.endswith(".jinja"))
PATH_KEYS = ("name_or_path", "special_tokens_map_file", "tokenizer_file")
"""Settings with paths on the machine that saved the base model."""
UNCOMPARED_KEYS = (
    "backend", "is_local", "local_files_only", "model_specific_special_tokens", "added_tokens_decoder",
    "max_length", "stride", "truncation_strategy", "pad_to_multiple_of", "pad_token_type_id",
)  # fmt: skip
"""Settings that only say how a tokenizer was loaded or last called, or that repeat other settings."""
STAGES = ("normalizer", "pre_tokenizer", "post_processor", "decoder")
"""The parts of `tokenizer.json` around the vocabulary."""
PROBES = ("Hello, World! It's 12345.\n\n1.  2 a_b(x);\r\n\tend  ", " Café cafe\u0301 \ufb01 日本語。 ½ हिन्दी 🙂")
"""Texts on which the usual normalizers and pre-tokenizers differ."""
logger = get_logger(__name__)


@dataclass(frozen=True)
class _Description:
    """A tokenizer as transformers reads it, whichever files it comes from."""

    settings: Json = field(compare=False)
    backend: Json
    """The content of `tokenizer.json`; empty for a tokenizer that is written in Python."""
    added_tokens: dict[int, Json]
    template: str | dict[str, str] | None
    affixes: dict[str, bool]
    """Whether it adds BOS and EOS, under the keys from which transformers 4 rebuilds the post-processor."""
    probe_ids: dict[str, list[int]]
    """The tokens of a few texts."""


def restore_tokenizer(folder: Path, base: Path | None, *, trust_remote_code: bool = False) -> None:
    """Rewrites the tokenizer in `folder`, starting from the files in `base`.

    Without `base`, the saved settings are renamed to those that transformers 4 and 5 both read.

    Raises:
        ArtifactError: A tokenizer is unreadable, or the result would be another one. `folder` is then unchanged.
    """
    if base is not None and _read_files(base) == _read_files(folder):
        return

    wanted = _describe(folder, trust_remote_code=trust_remote_code)
    with tempfile.TemporaryDirectory() as scratch:
        staged = Path(scratch)
        copy_code(folder, staged)
        _copy_files(folder, staged, (CONFIG, *TOKENIZER_FILES))  # the config may decide the tokenizer's class
        if base is None:
            _rename_settings(staged, wanted)
        else:
            _start_from_base(staged, base, wanted)

        found = _describe(staged, trust_remote_code=trust_remote_code)
        before = _read_files(staged)
        _set_settings(staged, _list_changed_settings(found, wanted))
        if found.added_tokens != wanted.added_tokens:
            _set_added_tokens(staged, found, wanted)
        splits_differently = _keep_trained_splitting(staged, wanted)

        if _read_files(staged) != before:
            found = _describe(staged, trust_remote_code=trust_remote_code)
        if found != wanted or _list_changed_settings(found, wanted):
            raise ArtifactError("the tokenizer's files", "would describe another tokenizer")
        _copy_files(staged, folder, TOKENIZER_FILES)
    if splits_differently:
        logger.info("note: %s splits text as transformers did in training, unlike the base model's file", BACKEND_FILE)


def _read_files(folder: Path, patterns: Iterable[str] = TOKENIZER_FILES) -> dict[Path, bytes]:
    paths = [path for pattern in patterns for path in folder.glob(pattern)]
    return {path.relative_to(folder): path.read_bytes() for path in paths}


def _copy_files(source: Path, target: Path, patterns: Iterable[str]) -> None:
    for name, content in _read_files(source, patterns).items():
        write_atomic(target / name, content)


def _update(path: Path, changes: Json, *, remove: Iterable[str] = ()) -> None:
    """Edits the JSON object in `path`. A file that needs no change keeps its bytes."""
    before = read_object(path)
    after = before.copy()
    for key in remove:
        after.pop(key, None)
    after |= changes
    if after != before:
        write_json(path, after)


def _describe(folder: Path, *, trust_remote_code: bool) -> _Description:
    tokenizer = load_tokenizer(folder, chat=False, trust_remote_code=trust_remote_code)
    try:
        return _describe_loaded(tokenizer)
    except Exception as error:  # files that do not belong together may load, and then raise anything
        raise ArtifactError("the tokenizer's files", f"cannot be used: {error}") from None


def _describe_loaded(tokenizer: PreTrainedTokenizerBase) -> _Description:
    with tempfile.TemporaryDirectory() as scratch:
        tokenizer.save_pretrained(scratch)
        settings = read_object(Path(scratch, SETTINGS_FILE))
        backend = read_object(Path(scratch, BACKEND_FILE))

    # Every call sets these two again.
    backend.pop("truncation", None)
    backend.pop("padding", None)

    added_tokens = {}
    for token_id, token in sorted(tokenizer.added_tokens_decoder.items()):
        added_tokens[token_id] = {name: getattr(token, name) for name in ("content", *FLAGS)}

    ids = tokenizer.encode("a")
    affixes = {
        "add_bos_token": len(ids) > 1 and ids[0] == tokenizer.bos_token_id,
        "add_eos_token": len(ids) > 1 and ids[-1] == tokenizer.eos_token_id,
    }

    texts: list[str] = list(PROBES)
    if added_tokens:  # SentencePiece's conversions differ in whether a space follows a special token
        content = added_tokens[min(added_tokens)]["content"]
        texts.append(f"{content}Hello{content} world")
    probe_ids = {text: tokenizer.encode(text, verbose=False) for text in texts}
    return _Description(settings, backend, added_tokens, tokenizer.chat_template, affixes, probe_ids)


def _rename_settings(staged: Path, wanted: _Description) -> None:
    """Replaces the settings that only transformers 5 reads."""
    settings = wanted.settings
    named_tokens = settings.get("model_specific_special_tokens") or {}  # such as `image_token`
    changes = wanted.affixes | {"extra_special_tokens": named_tokens}
    _update(staged / SETTINGS_FILE, changes, remove=["model_specific_special_tokens"])
    _set_settings(
        staged, {key: settings[key] for key in ("tokenizer_class", "extra_special_tokens") if key in settings}
    )


def _start_from_base(staged: Path, base: Path, wanted: _Description) -> None:
    """Puts the files of `base` over the saved files in `staged`, and keeps the saved chat template."""
    (staged / SETTINGS_FILE).unlink()
    _copy_files(base, staged, [pattern for pattern in TOKENIZER_FILES if pattern not in JINJA_FILES])
    settings = read_object(staged / SETTINGS_FILE)
    changes: Json = {key: value for key, value in wanted.affixes.items() if settings.get(key) is not None}

    # A reader of the base model may not know `.jinja` files, so the template also goes where the base model has it.
    template = wanted.template
    has_jinja = (base / CHAT_TEMPLATE_FILE).is_file() and (staged / CHAT_TEMPLATE_FILE).is_file()
    if "chat_template" in settings or (template and not has_jinja):
        changes["chat_template"] = template
        if isinstance(template, dict):
            changes["chat_template"] = [{"name": name, "template": text} for name, text in template.items()]
    if (staged / LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE).is_file():
        _update(staged / LEGACY_PROCESSOR_CHAT_TEMPLATE_FILE, {"chat_template": template})
    _update(staged / SETTINGS_FILE, changes, remove=PATH_KEYS)

    # An adapter has no config from which the class could be inferred.
    can_infer_class = bool(settings) and (staged / CONFIG).is_file()
    if "tokenizer_class" not in settings and not can_infer_class:
        _set_settings(staged, {"tokenizer_class": wanted.settings["tokenizer_class"]})


def _list_changed_settings(found: _Description, wanted: _Description) -> Json:
    token_keys = [key for key in found.settings if key.endswith("_token")]  # a token that was unset is not saved
    keys = [key for key in (*wanted.settings, *token_keys) if key not in UNCOMPARED_KEYS]
    return {key: wanted.settings.get(key) for key in keys if found.settings.get(key) != wanted.settings.get(key)}


def _set_settings(staged: Path, changes: Json) -> None:
    """Writes `changes`, which have the names of transformers 5, under the names that both releases read."""
    changes = changes.copy()
    if changes.get("tokenizer_class") == "TokenizersBackend":
        changes["tokenizer_class"] = "PreTrainedTokenizerFast"
    has_new_list = isinstance(read_object(staged / SETTINGS_FILE).get("extra_special_tokens"), list)
    if "extra_special_tokens" in changes and not has_new_list:
        changes["additional_special_tokens"] = changes.pop("extra_special_tokens")
    _update(staged / SETTINGS_FILE, changes)

    # Some readers let this file override the settings.
    if (staged / SPECIAL_TOKENS_FILE).is_file():
        tokens = {key: value for key, value in changes.items() if key.endswith(("_token", "_special_tokens"))}
        _update(staged / SPECIAL_TOKENS_FILE, tokens)


def _set_added_tokens(staged: Path, found: _Description, wanted: _Description) -> None:
    """Writes the added tokens into every file that lists them."""
    tokens = wanted.added_tokens
    if wanted.backend:
        _update(staged / BACKEND_FILE, {"added_tokens": wanted.backend["added_tokens"]})
    decoder = {str(token_id): token for token_id, token in tokens.items()}
    _update(staged / SETTINGS_FILE, {"added_tokens_decoder": decoder})
    if (staged / ADDED_TOKENS_FILE).is_file():
        new = {token["content"]: token_id for token_id, token in tokens.items() if token_id not in found.added_tokens}
        _update(staged / ADDED_TOKENS_FILE, new)


def _keep_trained_splitting(staged: Path, wanted: _Description) -> bool:
    """Makes `tokenizer.json` split text as it was split in training. Returns whether it did not before.

    A tokenizer class of transformers 5 takes only the vocabulary from that file: `GPT2Tokenizer` leaves out SmolLM2's
    rule for digits. Other readers follow the file, and would give the model tokens that it was not scored on.
    """
    path = staged / BACKEND_FILE
    if not wanted.backend:
        return False
    if not path.is_file():
        write_json(path, wanted.backend)

    if _encode(path, wanted.probe_ids) != wanted.probe_ids:
        _update(path, {stage: wanted.backend[stage] for stage in STAGES})
        return True
    return False


def _encode(path: Path, texts: Iterable[str]) -> dict[str, list[int]]:
    try:
        tokenizer = Tokenizer.from_file(str(path))
        tokenizer.no_padding()
        tokenizer.no_truncation()
        return {text: tokenizer.encode(text).ids for text in texts}
    except Exception as error:  # the library raises no narrower type
        raise ArtifactError(BACKEND_FILE, f"cannot be loaded: {error}") from None
