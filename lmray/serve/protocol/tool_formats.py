"""The supported tool call formats, and their detection from a chat template."""

from __future__ import annotations

from lmray.serve.protocol.tools import CallForm, Calls
from lmray.serve.protocol.tools_bare import Llama, Mistral
from lmray.serve.protocol.tools_tagged import Tagged

TAGGED = Tagged()
FORMS: tuple[CallForm, ...] = (TAGGED, Llama(), Mistral())


def form_of(template: object) -> CallForm | None:
    """The tool call format of a chat template; None if it has none or an unknown one."""
    return next((form for form in FORMS if form.is_of(template)), None) if isinstance(template, str) else None


def read_whole(completion: str) -> tuple[str, Calls]:
    """Split a finished completion into text and tool calls, in any format."""
    for form in FORMS:
        parser = form.reader()
        text, calls = parser.push(completion)
        rest, more = parser.finish()
        if calls + more:
            return text + rest, calls + more
    return completion, ()
