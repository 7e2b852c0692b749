"""Job files: reading YAML with line numbers, and decoding it into frozen objects, reporting all problems at once."""

from lmray.config.annotations import HoldsPath, OmitDefaultFromRunKey, OmitFromRunKey, dump_for_run_key
from lmray.config.base import Component, ComponentConfig, Config, Name, RenamedFields, is_name, validate_name
from lmray.config.decode import decode, dump, with_overrides
from lmray.config.reader import read_document
from lmray.config.tree import Document, set_value

__all__ = [
    "Component",
    "ComponentConfig",
    "Config",
    "Document",
    "HoldsPath",
    "Name",
    "OmitDefaultFromRunKey",
    "OmitFromRunKey",
    "RenamedFields",
    "decode",
    "dump",
    "dump_for_run_key",
    "is_name",
    "read_document",
    "set_value",
    "validate_name",
    "with_overrides",
]
