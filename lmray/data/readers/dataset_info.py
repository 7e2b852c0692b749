"""Reads LLaMA-Factory data folders unchanged: `PATH/dataset_info.json:NAME`.

An entry names a file, its columns and its role tags. The columns that lmray's mappings expect are added to its rows.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lmray.config.paths import ENTRY, entry_file
from lmray.data.base import DataRow, Mapping
from lmray.data.chat.turns import describe_type, read_column, read_turns
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.preference import Preference
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.mappings.text import Text
from lmray.errors import DataError, did_you_mean

_ALPACA = {"prompt": "instruction", "query": "input", "response": "output", "chosen": "chosen", "rejected": "rejected"}
_SHAREGPT = {"messages": "conversations", "chosen": "chosen", "rejected": "rejected"}
_COLUMNS = (*_ALPACA, "messages", "history", "system", "tools", "kto_tag", "images")
_FORMATTINGS = ("alpaca", "sharegpt", "openai")
"""`openai` is `sharegpt` with `tool_calls`, which lmray reads in both."""
_MEDIA = ("videos", "audios")
_TAGS = ("role_tag", "content_tag", "user_tag", "assistant_tag", "observation_tag", "function_tag", "system_tag")


@dataclass(frozen=True)
class DatasetInfoEntry:
    """One dataset of a `dataset_info.json`."""

    source: str
    """The location of its rows, in the syntax of a job's `source`."""
    mapping: Mapping
    adapt: Callable[[DataRow], DataRow]
    """Converts a row of the file to one that `mapping` reads."""
    definition: dict[str, Any]
    """The entry's raw JSON."""
    folder: Path | None = None
    """The folder of the `dataset_info.json`."""


def is_entry(source: str) -> bool:
    return entry_file(source) is not None


def read_entry(source: str, job_mapping: Mapping | None) -> DatasetInfoEntry:
    """Reads the entry that `source` names; the job's own `job_mapping` may only be `preference`, to set `use`. Raises
    DataError for an invalid file, an unknown name or an unsupported feature."""
    match = ENTRY.fullmatch(source)
    assert match is not None
    path = Path(match["path"]).expanduser()
    name = match["name"]
    entry = _load_entry(path, name)
    where = f"{path}: {name}"
    layout = _read_layout(entry, where)
    if job_mapping is not None and not (isinstance(job_mapping, Preference) and isinstance(layout.mapping, Preference)):
        hint = "remove `mapping`; it may be `{name: preference, use: chosen}` for an entry with preferences"
        raise DataError(where, f"defines its own format, but the job sets the mapping `{job_mapping.name}`", hint=hint)
    mapping = job_mapping if job_mapping is not None else layout.mapping
    if column := (entry.get("columns") or {}).get("images"):
        mapping = mapping.model_copy(update={"image": column})
    return DatasetInfoEntry(_resolve_location(entry, path.parent, where), mapping, layout.adapt, entry, path.parent)


@dataclass(frozen=True)
class _Layout:
    mapping: Mapping
    adapt: Callable[[DataRow], DataRow] = lambda row: row


def _load_entry(path: Path, name: str | None) -> dict[str, Any]:
    try:
        entries = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise DataError(str(path), "no such file", hint="write PATH/dataset_info.json:NAME") from None
    except (OSError, ValueError) as error:
        raise DataError(str(path), f"is not a readable dataset_info.json: {error}") from None
    if not isinstance(entries, dict):
        raise DataError(str(path), f"holds {describe_type(entries)}", allowed="an object with an entry per dataset")
    if name is None or not isinstance(entries.get(name), dict):
        found = f"defines no dataset `{name}`" if name else "holds several datasets, and none is named"
        hint = did_you_mean(name or "", entries) or "write dataset_info.json:NAME"
        raise DataError(str(path), found, allowed=", ".join(entries), hint=hint)
    return entries[name]


def _resolve_location(entry: dict[str, Any], folder: Path, where: str) -> str:
    if entry.get("num_samples"):
        hint = "remove `num_samples`, and give the source a `weight`"
        raise DataError(where, "asks for a random sample (`num_samples`), which lmray does not support", hint=hint)
    if entry.get("file_name"):
        return str(folder / (entry.get("folder") or "") / entry["file_name"])
    if entry.get("hf_hub_url"):
        parts = (entry["hf_hub_url"], entry.get("subset"), entry.get("split") or "train")
        return "hf:" + ":".join(part for part in parts if part)
    if entry.get("cloud_file_name"):
        return entry["cloud_file_name"]
    allowed = "file_name, hf_hub_url or cloud_file_name"
    raise DataError(where, f"has no supported location: {', '.join(entry)}", allowed=allowed)


def _read_layout(entry: dict[str, Any], where: str) -> _Layout:
    formatting = entry.get("formatting", "alpaca")
    if formatting not in _FORMATTINGS:
        hint = did_you_mean(str(formatting), _FORMATTINGS)
        raise DataError(f"{where}: formatting", f"is {formatting!r}", allowed=", ".join(_FORMATTINGS), hint=hint)
    columns = _resolve_columns(entry, _ALPACA if formatting == "alpaca" else _SHAREGPT, where)
    if formatting == "alpaca" and columns.keys() == {"prompt"}:
        return _Layout(Text(column=columns["prompt"]))
    tags = entry.get("tags") or {}
    mapping = _make_alpaca(columns, where) if formatting == "alpaca" else _make_sharegpt(columns, tags, where)
    if entry.get("ranking"):
        return _Layout(Preference(), lambda row: _adapt_pair(row, mapping, columns))
    if "kto_tag" in columns:
        return _Layout(Preference(), lambda row: _adapt_labeled(row, mapping, columns))
    return _Layout(mapping)


def _resolve_columns(entry: dict[str, Any], default: dict[str, str], where: str) -> dict[str, str]:
    """Column role -> column name. If the entry lists `columns`, no defaults apply."""
    named = entry.get("columns")
    if named is None:
        return default
    if not isinstance(named, dict):
        allowed = "an object: role of a column -> its name"
        raise DataError(f"{where}: columns", f"holds {describe_type(named)}", allowed=allowed)
    _check_keys(named, _COLUMNS, f"{where}: columns", media=_MEDIA)
    return {key: column for key, column in named.items() if column}


def _check_keys(keys: Iterable[str], known: tuple[str, ...], where: str, *, media: tuple[str, ...] = ()) -> None:
    for key in keys:
        if key not in known:
            hint = "lmray reads text and images only" if key in media else did_you_mean(key, known)
            raise DataError(where, f"`{key}` is not supported", allowed=", ".join(known), hint=hint)


def _make_alpaca(columns: dict[str, str], where: str) -> Alpaca:
    if "prompt" not in columns:
        raise DataError(f"{where}: columns", "name no `prompt`", allowed=", ".join(_COLUMNS))
    return Alpaca(
        instruction=columns["prompt"],
        input=columns.get("query"),
        output=columns.get("response", "output"),
        system=columns.get("system"),
        history=columns.get("history"),
        tools=columns.get("tools"),
    )


def _make_sharegpt(columns: dict[str, str], tags: dict[str, str], where: str) -> Sharegpt:
    _check_keys(tags, _TAGS, f"{where}: tags")
    return Sharegpt(
        conversations=columns.get("messages", "conversations"),
        system=columns.get("system"),
        tools=columns.get("tools"),
        **{key: tag for key, tag in tags.items() if tag},
    )


def _adapt_pair(row: DataRow, mapping: Alpaca | Sharegpt, columns: dict[str, str]) -> DataRow:
    """Adds `prompt`, `chosen` and `rejected` for the `preference` mapping."""
    prompt = mapping.read_prompt(row) if isinstance(mapping, Alpaca) else mapping.turns(row)
    completions = {}
    for key in ("chosen", "rejected"):
        column = columns.get(key, key)
        value = read_column(row, column)
        if isinstance(mapping, Sharegpt):
            value = read_turns([value], row.locate(column), mapping.dialect)
        completions[key] = value if isinstance(value, str) else list(value)
    return _add_columns(row, columns, prompt=list(prompt), **completions)


def _adapt_labeled(row: DataRow, mapping: Alpaca | Sharegpt, columns: dict[str, str]) -> DataRow:
    """Adds `prompt`, `completion` and `label` for the `preference` mapping."""
    messages = mapping.to_example(row).messages
    label = read_column(row, columns["kto_tag"])
    return _add_columns(row, columns, prompt=list(messages[:-1]), completion=[messages[-1]], label=label)


def _add_columns(row: DataRow, columns: dict[str, str], **values: object) -> DataRow:
    tools = row.value.get(columns["tools"]) if "tools" in columns else None
    return DataRow(row.where, {**row.value, **values, "tools": tools})
