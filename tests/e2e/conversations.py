"""Tool-calling conversations through third-party clients, in their own environment and without lmray. `conversations.py
URL CLIENT` prints the outcomes of a non-streaming and a streaming one as JSON."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any, Literal

os.environ |= {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "LANGSMITH_TRACING": "false"}  # no network calls

QUESTION, RESULT = "What is the weather in Osaka?", "18 degrees"
CITY = {
    "type": "object",
    "properties": {"city": {"enum": ["Osaka", "Paris"]}},
    "required": ["city"],
    "additionalProperties": False,
}
TOOL = {"type": "function", "function": {"name": "weather", "description": "Tells it.", "parameters": CITY}}
SETTINGS: dict[str, Any] = {"temperature": 1.0, "max_tokens": 200, "seed": 1, "logit_bias": {"2": 3}}
ONE: dict[str, Any] = {"parallel_tool_calls": False}
Outcome = tuple[str, dict[str, Any], str]
"""The called function, its arguments, and the completion after its result."""


def with_openai(url: str, stream: bool) -> Outcome:
    chat = import_module("openai").OpenAI(base_url=url, api_key="none", max_retries=0).chat.completions

    def ask(messages: list[Any], choice: Any) -> Any:
        told = {"model": "tiny", "messages": messages, "tools": [TOOL], "tool_choice": choice, **ONE, **SETTINGS}
        if not stream:
            return chat.create(**told).choices[0].message
        with chat.stream(**told) as events:
            return events.get_final_completion().choices[0].message

    return _converse(ask)


def with_openai_responses(url: str, stream: bool) -> Outcome:
    responses = import_module("openai").OpenAI(base_url=url, api_key="none", max_retries=0).responses

    def ask(items: list[Any], choice: str) -> Any:
        tools = [{"type": "function", **TOOL["function"]}]
        fields = {"model": "tiny", "input": items, "tools": tools, "tool_choice": choice, "extra_body": SETTINGS, **ONE}
        if not stream:
            return responses.create(**fields)
        with responses.stream(**fields) as events:
            return events.get_final_response()

    items: list[Any] = [{"role": "user", "content": QUESTION}]
    [call] = ask(items, "required").output
    items += [call, {"type": "function_call_output", "call_id": call.call_id, "output": RESULT}]
    return call.name, json.loads(call.arguments), ask(items, "none").output_text


def with_openai_agents(url: str, stream: bool) -> Outcome:
    """The SDK's default is the Responses API. It forces only the first call."""
    agents, cities = import_module("agents"), []
    agents.set_tracing_disabled(True)
    agents.set_default_openai_client(import_module("openai").AsyncOpenAI(base_url=url, api_key="none"), False)

    def weather(city: Literal["Osaka", "Paris"]) -> str:
        cities.append(city)
        return RESULT

    settings = agents.ModelSettings(tool_choice="required", extra_body=SETTINGS | {"seed": 2}, **ONE)
    agent = agents.Agent("brief", tools=[agents.function_tool(weather)], model="tiny", model_settings=settings)

    async def run() -> str:
        if not stream:
            return (await agents.Runner.run(agent, QUESTION)).final_output
        result = agents.Runner.run_streamed(agent, QUESTION)
        async for _ in result.stream_events():
            pass
        return result.final_output

    answer = asyncio.run(run())
    return "weather", {"city": cities[0]}, answer


def with_litellm(url: str, stream: bool) -> Outcome:
    litellm = import_module("litellm")
    litellm.telemetry = False

    def ask(messages: list[Any], choice: Any) -> Any:
        told = {"messages": messages, "tools": [TOOL], "tool_choice": choice, "stream": stream, **ONE, **SETTINGS}
        answer = litellm.completion("openai/tiny", api_base=url, api_key="none", num_retries=0, **told)
        return (litellm.stream_chunk_builder(list(answer)) if stream else answer).choices[0].message

    return _converse(ask)


def _converse(ask: Callable[[list[Any], Any], Any]) -> Outcome:
    """Send the client's own message back unchanged."""
    messages: list[Any] = [{"role": "developer", "content": "Be brief."}, {"role": "user", "content": QUESTION}]
    called = ask(messages, "required")
    [call, *_] = called.tool_calls
    answers = [{"role": "tool", "tool_call_id": one.id, "content": RESULT} for one in called.tool_calls]
    said = ask([*messages, called, *answers], "none")
    return call.function.name, json.loads(call.function.arguments), said.content


def with_langchain_openai(url: str, stream: bool) -> Outcome:
    said_by = import_module("langchain_core.messages")
    model = import_module("langchain_openai").ChatOpenAI(
        model="tiny", base_url=url, api_key="none", max_retries=0, **SETTINGS
    )

    def ask(messages: list[Any], choice: str) -> Any:
        bound = model.bind_tools([TOOL], tool_choice=choice, **ONE)
        if not stream:
            return bound.invoke(messages)
        first, *others = bound.stream(messages)
        return sum(others, start=first)

    messages: list[Any] = [said_by.SystemMessage("Be brief."), said_by.HumanMessage(QUESTION)]
    called = ask(messages, "required")
    answers = [said_by.ToolMessage(RESULT, tool_call_id=call["id"]) for call in called.tool_calls]
    said = ask([*messages, called, *answers], "none")
    return called.tool_calls[0]["name"], called.tool_calls[0]["args"], said.content


if __name__ == "__main__":
    address, client = sys.argv[1:]
    print(json.dumps([globals()[f"with_{client}"](address, stream) for stream in (False, True)]))
