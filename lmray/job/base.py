"""What all jobs have, and what several kinds of them share."""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field, field_validator

from lmray.components import TASKS
from lmray.config import Config, Document, HoldsPath, Member, Name, decode, dump, set_value
from lmray.tasks.base import Task


class EvaluateArgs(Config):
    tasks: tuple[Annotated[Task, Member(TASKS)], ...] = ()
    base: bool = True
    """Also measure the untouched model, as `base.*`."""
    max_examples: Annotated[int, Field(ge=1)] | None = None
    """Held-out examples that answers are generated for, drawn evenly. Empty: all. The loss always uses all."""
    max_new_tokens: Annotated[int, Field(ge=1)] = 128
    batch_size: Annotated[int, Field(ge=1)] = 16
    """Sequences that are generated side by side."""

    @field_validator("tasks")
    @classmethod
    def _each_once(cls, value: tuple[Task, ...]):
        names = [task.name for task in value]
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise ValueError(f"lists `{twice[0]}` more than once; its metrics have one name")
        return value

    @property
    def needs_data(self) -> bool:
        """A task measures on held-out examples."""
        return any(task.needs != "model" for task in self.tasks)


class Output(Config):
    artifact: Name
    """The name under which the result is kept in the store."""


class Job(Config):
    """Base of all jobs. `name` is the run's: the same job under the same name goes on where it stopped."""

    kind: str
    name: Name
    storage: Annotated[str | None, HoldsPath(is_made=True)] = None
    """Folder of runs and artifacts. Empty: `$LMRAY_STORE`, else `~/.lmray/store`."""

    def changed(self, values: dict[str, Any]) -> Any:
        """This job with dotted keys set to other values, decoded afresh. Raises ConfigError as decoding does."""
        document = Document(f"job `{self.name}`", dump(self))
        for key, value in values.items():
            document = set_value(document, key.split("."), value, f"job `{self.name}`")
        return decode(type(self), document)
