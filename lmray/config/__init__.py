"""Job files: reading YAML with line numbers, and decoding it into frozen objects, reporting all problems at once."""

from lmray.config.annotations import HoldsPath, Later, identity
from lmray.config.base import Config, Member, MemberConfig, Name, checked_name, is_name
from lmray.config.decode import decode, dump, with_overrides
from lmray.config.reader import read_document
from lmray.config.tree import Document, set_value

__all__ = [
    "Config",
    "Document",
    "HoldsPath",
    "Later",
    "Member",
    "MemberConfig",
    "Name",
    "checked_name",
    "decode",
    "dump",
    "identity",
    "is_name",
    "read_document",
    "set_value",
    "with_overrides",
]
