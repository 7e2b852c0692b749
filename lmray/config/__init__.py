"""Job files: reading YAML with line numbers, and decoding it into frozen objects, reporting all problems at once."""

from lmray.config.annotations import CHOSEN, HoldsPath, OmitFromRunKey, dump_for_run_key
from lmray.config.base import Component, ComponentConfig, Config, Name, is_name, validate_name
from lmray.config.decode import decode, dump, dump_written, with_overrides
from lmray.config.reader import read_document
from lmray.config.short_forms import OneOrMore, ShortForm, ShortSection
from lmray.config.tree import Document, set_value

__all__ = [
    "CHOSEN",
    "Component",
    "ComponentConfig",
    "Config",
    "Document",
    "HoldsPath",
    "Name",
    "OmitFromRunKey",
    "OneOrMore",
    "ShortForm",
    "ShortSection",
    "decode",
    "dump",
    "dump_for_run_key",
    "dump_written",
    "is_name",
    "read_document",
    "set_value",
    "validate_name",
    "with_overrides",
]
