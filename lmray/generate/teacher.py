"""The prompts of a synthesis job: its recipe makes them from the real training rows, documents or unlabeled prompts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from lmray.common.redaction import redact_urls, shorten_server_url
from lmray.components.recipes._pairs import PairRecipe
from lmray.components.recipes.base import RecipeInput, find_user_text
from lmray.components.tasks._judge.plan import find_judges, hash_judge, hide_credentials, plan_judge
from lmray.config import dump
from lmray.config.paths import list_paths
from lmray.data.base import Example
from lmray.data.caching.digests import hash_splits
from lmray.data.caching.examples import deduplicate
from lmray.data.caching.lazy import LazySequence
from lmray.data.chat.template import find_features
from lmray.data.examples import read_examples
from lmray.data.prompts import PromptRow, find_longest, format_reference
from lmray.data.spec import DataSpec
from lmray.data.splitting.group_ids import hash_prompt
from lmray.errors import ConfigError, DataError
from lmray.generate.choices import choose_for_prompts
from lmray.generate.facts import SynthesisFacts
from lmray.job import SynthesizeJob
from lmray.job.inputs import identify_inputs, list_changed, list_unplanned_inputs, read_inputs
from lmray.models.precision import resolve_dtype
from lmray.result_details import BatchDetails
from lmray.store.run_folder import RunFolder
from lmray.store.runs.archive import RESTART_HINT
from lmray.store.storage.files import sha256_file, sha256_json
from lmray.store.storage.store import run_folder
from lmray.store.upgrade.sections import to_digest_form

MAX_LISTED = 3


class TeacherPrompts(LazySequence[PromptRow]):
    """The teacher's prompts, with the attributes of a `PromptDataset`, and the real data that filters compare with.
    Raises DataError for unreadable input or if no prompt is left, and ConfigError for an unusable reward."""

    has_chats = True
    has_images = False
    first_image: str | None = None

    def __init__(self, job: SynthesizeJob, *, asks_for_json: bool = False):
        _check_rewards(job)
        job = choose_for_prompts(job).apply(job)
        self.train, self.held_out, lines, source_rows = _read_real_data(job)
        ids = frozenset(hash_prompt(example, None) for example in self.held_out)
        data = RecipeInput(self.train, ids, job.data.bad_rows, job.sampling.seed, lines, source_rows=source_rows)
        requests = job.recipe.make_requests(data)
        self.asks_for_json = asks_for_json
        self._writes_prompts = job.recipe.needs_examples
        if asks_for_json and isinstance(job.recipe, PairRecipe):
            requests = [replace(request, prompt=job.recipe.ask_for_json(request.prompt)) for request in requests]
        self.requests = requests[: job.recipe.max_prompts]
        for request in requests[len(self.requests) :]:
            data.skip(request.prompt.where, "over `recipe.max_prompts`")
        if not self.requests:
            found = f"`{job.recipe.name}` has nothing to work on; skipped: {'; '.join(describe_skipped(data.skipped))}"
            raise DataError("recipe", found, allowed="text-only conversations whose prompts are not held out")
        self.formats = tuple(data.lines)
        self.source_rows = data.source_rows
        self.skipped = data.skipped
        self.adapters = dict[str, str]()
        prompts = [request.prompt for request in self.requests]
        self.digest = hash_splits([(Example(prompt.messages, "", tools=prompt.tools) for prompt in prompts)])
        self.features = frozenset(name for prompt in prompts for name in find_features(prompt.messages, prompt.tools))
        self.first_with_tools = next((prompt.where for prompt in prompts if prompt.tools), None)

    @property
    def longest_reference(self) -> str:
        """The longest real text of the kind that the teacher writes. A recipe with seed rows also writes prompts."""
        if self._writes_prompts:
            return find_longest(find_user_text(row.prompt) + format_reference(row) for row in self.train)
        return find_longest(map(format_reference, self.train))

    def __len__(self) -> int:
        return len(self.requests)

    def item(self, index: int) -> PromptRow:
        request = self.requests[index]
        return PromptRow(request.prompt, id=redact_urls(request.prompt.where))

    def summarize(self, job: SynthesizeJob) -> SynthesisFacts:
        seeds = [request.seed for request in self.requests if request.seed is not None]
        files = [sha256_file(Path(text)) for _, text, _ in list_paths(job.filters) if Path(text).is_file()]
        judges = find_judges(job.filters.rewards)
        tree = to_digest_form("jobs", dump(job), is_whole=True)
        settings = [tree["recipe"], tree["filters"], tree["data"], files]
        settings += [hash_judge(judge, job.storage) for judge in judges]
        by = job.data.eval.by if job.data.eval is not None else None
        groups = [ascii(seed.columns.get(by)) for seed in seeds] if by else []
        selection = sha256_json([settings, groups, hash_splits((self.train, self.held_out, seeds))])
        urls = [getattr(reward, "url", None) for reward in job.filters.rewards]
        return SynthesisFacts(
            recipe=job.recipe.name,
            structured_output=self.asks_for_json,
            samples=len(self) * job.sampling.n,
            max_completion_tokens=len(self) * job.sampling.n * job.sampling.max_tokens,
            held_out=len(self.held_out),
            skipped={reason: len(places) for reason, places in self.skipped.items()},
            skipped_lines=describe_skipped(self.skipped),
            remote_teacher=_show_url(url) if (url := getattr(job.engine, "url", None)) else None,
            remote_rewards=[_show_url(url) for url in urls if url],
            judges=[
                plan_judge(judge, storage=job.storage, dtype=resolve_dtype("auto", "cpu")[0]).summary
                for judge in judges
            ],
            selection=_add_reward_inputs(job, selection),
        )


def _add_reward_inputs(job: SynthesizeJob, selection: str) -> str:
    """`selection` with the digests of the rewards' code and models, so that new ones filter the rows again."""
    current = identify_inputs(list_unplanned_inputs(job.filters), job.storage)
    if not current:
        return selection

    # A finished run whose selection has no such digests stays finished, unless a recorded input has changed.
    run = RunFolder(run_folder(job))
    stored = run.read_result(hint=RESTART_HINT) if run.is_finished else {}
    if BatchDetails.from_json(stored.get("details")).selection == selection:
        recorded = {field.removeprefix("filters."): one for field, one in (read_inputs(run.path) or {}).items()}
        if not list_changed(recorded, current):
            return selection
    return sha256_json([selection, [identity.digest for identity in current.values()]])


def describe_synthesis(facts: SynthesisFacts) -> list[str]:
    """The lines that the plan of a synthesis job adds."""
    compared = f"near-duplicates of {facts.held_out} held-out rows are dropped"
    form = ", by JSON schema" if facts.structured_output else ""
    lines = [
        *(f"skipped    {line}" for line in facts.skipped_lines),
        f"recipe     {facts.recipe}{form}: {facts.samples} samples, at most {facts.max_completion_tokens} tokens",
        f"held out   {compared if facts.held_out else 'nothing: set `data.eval` to keep new rows away from it'}",
        *(f"judge      on the driver, {summary}" for summary in facts.judges),
    ]
    if facts.host is not None:
        lines.append(f"remote     up to {facts.samples} requests, with the text of your data, go to {facts.host}")
    if facts.remote_teacher:
        lines.append(f"remote     the prompts, with the text of your data, are sent to {facts.remote_teacher}")
    return lines + [f"remote     the new rows are sent to {url} for their reward" for url in facts.remote_rewards]


def describe_skipped(skipped: Mapping[str, Sequence[str]]) -> list[str]:
    return [
        f"{len(places)}, {reason}: {'; '.join(places[:MAX_LISTED])}{'; ...' if len(places) > MAX_LISTED else ''}"
        for reason, places in skipped.items()
    ]


def _read_real_data(job: SynthesizeJob) -> tuple[Sequence[Example], Sequence[Example], list[str], dict[str, int]]:
    """The distinct training rows, the validation rows, the plan's lines, and the rows of each source. Images are read,
    so that no row that has one passes for text."""
    data = job.data
    sources = data.train or (data.eval.sources if data.eval is not None else ())
    if not sources:
        return (), (), [], {}
    splits = read_examples(DataSpec(train=sources, eval=data.eval, bad_rows=data.bad_rows), takes_images=True)
    lines = list(splits.formats if data.train else splits.formats[len(sources) :])
    lines += [str(splits.skipped_rows)] if splits.skipped_rows else []
    if not data.train:  # the validation sources were read as both parts
        return (), splits.eval, lines, {}

    for source, columns in splits.findings["unused_columns"].items():
        lines.append(f"{source}: the teacher does not see the column(s) {', '.join(columns)}")
    return deduplicate(splits.train)[0], splits.eval, lines, dict(splits.source_rows)


def _check_rewards(job: SynthesizeJob) -> None:
    for index, reward in enumerate(job.filters.rewards):
        reward.check(storage=job.storage)
        if reward.needs_expected():
            found = f"`{reward.name}` compares with an expected answer, which a new row does not have"
            hint = "use a reward that judges the completion itself, such as `regex`, `model` or `judge` with a rubric"
            raise ConfigError(f"filters.rewards.{index}", found, hint=hint)


def _show_url(url: str) -> str:
    return shorten_server_url(hide_credentials(url))
