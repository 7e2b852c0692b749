"""Draws the requests of apps."""

from __future__ import annotations

from random import Random

from tests.drawn_endpoints.client import CHAT, COMPLETIONS, DECISIONS, RESPONSES, Request
from tests.drawn_endpoints.options import MAX_TOKENS
from tests.drawn_endpoints.tickets import SCHEMA, Json, Ticket
from tests.drawn_endpoints.versions import Version

ENDLESS_TOKENS = 450
SAMPLINGS: tuple[Json, ...] = (
    {},
    {},
    {"temperature": 0},
    {"temperature": 0, "repetition_penalty": 1},
    {"repetition_penalty": 1.5},
    {"temperature": 1.2},
)
STOPS = (["or m"], ["☎", "★ t"], ["\n"], ["work", "pair"], ["thanks!"])
"""They span tokens, begin inside a token or a character, or almost match."""


def draw_request(model: str, version: Version, generator: Random) -> Request:
    """A request to `model` from an app that was written for `version`."""
    ticket = generator.choice(version.tickets)
    routes = [CHAT, CHAT, COMPLETIONS, RESPONSES]
    if ticket.task.instructions is not None:
        routes += [DECISIONS, DECISIONS]
    route = generator.choice(routes)
    if route == DECISIONS:
        return Request(route, {"model": model} | ticket.decision)

    body: Json = {
        "model": model,
        "stream": generator.random() < 0.5,
        "max_tokens": generator.choice([1, 7, MAX_TOKENS, MAX_TOKENS, MAX_TOKENS]),
        "seed": generator.randrange(10_000),
    }
    body |= generator.choice(SAMPLINGS)
    if route == COMPLETIONS:
        body["prompt"] = version.oracle.render(ticket.full_chat)
    else:
        body |= _draw_chat(ticket, generator)

    optional: Json = {
        "stop": generator.choice(STOPS),
        "response_format": {"type": "json_schema", "json_schema": {"name": "ticket", "schema": SCHEMA}},
    }
    if route != RESPONSES:
        optional["n"] = generator.choice([2, 3])
        optional["logprobs"] = True if route == CHAT else 1
    for name, value in optional.items():
        if generator.random() < 0.25:
            body[name] = value
    return Request(route, body)


def draw_endless_request(model: str, generator: Random) -> Request:
    """A request that is still running when its client leaves."""
    body = {"model": model, "prompt": "Help", "max_tokens": ENDLESS_TOKENS, "ignore_eos": True, "n": 2}
    body["stream"] = generator.random() < 0.5
    return Request(COMPLETIONS, body)


def _draw_chat(ticket: Ticket, generator: Random) -> Json:
    turns = [message for message in ticket.messages if message["role"] != "system"]
    instructed = ticket.full_chat | {"messages": [{"role": "system", "content": "Be brief."}, *turns]}
    return generator.choice([ticket.ordinary_chat, ticket.ordinary_chat, ticket.full_chat, instructed])
