"""What the routes to a model have in common: a request is admitted, its `model` is resolved to a `Route`, and its slow
steps run on the tokenizer threads."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from fastapi import Request

from lmray.inference.protocol.failures import RequestError
from lmray.inference.protocol.fields import VERSION_HEADER
from lmray.inference.protocol.pooling import ROUTES
from lmray.inference.protocol.trained import TrainedVersion
from lmray.models.call import CHAT_ROUTE, DECISION_ROUTE
from lmray.models.pooling.spec import LABELS, PoolingTask
from lmray.serve.http.auth import Authenticator
from lmray.serve.http.disconnect import await_unless_disconnected
from lmray.serve.http.overload import LoadShedder
from lmray.serve.http.quotas import RateLimiters
from lmray.serve.http.request_stats import RequestStats
from lmray.serve.http.routing import Route
from lmray.serve.http.settings import GatewaySettings
from lmray.serve.keys import ApiKey
from lmray.serve.monitoring.metrics import GatewayMetrics
from lmray.serve.tracing.current import CURRENT_TRACES

if TYPE_CHECKING:
    from lmray.serve.tracing.spans import Tracer

T = TypeVar("T")
NUM_TOKENIZER_THREADS = 4
"""Threads that parse bodies and tokenize prompts."""
MAX_INLINE_SIZE = 2048
"""Work on up to this many bytes or numbers runs on the event loop: it takes less time than the switch to a thread."""


class Intake:
    """The keys, limits and tokenizer threads that the requests of all routes share."""

    def __init__(self, settings: GatewaySettings, rate_limiters: RateLimiters):
        self.auth = Authenticator(settings.keys)
        self.metrics = GatewayMetrics()
        self._settings = settings
        self._rate_limiters = rate_limiters
        self._executor = ThreadPoolExecutor(NUM_TOKENIZER_THREADS, thread_name_prefix="lmray-tokenize")
        self._shedder = LoadShedder()

        # A warm-up, so that the first request does not pay for a filter's first use. The text is one that the filter
        # `pii` matches, so that its recognizers run too.
        for text_filter in settings.filters:
            text_filter.open_stream().push("a.b@example.com", last=True)

    async def admit(self, http: Request) -> tuple[ApiKey | None, Callable[[int], Awaitable[None]]]:
        """Authenticates the request and applies its key's request limits. Returns the key, and a function that applies
        its token limits, to be called with the number of prompt tokens once that is known."""
        key = self.auth.authenticate(http)
        stats: RequestStats = http.state.stats
        tracer: Tracer | None = getattr(http.app.state, "tracer", None)
        if tracer is not None:  # after authentication, so that strangers cannot write to the collector
            _start_trace(tracer, http, stats)

        if self._settings.sheds_load:  # before the key's limits, so that a refused request uses none of them
            with self.metrics.shed.count_exceptions():
                self._shedder.check_loop()

        # Gateways share their counts. Catching up with the others may wait; the decision itself does not, so that no
        # other request comes between its check and its count.
        await self._rate_limiters.prepare_admit(key)
        admission = self._rate_limiters.admit(key, lambda: stats.num_completion_tokens)
        # On the request's exit stack, because a streamed response outlives its handler.
        charge = stats.exit_stack.enter_context(admission)

        async def charge_prompt(num_prompt_tokens: int) -> None:
            await self._rate_limiters.prepare_charge(key)
            charge(num_prompt_tokens)
            stats.record_submission(num_prompt_tokens)

        return key, charge_prompt

    def check_threads(self) -> None:
        """Raises CapacityError if the tokenizer threads are far behind. Only for a request that has not been tokenized
        or charged, and whose images have not been read: a retry would repeat that."""
        if self._settings.sheds_load:
            with self.metrics.shed.count_exceptions():
                self._shedder.check_threads()

    async def run_by_size(self, http: Request, size: int, work: Callable[[], T]) -> T:
        """Runs `work`, which handles `size` bytes or numbers: on the event loop if they are few, else on a thread."""
        if size <= MAX_INLINE_SIZE:
            return work()
        return await self.run_in_thread(http, work)

    async def open_version(self, http: Request, route: Route, ref: str | None) -> TrainedVersion:
        """The version `ref` of the model of `route`; see `ModelTokenizers.open_version`. Raises RemoteError."""
        tokenizers = await route.model.get_tokenizers()
        version = tokenizers.get_open_version(route.name, ref)
        if version is not None:
            return version
        self.check_threads()
        return await self.run_in_thread(http, lambda: tokenizers.open_version(route.name, ref))

    async def run_in_thread(self, http: Request, work: Callable[[], T]) -> T:
        """Runs `work` on a tokenizer thread. Raises ClientDisconnectedError once the client disconnects."""
        future = self._executor.submit(work)
        self._shedder.track_work(future)
        return await await_unless_disconnected(http, asyncio.wrap_future(future))


def _start_trace(tracer: Tracer, http: Request, stats: RequestStats) -> None:
    """Traces the request until its `stats` close. Tasks that it starts from now on inherit the trace."""
    trace = tracer.start_request(http.method, stats.path, http.headers)
    CURRENT_TRACES.set((trace,))

    def end_trace() -> None:
        CURRENT_TRACES.set(())
        trace.end(
            request_id=stats.request_id,
            model=stats.model,
            status=stats.status,
            num_prompt_tokens=stats.num_prompt_tokens,
            num_completion_tokens=stats.num_completion_tokens,
            finish_reasons=sorted(stats.finish_reasons),
        )

    stats.exit_stack.callback(end_trace)


async def resolve_model(http: Request, name: str, key: ApiKey | None) -> Route:
    """Finds the route of the model `name`, and raises as `ModelRouter.resolve` does."""
    return await http.app.state.router.resolve(name, key)


def check_task(route: Route, task: PoolingTask | None) -> None:
    """Raises RequestError unless the model of `route` has `task`; None is generation."""
    pooling = route.model.settings.pooling
    model_task = pooling.task if pooling else None
    if model_task == task:
        return

    found = f"`{route.label}` is {_describe_task(model_task)}"
    hint = f"it answers at `{ROUTES[model_task]}`"
    if route.model.decider is not None:
        hint += f", and decides at `{DECISION_ROUTE}` and `{CHAT_ROUTE}`"
    raise RequestError("model", found, allowed=_describe_task(task), hint=hint)


async def check_can_chat(route: Route) -> None:
    """Raises RequestError unless the model of `route` is a language model, or an embedder that answers with a label.
    Raises RemoteError if an embedder's files cannot be loaded."""
    if route.model.settings.pooling is not None:
        await route.model.get_tokenizers()  # which loads its head
    if route.model.decider is None:
        check_task(route, None)


def _describe_task(task: PoolingTask | None) -> str:
    """What an error message calls a model with `task`."""
    return LABELS[task] if task else "a language model"


def make_version_header(route: Route, adapter: str | None = None) -> dict[str, str]:
    """Names the version that answers. `adapter`: the `NAME@VERSION` that the fleet chose, which may be a canary or a
    fallback. Models with their own replicas have one version for as long as this gateway runs."""
    version = route.version if adapter is None else adapter.partition("@")[2]
    return {} if version is None else {VERSION_HEADER: version}
