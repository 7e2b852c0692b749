"""Sampling, scoring and retention of completions."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import random
from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from lmray.config.monitor import Monitor
from lmray.errors import LmrayError, RemoteError
from lmray.inference.engines.base import Request, SamplingParams, TokenEvent, TokenLogprob
from lmray.inference.output.filters.regex import Regex
from lmray.scheduling.autoscaling import PRESETS
from lmray.serve.fleet.fleet import Fleet
from lmray.serve.models.canaries import Canaries
from lmray.serve.models.catalog import AdapterCatalog, CatalogEntry
from lmray.serve.monitoring import sampled, samples
from lmray.serve.monitoring.drift import DriftDetector
from lmray.serve.monitoring.sampled import CompletionSampler, ScoringQueue
from lmray.serve.monitoring.samples import CompletionScorer, SampleStore
from lmray.store.storage.file_store import FileStore
from tests.unit.serve.stores import FIT

VERSION = "helper@aaaaaaaaaaaa"
SECRET = "the client's secret"


class Replicas:
    """Streams `ids`; prompt token i has log-probability -i."""

    def __init__(self, ids: Sequence[int] = ()):
        self.ids = tuple(ids)
        self.read: list[Request] = []
        self.error: LmrayError | None = None
        self.begins = asyncio.Event()
        self.begins.set()
        self.tells = True
        self.now_s = 0.0
        self.scoring_s = 1.0
        """By how much scoring a sample advances `now_s`."""

    async def stream(self, request: Request):
        if request.sampling.max_tokens == 0:
            self.read.append(request)
            self.now_s += self.scoring_s
            told = (None, *(TokenLogprob(one, -float(place)) for place, one in enumerate(request.prompt_ids[1:], 1)))
            yield TokenEvent(request.id, None, "length", prompt_logprobs=told if self.tells else None)
            return
        await self.begins.wait()
        for token_id in self.ids:
            yield TokenEvent(request.id, token_id)
        if self.error is not None:
            raise self.error
        yield TokenEvent(request.id, None, "stop")

    async def call_all(self, method: str, *arguments):
        return [method, *arguments]


class Place:
    """A fleet with sampling over a store."""

    def __init__(self, store: FileStore, tokenizer, replicas: Replicas, *, scales_to_zero: bool = False, **settings):
        told = Monitor(**{"sample_fraction": 1.0, **settings})
        self.drift, self.scores = DriftDetector(store, "endpoint", told), []
        add = self.drift.add

        async def noted(version: str, scores) -> None:
            self.scores.append((version, scores))
            await add(version, scores)

        self.drift.add = noted  # type: ignore[method-assign]
        kept = SampleStore(store, "endpoint", told.retention) if told.retention else None
        scorer = CompletionScorer(replicas, tokenizer, told)
        self.scoring = ScoringQueue(
            self.drift, scorer, sample_store=kept, scales_to_zero=scales_to_zero, clock=lambda: replicas.now_s
        )
        rng = random.Random(0)
        sampler = CompletionSampler(
            self.scoring, base_version="tiny@dddddddddddd", fraction=told.sample_fraction, rng=rng
        )
        catalog = AdapterCatalog(store, [], FIT)
        catalog._entries[VERSION] = CatalogEntry(None, SimpleNamespace(ref=VERSION))  # type: ignore[arg-type]
        self.fleet = Fleet(replicas, catalog, Canaries(store, "endpoint"), observe=sampler.observe)

    async def ask(self, prompt_ids=(10, 11, 12), *, adapter: str | None = VERSION, take: int | None = None, num=9):
        """A completion, or its first `take` events."""
        stream = self.fleet.stream(Request("r", tuple(prompt_ids), SamplingParams(max_tokens=num), adapter))
        seen = []
        async for event in stream:
            seen.append(event)
            if len(seen) == take:
                break
        await stream.aclose()
        return seen


@pytest.fixture
def place(tmp_path, tokenizer):
    return lambda replicas, **settings: Place(FileStore(tmp_path), tokenizer, replicas, **settings)


def test_completion_passes_unchanged_and_is_scored_by_version(place, ids):
    async def main():
        replicas = Replicas(ids("abc"))
        here = place(replicas)
        events = await here.ask()
        assert [event.token_id for event in events] == [*ids("abc"), None]
        await here.ask(adapter=None)
        await here.scoring.join()
        scores = {"length": 3.0, "refusal": 0.0, "log_perplexity": (3 + 4 + 5) / 3}
        assert here.scores == [(VERSION, scores), ("tiny@dddddddddddd", scores)]
        one = replicas.read[0]
        assert (one.adapter, one.prompt_ids) == (None, (10, 11, 12, *ids("abc")))
        assert one.cache_salt == one.id, "what is scored is in nobody's cache"

    asyncio.run(main())


def test_merged_model_is_scored_by_the_version_in_its_events(place, ids):
    class Merged(Replicas):
        version: str | None = None

        async def stream(self, request):
            version = self.version  # the serving replica's, even if it is replaced meanwhile
            async for event in super().stream(request):
                yield dataclasses.replace(event, version=version)
                version = None

    async def main():
        base, own = Replicas(), Merged(ids("abc"))
        here = place(base)
        here.fleet._merged = {"support": own}
        for own.version in ("support@aaaaaaaaaaaa", "support@bbbbbbbbbbbb", None):
            await here.ask(adapter="support")
            await here.scoring.join()
        assert [version for version, _ in here.scores] == ["support@aaaaaaaaaaaa", "support@bbbbbbbbbbbb"]
        assert own.read == [] and len(base.read) == 2, "the perplexity is the base model's"

    asyncio.run(main())


def test_tokens_that_arrive_in_one_event_are_all_scored(place, ids):
    class Joined(Replicas):
        async def stream(self, request):
            yield TokenEvent(request.id, None, "stop", earlier_ids=self.ids)

    async def main():
        here = place(Joined(ids("I'm sorry")), perplexity=False)
        await here.ask()
        await here.scoring.join()
        assert here.scores == [(VERSION, {"length": 9.0, "refusal": 1.0})]

    asyncio.run(main())


def test_custom_refusal_phrases(place, ids):
    async def main():
        here = place(Replicas(ids("申し訳ありません")))
        await here.ask()
        own = place(Replicas(ids("No puedo.")), refusals=("no puedo",))
        await own.ask()
        for one in (here, own):
            await one.scoring.join()
            assert one.scores[0][1]["refusal"] == 1.0

    asyncio.run(main())


def test_base_model_is_not_called_without_perplexity(place, ids):
    async def main():
        replicas = Replicas(ids("abc"))
        here = place(replicas, perplexity=False)
        await here.ask()
        await here.scoring.join()
        assert here.scores == [(VERSION, {"length": 3.0, "refusal": 0.0})] and replicas.read == []

    asyncio.run(main())


def test_perplexity_input_is_bounded(place, ids, monkeypatch):
    monkeypatch.setattr(samples, "MAX_CONTEXT_TOKENS", 2)
    monkeypatch.setattr(samples, "MAX_COMPLETION_TOKENS", 3)

    async def main():
        replicas = Replicas(ids("abcdefgh"))
        here = place(replicas)
        await here.ask()
        await here.scoring.join()
        assert replicas.read[0].prompt_ids == (11, 12, *ids("abc"))
        assert here.scores[0][1] == {"length": 8.0, "refusal": 0.0, "log_perplexity": 3.0}

    asyncio.run(main())


def test_completion_cut_by_a_stop_string_has_no_length(place, ids):
    async def main():
        here = place(Replicas(ids("abcdef")), perplexity=False)
        await here.ask(take=2)
        await here.scoring.join()
        assert here.scores == [(VERSION, {"refusal": 0.0})]

    asyncio.run(main())


def test_failures_disconnects_and_prefill_only_requests_are_not_scored(place, ids):
    async def main():
        replicas = Replicas(ids("abc"))
        here = place(replicas)
        await here.ask(num=0)
        replicas.error = RemoteError("endpoint", "died")
        with pytest.raises(RemoteError):
            await here.ask()
        replicas.begins.clear()
        left = asyncio.ensure_future(here.ask())
        await asyncio.sleep(0)
        left.cancel()
        await asyncio.wait({left})
        await here.scoring.join()
        assert here.scores == []
        replicas.error = None
        replicas.begins.set()
        await here.ask()
        await here.scoring.join()
        assert len(here.scores) == 1, "those that ended are not waited for"

    asyncio.run(main())


def test_only_the_sample_fraction_is_scored(place, ids):
    async def main():
        here = place(Replicas(ids("a")), sample_fraction=0.1, perplexity=False)
        for _ in range(1000):
            await here.ask()
            await here.scoring.join()
        return len(here.scores)

    assert 70 <= asyncio.run(main()) <= 130


@pytest.mark.parametrize(("scoring_s", "expected"), [(1.0, 10), (0.5, 20), (40.0, 2)])
def test_scoring_under_load_keeps_to_its_budget(place, ids, scoring_s, expected):
    async def main():
        replicas = Replicas(ids("abc"))
        replicas.scoring_s = scoring_s
        here = place(replicas)
        stream = here.fleet.stream(Request("long", (1,), SamplingParams(max_tokens=9), VERSION))
        await anext(stream)
        while replicas.now_s < 199:
            await here.ask()
            await asyncio.sleep(0)
            replicas.now_s += 0.5
        num_scored = len(replicas.read)
        await stream.aclose()
        await here.scoring.join()
        return num_scored

    assert asyncio.run(main()) == expected


def test_oldest_samples_are_dropped_under_load_and_the_rest_scored_when_it_ends(place, ids, monkeypatch):
    monkeypatch.setattr(sampled, "MAX_PENDING", 4)

    async def main():
        replicas, others = Replicas(ids("abc")), Replicas(ids("abc"))
        here = place(replicas)
        replicas.begins.clear()
        waits = asyncio.ensure_future(here.ask())
        await asyncio.sleep(0)
        here.fleet.replicas = others
        for first_id in range(20, 27):
            await here.ask(prompt_ids=(first_id,))
            await here.scoring.join()
        assert [one.prompt_ids[0] for one in replicas.read] == [20] and here.drift.missed == 2
        replicas.begins.set()
        await waits
        await here.scoring.join()
        assert [one.prompt_ids[0] for one in replicas.read] == [20, 24, 25, 26, 10] and here.drift.missed == 3

    asyncio.run(main())


def test_scoring_neither_wakes_a_base_model_nor_keeps_it_awake(place, ids):
    class Merged(Replicas):
        async def stream(self, request):
            async for event in super().stream(request):
                yield dataclasses.replace(event, version="support@aaaaaaaaaaaa")

    async def main():
        base = Replicas(ids("abc"))
        here = place(base, scales_to_zero=True)
        here.fleet._merged = {"support": Merged(ids("abc"))}
        for adapter in ("support", VERSION, "support", "support"):
            await here.ask(adapter=adapter)
            await here.scoring.join()
            base.now_s += 0.6 * sampled.AWAKE_S
        assert ["log_perplexity" in scores for _, scores in here.scores] == [False, True, True, False]
        assert len(base.read) == 2 and all("length" in scores for _, scores in here.scores)

    asyncio.run(main())
    assert all(preset.downscale_delay_s >= 2 * sampled.AWAKE_S for preset in PRESETS.values())


@pytest.mark.parametrize("retention", [0, 3])
def test_retention(place, tmp_path, tokenizer, ids, retention):
    async def main():
        here = place(Replicas(ids("an answer of the model's")), retention=retention, window=20)
        for turn in range(25):
            await here.ask(prompt_ids=ids(f"{SECRET} {turn}"))
            await here.scoring.join()

    asyncio.run(main())
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert files, "the baseline at least"
    text = "\n".join(path.read_text(encoding="utf-8") for path in files)
    assert (SECRET in text) == ("an answer" in text) == bool(retention)
    kept = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("endpoints/endpoint/samples/*.json"))]
    assert len(kept) == retention
    if retention:
        assert sorted(one["prompt"] for one in kept) == [f"{SECRET} {turn}" for turn in (22, 23, 24)]
        assert kept[0]["answer"] == "an answer of the model's" and kept[0]["version"] == VERSION
        assert set(kept[0]["scores"]) == {"length", "refusal", "log_perplexity"}


def test_gateways_do_not_overwrite_each_others_samples(tmp_path):
    gateways = [SampleStore(FileStore(tmp_path), "endpoint", 6) for _ in range(2)]
    for turn in range(8):
        gateways[turn % 2].save({"turn": turn, "answer": ""})
    turns = [json.loads(path.read_text())["turn"] for path in sorted(tmp_path.glob("endpoints/endpoint/samples/*"))]
    assert turns == [6, 7, 2, 3, 4, 5]


@pytest.mark.parametrize("has_cursor", [True, False])  # released stores have none
def test_retention_resumes_after_a_restart(tmp_path, has_cursor):
    store = FileStore(tmp_path)
    first = SampleStore(store, "endpoint", 3)
    for turn in range(4):
        first.save({"turn": turn, "answer": ""})
    if not has_cursor:
        store.remove("endpoints/endpoint/next-sample")
    again = SampleStore(store, "endpoint", 3)
    again.save({"turn": 4, "answer": ""})
    turns = [json.loads(path.read_text())["turn"] for path in sorted(tmp_path.glob("endpoints/endpoint/samples/*"))]
    assert turns == [3, 4, 2]


def test_filtered_text_is_not_retained(tmp_path):
    hidden = Regex(pattern="[0-9]+", replacement="#", on="answers")
    SampleStore(FileStore(tmp_path), "endpoint", 3, [hidden]).save({"answer": "call 110"})
    [path] = tmp_path.glob("endpoints/endpoint/samples/*")
    assert json.loads(path.read_text()) == {"answer": "call #"}


def test_tool_call_is_retained_as_filtered(tmp_path):
    hidden = Regex(pattern="bob@", replacement="#", on="answers")
    called = r'So: <tool_call>{"name": "f", "arguments": {"to": "bob\u0040x.org"}}</tool_call>'
    SampleStore(FileStore(tmp_path), "endpoint", 3, [hidden]).save({"answer": called})
    [path] = tmp_path.glob("endpoints/endpoint/samples/*")
    assert "#x.org" in path.read_text() and "u0040" not in path.read_text()


def test_engine_without_prompt_logprobs_is_logged_and_monitoring_continues(place, ids, caplog):
    async def main():
        replicas = Replicas(ids(SECRET))
        replicas.tells = False
        here = place(replicas)
        await here.ask(ids(SECRET))
        await here.scoring.join()
        assert here.scores == [] and here.drift.missed == 1
        assert "no prompt log-probabilities" in caplog.text and "monitor.perplexity: false" in caplog.text
        assert SECRET not in caplog.text
        replicas.tells = True
        await here.ask()
        await here.scoring.join()
        assert len(here.scores) == 1

    asyncio.run(main())


def test_unwritable_store_does_not_stop_monitoring(place, ids, caplog):
    async def main():
        here = place(Replicas(ids("a")), retention=3, perplexity=False)

        def fail(facts):
            raise OSError(28, "No space left on device")

        assert here.scoring._sample_store is not None
        here.scoring._sample_store.save = fail  # type: ignore[method-assign]
        await here.ask()
        await here.scoring.join()
        await here.ask()
        await here.scoring.join()
        assert len(here.scores) == 2 and caplog.text.count("No space left on device") == 2

    asyncio.run(main())


def test_unexpected_error_is_logged_without_the_completion(place, ids, caplog, monkeypatch):
    async def main():
        replicas = Replicas(ids("abc"))
        here = place(replicas, perplexity=False)
        score = here.scoring._scorer.score

        async def fail(sample):
            monkeypatch.setattr(here.scoring._scorer, "score", score)
            raise ValueError(SECRET)

        monkeypatch.setattr(here.scoring._scorer, "score", fail)
        replicas.begins.clear()
        waits = [asyncio.ensure_future(here.ask()) for _ in range(2)]
        await asyncio.sleep(0)
        replicas.begins.set()
        await asyncio.gather(*waits)
        await here.scoring.join()
        assert (len(here.scores), here.drift.missed) == (1, 1), "one task scores both"
        assert f"of `{VERSION}` was not scored: ValueError" in caplog.text and SECRET not in caplog.text

    asyncio.run(main())
