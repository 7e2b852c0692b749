"""Contract tests: what lmray relies on in every implementation of a component type, built in or a plug-in.

Each `check_*` takes a configured instance and raises AssertionError with the rule that it breaks. They need no network
and no test framework.
"""

from __future__ import annotations

import json
import math
import pickle
import tempfile
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import numpy as np
import torch

from lmray.component_types import PLUGIN_TYPES
from lmray.components.adapters.lora import Lora
from lmray.components.aggregators.base import Aggregator, SiteUpdate
from lmray.components.methods.base import Method
from lmray.components.recipes.base import Recipe, RecipeInput, TeacherSample
from lmray.components.rewards.base import Reward, RewardInput
from lmray.components.sharding.single import Single
from lmray.components.tasks.base import ScoredExample, Task
from lmray.components.trackers.base import TrackedRun, Tracker
from lmray.config import Component, ComponentConfig, dump
from lmray.config.plugins import get_plugin
from lmray.data.base import DataRow, Example
from lmray.data.base import Mapping as RowMapping
from lmray.data.batching.batch import collate
from lmray.data.chat.turns import ROLES
from lmray.data.tokenization.tokenize import TokenizedExample
from lmray.errors import DataError
from lmray.inference.output.filters.base import TextFilter
from lmray.models.loading.load import load_model
from lmray.models.ops.low_rank_mean import LowRank
from lmray.store.metrics.events import extract_metrics, read_events
from lmray.store.metrics.names import METRICS, get_metric, is_metric
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import run_here, tiny_job, tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.callbacks.base import Callback
from lmray.train.step.policy import Policy
from lmray.train.step.teacher import Teacher

EXAMPLE = Example(
    ({"role": "user", "content": "which?"}, {"role": "assistant", "content": '{"red": 1}'}),
    "file:1",
    {"choices": ['{"red": 1}', "nonsense"]},
)
ODD_TEXTS = ("", "red", '{"red": 1}', "\ud83d" + "\ude00", "[" * 5000, "\x00", "赤" * 400, "null", "NaN", "{" * 3)
ODD_CELLS = (3, None, [], {}, [3], [[]], [{}], "", "[", True)
WHERE = "file.jsonl:7"


def check_component(component: ComponentConfig) -> None:
    """Checks that `component` is unchanged by a round trip through a job file, and can be sent to workers.

    Every other check includes this check.
    """
    kind = next(kind for kind in PLUGIN_TYPES.values() if kind.is_base_of(type(component)))
    is_importable = component.name in kind.names() or get_plugin(type(component))
    assert is_importable, "workers cannot import it; hint: define it at the top level of a module of its own"
    assert Component(kind).decode(json.loads(json.dumps(dump(component)))) == component, "a job file changes it"
    assert pickle.dumps(component), "it cannot be sent to a worker"


def check_method(method: Method) -> None:
    """Checks that the method's loss is a sum with a gradient, and that its count is known before the forward pass.

    The loss and the count must add up over micro-batches, so that the batch size and the number of workers do not
    change what is learned.
    """
    check_component(method)
    extras = {"advantage": np.ones(1, np.float32), "sampler_logprobs": np.full(5, -3.0, np.float32)}  # of a rollout
    rows = [  # two examples each: a pair, for the preference methods
        tuple(TokenizedExample(np.arange(6) + one, np.arange(6) + one, extras=extras) for one in (at, at + 9))
        for at in (10, 40, 80)
    ]
    objective = method.objective()
    config = method.teacher_config
    with tempfile.TemporaryDirectory() as scratch:
        folder = tiny_model_folder(Path(scratch) / "model")
        teacher = config and Teacher(load_model(folder, "float32"), config, num_tokens=259)
        model = Lora().attach(load_model(folder, "float32").requires_grad_(False), seed=0)
        parallel = Single().parallelize(model, lambda _: None, "cpu")  # type: ignore[arg-type]
        policy = Policy(parallel, objective, max_grad_norm=1.0, teacher=teacher)
        whole, *parts = (collate(part, pad_token_id=0) for part in (rows, rows[:1], rows[1:]))
        loss = objective.loss(policy, whole)
        total = sum(objective.loss(policy, part).item() for part in parts)
    assert loss.requires_grad, "the loss has no gradient"
    is_sum = math.isclose(loss.item(), total, rel_tol=1e-5, abs_tol=1e-12)
    assert is_sum, f"the loss is not a sum: {loss.item()} for a batch, {total} for its two parts"
    assert objective.count(whole) == sum(map(objective.count, parts)) > 0, "the counts of micro-batches do not add up"


def check_reward(reward: Reward, *, example: Example = EXAMPLE, completions: Sequence[str] = ()) -> None:
    """Checks that `reward` gives any text one finite number, whatever the order of the texts.

    Args:
        reward: The configured reward.
        example: The example whose completions are scored.
        completions: Texts to score besides the built-in texts. At least two of all texts must get different rewards.
    """
    check_component(reward)
    reward.check(storage=None)
    score = reward.make_scorer(storage=None, device="cpu")
    inputs = [RewardInput(example, text, len(text)) for text in (*ODD_TEXTS, *completions)]
    rewards = list(score(inputs))
    assert len(rewards) == len(inputs) and list(score([])) == [], "not one reward per completion"
    assert all(map(math.isfinite, rewards)), f"not finite: {rewards}"
    assert list(score(inputs[::-1])) == rewards[::-1], "a reward depends on the order of the completions"
    assert len({*rewards}) > 1, "all completions got the same reward; hint: pass `completions` that differ in it"


def check_task(task: Task, *, example: Example = EXAMPLE, right: str | None = None, wrong: str = "\ufffd no") -> None:
    """Checks that `task` lists its metrics, gives scores from 0 to 1, and prefers a right completion.

    Args:
        task: The configured task.
        example: The example to score. For a task with choices, the example's first choice must be the right choice.
        right: A completion that must be rated better than `wrong`. The default is the example's reference.
        wrong: A wrong completion.
    """
    check_component(task)
    if task.needs not in ("answers", "choices") or task.is_deferred:
        return
    task = task.for_examples([example])

    def score(text: str) -> ScoredExample:
        return ScoredExample(example.completion, text, task.score(example, text), task.statistics(example, text))

    if task.needs == "answers":
        good, bad, *others = map(score, (example.completion if right is None else right, wrong, ""))
    else:
        likelihoods = [-1.0 - 8 * index for index in range(len(task.choices(example)))]
        scores = (task.score_choices(example, values) for values in (likelihoods, likelihoods[::-1]))
        good, bad, *others = (ScoredExample(example.completion, "", one) for one in scores)
    for scored in (good, bad, *others):
        assert scored.scores and all(0 <= one <= 1 for one in scored.scores.values()), f"not 0 to 1: {scored.scores}"
    high, mixed, low = (task.aggregate(scored) for scored in ([good] * 3, [good, bad], [bad] * 3))
    assert high != low, f"the right and the wrong completion both get {high}"
    for name in high:
        is_listed = any(fnmatchcase(name, pattern) for pattern in task.metrics or (task.name,))
        assert is_listed and is_metric(f"eval.{name}"), f"`{name}` is not in its `metrics`"
        values = [low[name], mixed[name], high[name]]
        is_ordered = values == sorted(values, reverse=get_metric(f"eval.{name}").better == "min")
        assert is_ordered, f"`{name}` is {values} for wrong, mixed and right completions"


def check_mapping(mapping: RowMapping, row: Mapping[str, Any]) -> None:
    """Checks that `mapping` turns the valid `row` into a conversation or a text.

    The example must keep all columns, and the row must stay unchanged. Any other row must give an example, or a
    DataError that names the row.
    """
    check_component(mapping)
    valid = DataRow(WHERE, deepcopy({**row, "topic": "sums"}))
    assert mapping.accepts(valid), "it does not accept the row"
    example = mapping.to_example(valid)
    assert example == mapping.to_example(valid), "the same row gives another example"
    assert valid.value == {**row, "topic": "sums"}, "it changes the row"
    assert example.where == WHERE, "`where` is not the row's"
    assert example.columns.get("topic") == "sums", "a split cannot group by a column; hint: pass `columns=row.value`"
    assert (example.text is None) == bool(example.messages), "an example has either `messages` or `text`"
    for message in example.messages:
        assert message["role"] in ROLES and isinstance(message["content"], str), f"not a chat message: {message}"
    if example.messages:
        assert example.messages[-1]["role"] == "assistant" and example.completion, "it does not end with a completion"
    for value in ({}, {"messages": 3, "prompt": 3, "question": 3}):
        assert _refuses(mapping.to_example, value), f"the row {value} raises no DataError"
    for value in ({**row, column: cell} for column in row for cell in ODD_CELLS):
        _refuses(lambda odd: mapping.accepts(odd) and mapping.to_example(odd), value)


def _refuses(read: Callable[[DataRow], object], value: dict[str, Any]) -> bool:
    try:
        read(DataRow(WHERE, value))
    except DataError as error:
        assert error.where.startswith(WHERE), f"the error for {value} does not name the row; hint: `row.where`"
        return True
    except Exception as error:
        raise AssertionError(f"the row {value} raises {type(error).__name__}, not DataError") from error
    return False


def check_filter(text_filter: TextFilter, text: str) -> None:
    """Checks that the filter finds a match in `text`, and gives the same output however a stream splits the text."""
    check_component(text_filter)
    text_filter.check()

    def run(pieces: Sequence[str]) -> tuple[str, list[str], bool]:
        stream = text_filter.open_stream()
        emitted = ""
        kinds = list[str]()
        for number, piece in enumerate(pieces, start=1):
            safe, found = stream.push(piece, last=number == len(pieces))
            emitted = emitted + safe
            kinds = [*kinds, *found]
            if stream.stopped:
                break
        return emitted, kinds, stream.stopped

    whole = run([text])
    assert whole[1], f"it finds no match in {text!r}"
    assert whole[2] == (text_filter.match_action == "refuse"), "a match stops the stream if, and only if, it refuses"
    for pieces in ([*text, ""], *([text[:cut], text[cut:]] for cut in range(len(text) + 1))):
        assert run(pieces) == whole, f"the pieces {pieces} give {run(pieces)}, the whole text {whole}"


def check_recipe(recipe: Recipe, *, examples: Sequence[Example] = (EXAMPLE,)) -> None:
    """Checks that the recipe's requests are repeatable and name their parents, and that every sample of the teacher
    gives a candidate."""
    check_component(recipe)
    first, again = (recipe.make_requests(RecipeInput(examples)) for _ in range(2))
    assert first and first == again, "it makes no requests, or other ones the second time"
    assert all(request.parents for request in first), "a request has no `parents`, so it may leak the validation set"
    failed = [(one.reason, one.detail) for one in recipe.make_candidates(first[0], [TeacherSample("so", "truncated")])]
    assert failed == [("truncated", "so")], f"a failed sample gives {failed}"
    for text in ODD_TEXTS:
        assert [*recipe.make_candidates(first[0], [TeacherSample(text, logprob=-1.0)])], f"{text[:20]!r} is not counted"


def check_aggregator(aggregator: Aggregator) -> None:
    """Checks that identical updates aggregate to themselves, and that the order of the sites does not matter."""
    check_component(aggregator)
    random = torch.Generator().manual_seed(0)
    a_rI = torch.randn(3, 10, generator=random)
    layers = [LowRank(torch.randn(12, 3, generator=random), a_rI) for _ in range(5)]

    def aggregate(updates: Sequence[SiteUpdate]) -> torch.Tensor:
        return aggregator.aggregate(updates)["layer"].to_dense()

    for count in (1, 3):
        same = aggregate([SiteUpdate(f"site {at}", 10.0, {"layer": layers[0]}) for at in range(count)])
        assert torch.allclose(same, layers[0].to_dense(), atol=1e-4), f"it changes the update of {count} equal sites"
    updates = [SiteUpdate(f"site {at}", at + 1.0, {"layer": layer}) for at, layer in enumerate(layers)]
    assert torch.allclose(aggregate(updates), aggregate(updates[::-1]), atol=1e-4), "the order of the sites matters"


def check_tracker(tracker: Tracker, folder: Path, *, store: Path | None = None) -> None:
    """Checks that a stopped session of `tracker` can be reopened.

    This really logs a run to the tracker. `folder` is an empty folder for the run's files.
    """
    check_component(tracker)
    tracker.check()
    run = TrackedRun("session", folder, store or folder, {"adapter.r": 4}, "kind: train")
    first = tracker.open(run, session_id=None, after=0)
    assert isinstance(first.id, str) and first.last_step == 0, "a new session has a text as `id`, and no steps"
    first.log(1, 1.0, {"train.loss": 2.0})
    first.flush()
    first.finish("stopped")
    second = tracker.open(run, session_id=first.id, after=1)
    assert second.id == first.id and second.last_step in (0, 1), "it does not reopen the session"
    second.finish("succeeded")


def check_callback(callback: Callback) -> None:
    """Checks that `callback` behaves the same when a run is stopped and resumed.

    A tiny run is trained twice, once with a stop. Both runs must log the same losses and callback metrics, and end at
    the same step.
    """
    check_component(callback)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        logs = []
        model = tiny_model_folder(folder / "model")
        data = write_jsonl(folder / "data.jsonl", tiny_rows())
        for name, stops in (("whole", [None]), ("resumed", [2, None])):
            job = tiny_job(model, data, folder / "store", name=name, callbacks=[callback], train__eval_steps=2)
            for stop_at in stops:
                run_here(job, folder / name, stop_at=stop_at)
            logs.append([_select_repeatable(event) for event in read_events(run_folder(job) / RunFolder.EVENTS)])
    hint = "hint: return its state from `state_dict`, and set `control` again in `on_train_begin`"
    assert len(logs[0]) == len(logs[1]), f"{len(logs[0])} steps, but {len(logs[1])} when resumed; {hint}"
    for whole, resumed in zip(*logs, strict=True):
        assert whole == resumed, f"it logs {whole}, but {resumed} when resumed; {hint}"


def _select_repeatable(event: Mapping[str, Any]) -> dict[str, float]:
    """The step, the loss and what a plug-in added."""
    own = {name: value for name, value in extract_metrics(event).items() if name not in METRICS}
    return {"step": event["step"], "train.loss": event["train.loss"], **own}
