"""LMFlow's format: `{"type": TYPE, "instances": [...]}`. Each instance is a row tagged with its file's type."""

from __future__ import annotations

from dataclasses import replace

from lmray.data.base import ChatMapping, DataRow, Example
from lmray.data.chat.turns import describe_type, get_text, prepend_system, read_column
from lmray.data.mappings.alpaca import Alpaca
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.text import Text
from lmray.errors import DataError, did_you_mean

MAPPING_BY_TYPE = {
    "text_only": Text(),
    "text2text": Alpaca(instruction="input", input=None, system=None, history=None, tools=None),
    "conversation": Messages(),
}
READABLE_TYPES = (*MAPPING_BY_TYPE, "paired_conversation")
LMFLOW_TYPES = (
    *READABLE_TYPES,
    "paired_text_to_text",
    "text_to_textlist",
    "text_to_scored_textlist",
    "float_only",
    "image_text",
)
"""All dataset types of LMFlow."""


class Lmflow(ChatMapping):
    """LMFlow types `text_only` (plain text), `text2text` (single turn), `conversation` (with `system`, `tools`) and
    `paired_conversation` (preference pairs)."""

    def accepts(self, row: DataRow) -> bool:
        return row.value.get("type") != "text_only" or MAPPING_BY_TYPE["text_only"].accepts(row)

    def to_example(self, row: DataRow) -> Example:
        row_type = row.value.get("type")
        if row_type == "paired_conversation":
            chosen = self._read_side(row, "chosen")
            rejected = self._read_side(row, "rejected")
            return replace(chosen, where=row.where, columns=row.value, rejected=rejected.messages)
        if not isinstance(row_type, str) or row_type not in MAPPING_BY_TYPE:
            hint = did_you_mean(str(row_type), READABLE_TYPES)
            if row_type == "paired_text_to_text":
                hint = "write pairs as rows with `prompt`, `chosen`, `rejected`"
            raise DataError(row.locate("type"), f"is {row_type!r}", allowed=", ".join(READABLE_TYPES), hint=hint)
        example = MAPPING_BY_TYPE[row_type].to_example(row)
        if row_type != "conversation":
            return example
        messages = prepend_system(example.messages, get_text(row, "system"))
        return Example(messages, row.where, columns=row.value, tools=example.tools)

    def _read_side(self, row: DataRow, column: str) -> Example:
        side = read_column(row, column)
        if not isinstance(side, dict):
            raise DataError(row.locate(column), f"holds {describe_type(side)}", allowed="an object with `messages`")
        return self.to_example(DataRow(row.locate(column), {**side, "type": "conversation"}))
