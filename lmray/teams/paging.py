"""OpenAI's cursor pagination. Ids sort by time, so a cursor stays valid when its object is deleted."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from lmray.inference.protocol.failures import RequestError

CURSOR_PATTERN = r"^[a-z]+[-_][0-9a-f]{28}$"


@dataclass(frozen=True)
class PageQuery:
    """The page of a list that a client asks for."""

    after: str | None = None
    limit: int = 20
    is_ascending: bool = False

    @classmethod
    def parse(cls, query: Mapping[str, str], *, default_limit: int = 20, max_limit: int = 100) -> PageQuery:
        """Reads `after`, `limit` and `order`. Raises RequestError."""
        after = query.get("after")
        limit = query.get("limit", str(default_limit))
        order = query.get("order", "desc")
        if after is not None and not re.fullmatch(CURSOR_PATTERN, after):
            raise RequestError("after", f"`{after}` is not an id", allowed="the id of the previous page's last object")
        if not re.fullmatch(r"[0-9]{1,9}", limit) or not 1 <= int(limit) <= max_limit:
            raise RequestError("limit", f"is `{limit}`", allowed=f"1 to {max_limit}")
        if order not in ("asc", "desc"):
            raise RequestError("order", f"is `{order}`", allowed="asc, desc")
        return cls(after, int(limit), order == "asc")

    def follows(self, id: str) -> bool:
        """Whether `id` comes after the cursor."""
        return self.after is None or (id > self.after if self.is_ascending else id < self.after)

    def select(self, ids: Iterable[str]) -> list[str]:
        """The `ids` that follow the cursor, in the requested order."""
        return sorted(filter(self.follows, ids), reverse=not self.is_ascending)


def make_page(objects: Iterable[Mapping[str, Any]], query: PageQuery) -> dict[str, Any]:
    """A `list` object with the first of `objects`, which follow the cursor. Reads one more than the limit."""
    data = list(islice(objects, query.limit + 1))
    has_more = len(data) > query.limit
    data = data[: query.limit]
    ends = {"first_id": data[0]["id"] if data else None, "last_id": data[-1]["id"] if data else None}
    return {"object": "list", "data": data, "has_more": has_more, **ends}
