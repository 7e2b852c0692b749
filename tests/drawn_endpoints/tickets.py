"""The data of the draws: tickets of a help desk, as rows for training and as an app's requests."""

from __future__ import annotations

import json
from dataclasses import dataclass
from random import Random
from typing import Any, Literal

Json = dict[str, Any]

TEAMS = {"router": "network", "cable": "network", "printer": "repairs", "mouse": "repairs", "invoice": "billing"}
LABELS = ["billing", "network", "repairs"]
SCHEMA = {
    "type": "object",
    "properties": {"team": {"enum": LABELS}},
    "required": ["team"],
    "additionalProperties": False,
}
FUNCTION = "assign"
OWN_SYSTEM_MESSAGES = ("You work by day.", "You work on the night shift.")


@dataclass(frozen=True)
class Task:
    """What a version is trained and scored on. The oracle knows a version's call from this alone."""

    answer: Literal["sentence", "label", "json", "call"] = "sentence"
    metric: str = "exact_match"
    system_message: str | None = None
    """The system message that all rows share."""
    has_own_system_messages: bool = False
    columns: tuple[str, ...] = ()
    """The input columns of a table. Without them, a row is a conversation."""
    function: Json | None = None
    instructions: str | None = None
    """The question of a decision model."""
    has_earlier_turns: bool = False
    has_reasoning: bool = False
    has_long_inputs: bool = False

    @property
    def mapping(self) -> Json | None:
        if not self.columns:
            return None
        columns = self.columns[0] if len(self.columns) == 1 else list(self.columns)
        if self.instructions is None:
            return {"prompt": columns, "completion": "answer"}
        return {
            "name": "decision",
            "input": columns,
            "label": "answer",
            "choices": LABELS,
            "instructions": self.instructions,
        }


TASKS = {
    "plain": Task(columns=("text",)),
    "columns": Task(columns=("subject", "text")),
    "open_ended": Task(metric="rouge", system_message="Be kind to the caller."),
    "labels": Task("label", "accuracy", system_message="Say the team."),
    "own_system": Task(has_own_system_messages=True),
    "json": Task("json", "json_match", columns=("text",)),
    "turns": Task(system_message="You work at the help desk.", has_earlier_turns=True),
    "reasoning": Task(has_reasoning=True),
    "long": Task(has_long_inputs=True),
    "tools": Task("call", function={"name": FUNCTION, "parameters": SCHEMA}),
    "strict_tools": Task("call", function={"name": FUNCTION, "strict": True, "parameters": SCHEMA}),
    "sorted_tools": Task(
        "call",
        system_message="Use the tool.",
        function={"description": "Tells a team.", "name": FUNCTION, "parameters": dict(sorted(SCHEMA.items()))},
    ),
    "decision": Task("label", "decision", columns=("text",), instructions="Which team?"),
    "column_decision": Task("label", "decision", columns=("subject", "text"), instructions="Who can help the caller?"),
}


@dataclass(frozen=True)
class Ticket:
    task: Task
    cells: dict[str, str]
    messages: list[Json]
    """The conversation as it is trained and scored, without the reply."""
    reply: Json

    @property
    def text(self) -> str:
        return self.messages[-1]["content"]

    @property
    def full_chat(self) -> Json:
        """The `messages` and `tools` of a request that leaves nothing to the endpoint."""
        chat: Json = {"messages": self.messages}
        if self.task.function is not None:
            chat["tools"] = [{"type": "function", "function": self.task.function}]
        return chat

    @property
    def ordinary_chat(self) -> Json:
        """The same from an app that does not know the shared system message."""
        if self.task.system_message is None:
            return self.full_chat
        return self.full_chat | {"messages": self.messages[1:]}

    @property
    def decision(self) -> Json:
        """The fields of a request to `/v1/decisions`."""
        choices = [{"value": label} for label in LABELS]
        question = {"type": "choice", "instructions": self.task.instructions, "choices": choices}
        return {"input": self.text, "questions": [question]}

    @property
    def row(self) -> Json:
        if not self.task.columns:
            return self.full_chat | {"messages": [*self.messages, self.reply]}
        if self.task.answer == "json":
            return self.cells | {"answer": json.loads(self.reply["content"])}
        return self.cells | {"answer": self.reply["content"]}


def make_tickets(task: Task, count: int, generator: Random) -> list[Ticket]:
    """Each ticket has another desk, so its text finds its answer in a report."""
    desks = generator.sample(range(100, 1000), count)
    return [_make_ticket(task, index, desk, generator) for index, desk in enumerate(desks)]


def _make_ticket(task: Task, index: int, desk: int, generator: Random) -> Ticket:
    subject = generator.choice(list(TEAMS))
    state = generator.choice(["broken", "missing", "late"])
    text = f"Desk {desk}: my {subject} is {state}"
    if task.has_long_inputs:
        text = "Help. " * (0, 40, 5, 15)[index % 4] + text
    cells = {"subject": subject, "text": text}
    if len(task.columns) > 1:
        text = "\n".join(f"{column}: {cells[column]}" for column in task.columns)

    messages = []
    if task.system_message is not None:
        messages.append({"role": "system", "content": task.system_message})
    if task.has_own_system_messages:
        messages.append({"role": "system", "content": OWN_SYSTEM_MESSAGES[index % 2]})
    if task.has_earlier_turns:
        messages.append({"role": "user", "content": "Good morning"})
        messages.append({"role": "assistant", "content": "How can I help?"})
    messages.append({"role": "user", "content": text})
    return Ticket(task, cells, messages, _make_reply(task, subject, generator))


def _make_reply(task: Task, subject: str, generator: Random) -> Json:
    team = TEAMS[subject]
    # Wrong labels keep a model unsure, so that sampling and greedy decoding give different answers.
    if generator.random() < 0.3:
        team = generator.choice(LABELS)

    reply: Json = {"role": "assistant", "content": ""}
    if task.answer == "sentence":
        reply["content"] = f"Call {team} for my {subject} {generator.choice('☎★')} thanks"
    elif task.answer == "label":
        reply["content"] = team
    elif task.answer == "json":
        reply["content"] = json.dumps({"team": team})
    else:
        reply["tool_calls"] = [{"type": "function", "function": {"name": FUNCTION, "arguments": {"team": team}}}]
    if task.has_reasoning:
        reply["reasoning_content"] = f"A {subject} again."
    return reply
