"""The apps of a drawn endpoint: what they send in each phase, and what they may expect."""

from __future__ import annotations

import asyncio
import json
import time

from lmray.inference.engines.base import Request as EngineRequest
from tests.drawn_endpoints import client
from tests.drawn_endpoints.answers import parse_chat_answer
from tests.drawn_endpoints.checks import Outcome, Served, check_reply, check_same, is_certain
from tests.drawn_endpoints.client import CHAT, COMPLETIONS, DECISIONS, Reply, Request
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.endpoint import Endpoint
from tests.drawn_endpoints.options import MAX_TOKENS, SCORED_TOKENS
from tests.drawn_endpoints.tickets import Ticket
from tests.drawn_endpoints.traffic import ENDLESS_TOKENS, draw_endless_request, draw_request
from tests.drawn_endpoints.versions import ARTIFACT, Version

NUM_MIXED_REQUESTS = 4
MIN_SPLIT_REQUESTS = 6
MAX_SPLIT_REQUESTS = 40
"""An even split gives so many requests to one version about once in 10**12 times."""
POLL_S = 0.02
TIMEOUT_S = 60


class Apps:
    def __init__(self, draw: Draw, endpoint: Endpoint, trained: tuple[Version, Version], outcome: Outcome):
        self.served: dict[str, Served] = {}
        """By the `model` of a request."""
        self._draw = draw
        self._endpoint = endpoint
        self._trained = trained
        self._outcome = outcome
        self._generator = draw.make_generator("traffic")

    async def wait_for_stage(self, stage: str, version: Version | None) -> None:
        """Returns once `version` answers under the stage's name, or for None once nothing does."""
        request = Request(COMPLETIONS, {"model": f"{ARTIFACT}@{stage}", "prompt": "Help", "max_tokens": 1})
        if version is not None and version.oracle.refuses(request.body):
            request = Request(CHAT, {"model": request.body["model"]} | version.tickets[0].ordinary_chat)
        expected = (404, "") if version is None else (200, version.id)
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            reply = await client.send(self._endpoint.app, request)
            found = (reply.status, reply.version)
            if found == expected or time.monotonic() > deadline:
                break
            await asyncio.sleep(POLL_S)
        self._outcome.check("follows_stage", found, expected, (stage, reply.error))

    async def repeat_report(self, model: str) -> None:
        """Sends the validation rows of the version that answers as `model`, and reads its published call."""
        (version,) = self.served[model].staged
        await asyncio.gather(*(self._repeat_row(model, version, ticket) for ticket in version.tickets))
        await self._check_card(model, version.tickets[0])

        # A request for several answers must still sample, although the rows were repeated greedily.
        body = {"model": model, "max_tokens": 12, "n": 3, "seed": self._generator.randrange(10_000)}
        request = Request(CHAT, body | version.tickets[0].ordinary_chat)
        if version.oracle.samples(request.body):
            await self._ask_alone(request)

    async def cross_split(self) -> None:
        """Repeats a request of production's app until each version that can take the request has answered it."""
        production = self._trained[0]
        ticket = production.tickets[0]
        requests = [Request(CHAT, {"model": ARTIFACT, "max_tokens": 7} | ticket.ordinary_chat)]
        if ticket.task.instructions is not None:
            requests.append(Request(DECISIONS, {"model": ARTIFACT} | ticket.decision))

        for request in requests:
            expected = {version.id for version in self._trained if not version.oracle.refuses(request.body)}
            found = set()
            for count in range(1, MAX_SPLIT_REQUESTS + 1):
                reply = await self._ask(request)
                found.add(reply.version)
                if count >= MIN_SPLIT_REQUESTS and found >= expected:
                    break
            self._outcome.check("split", found, expected, request)

    async def send_mixed_traffic(self) -> None:
        """Sends drawn requests one by one. Then it sends them at once, with `stream` flipped, as other apps leave."""
        requests = [self._draw_request() for _ in range(NUM_MIXED_REQUESTS)]
        alone = [await self._ask_alone(request) for request in requests]

        async with asyncio.TaskGroup() as group:
            together = [group.create_task(self._ask(_flip_stream(request))) for request in requests]
            group.create_task(self._leave_early())
        for request, reply, task in zip(requests, alone, together, strict=True):
            check_same(self._outcome, "streamed_and_batched", request, task.result(), reply)

        deadline = time.monotonic() + TIMEOUT_S
        while (held := self._endpoint.count_held()) and time.monotonic() < deadline:
            await asyncio.sleep(POLL_S)
        self._outcome.check("nothing_held", held, {})

    async def _ask(self, request: Request) -> Reply:
        reply = await client.send(self._endpoint.app, request)
        check_reply(self._outcome, self.served[request.body["model"]], request, reply)
        return reply

    async def _ask_alone(self, request: Request) -> Reply:
        """transformers draws other random numbers, so a sampled reply is compared with a second one instead. That
        request has the same seed, and spells out the parameters that the oracle expects."""
        reply = await self._ask(request)
        version = self.served[request.body["model"]].find(reply)
        if version is not None and version.oracle.samples(request.body):
            explicit = request.with_fields(**version.oracle.choose_sampling(request.body))
            check_same(self._outcome, "sampling", request, reply, await self._ask(explicit))
        return reply

    def _draw_request(self) -> Request:
        model = self._generator.choice([ARTIFACT, *self.served])
        versions = self.served[model].staged
        if model.startswith(ARTIFACT):  # Apps are not updated at the moment of a promotion.
            versions += self._trained
        return draw_request(model, self._generator.choice(versions), self._generator)

    async def _repeat_row(self, model: str, version: Version, ticket: Ticket) -> None:
        if not self._outcome.check("report_has_row", ticket.text in version.reported, True, ticket.text):
            return
        if ticket.task.instructions is not None:
            await self._compare_with_report(Request(DECISIONS, {"model": model} | ticket.decision), version, ticket)

        request = Request(CHAT, {"model": model} | ticket.ordinary_chat)
        if self._draw["defaults"] != "version":
            request = request.with_fields(**ticket.full_chat, temperature=0, repetition_penalty=1)

        # A job's own system message makes another prompt of a row that had none.
        if self._draw["defaults"] == "job" and ticket.messages[0]["role"] != "system":
            await self._ask(request.with_fields(max_tokens=MAX_TOKENS))
        else:
            await self._compare_with_report(request, version, ticket)

    async def _compare_with_report(self, request: Request, version: Version, ticket: Ticket) -> None:
        prediction = version.oracle.predict(request.body)
        if not is_certain(version.oracle, request.body, prediction):
            self._outcome.seen["uncertain_rows"] += 1
            return

        # A request has a limit only where the scoring has cut the answer. Without one, it gets the whole answer.
        limit = SCORED_TOKENS[self._draw["scoring"]]
        if prediction.answer.is_cut:
            request = request.with_fields(max_tokens=limit)
        elif prediction.num_tokens > limit:
            await self._ask(request)
            request = request.with_fields(max_tokens=limit)

        reply = await self._ask(request)
        reported = parse_chat_answer(version.reported[ticket.text], has_tools="tools" in request.body)
        self._outcome.check("report", [answer.parts for answer in reply.answers], [reported.parts], request)

    async def _check_card(self, model: str, ticket: Ticket) -> None:
        """With its placeholders filled in, the published request is the one that was scored."""
        card = await client.get_card(self._endpoint.app, model)
        if not self._outcome.check("card", "call" in card, True, card):
            return

        text = json.dumps(card["call"]["request"])
        values = {"input": ticket.text, "system message": ticket.messages[0]["content"]} | ticket.cells
        for name, value in values.items():
            text = text.replace(f"<{name.upper()}>", value)
        text = text.replace('["<TOOL>"]', json.dumps(ticket.full_chat.get("tools")))
        published = Request(card["call"]["route"], json.loads(text))

        expected = Request(CHAT, {"model": model, "temperature": 0} | ticket.full_chat)
        if ticket.task.instructions is not None:
            expected = Request(DECISIONS, {"model": model} | ticket.decision)
        elif ticket.task.has_earlier_turns:
            expected = expected.with_fields(messages=[ticket.messages[0], ticket.messages[-1]])

        # Only an admin key reads the shared system message. The card has a placeholder unless the gateway supplies one.
        if expected.route == CHAT and ticket.task.system_message is not None and self._draw["defaults"] != "off":
            expected = expected.with_fields(messages=expected.body["messages"][1:])
        self._outcome.check("card", published, expected)

    async def _leave_early(self) -> None:
        """One client leaves as soon as it has sent its request, and another after a few tokens."""
        at_once = asyncio.Event()
        at_once.set()
        await self._leave(at_once)

        later = asyncio.Event()
        num_left = self._generator.choice([1, 5, 20])

        def count_token(request: EngineRequest) -> None:
            nonlocal num_left
            if request.sampling.max_tokens == ENDLESS_TOKENS:
                num_left -= 1
            if num_left == 0:
                later.set()

        self._endpoint.on_token = count_token
        await self._leave(later)

    async def _leave(self, gone: asyncio.Event) -> None:
        request = draw_endless_request(self._generator.choice(list(self.served)), self._generator)
        if any(version.oracle.refuses(request.body) for version in self.served[request.body["model"]].staged):
            return  # an embedder has no endless answer
        status, content = await client.send_and_leave(self._endpoint.app, request, gone)
        was_cancelled = status in (None, 200, 499) and b'"length"' not in content
        self._outcome.check("disconnect", was_cancelled, True, (status, content[-200:], request))


def _flip_stream(request: Request) -> Request:
    if request.route == DECISIONS:
        return request
    return request.with_fields(stream=not request.body["stream"])
