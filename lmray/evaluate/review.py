"""Blind human review: a sheet with two targets' completions side by side, and the tally of its votes.

Sides are randomized per prompt and recorded in `review-key.json` in the run folder, not in the sheet. The folder
`reviews/` keeps the key of every sheet and every file of votes with its tally, so that nothing replaces people's work.
"""

from __future__ import annotations

import hashlib
import json
import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from html import escape
from importlib.resources import files
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.errors import ArtifactError, DataError
from lmray.evaluate.completions import CompletionRecord, read_completions, sample_evenly
from lmray.evaluate.confidence import reference_label, wilson_interval
from lmray.evaluate.thumbnails import render_thumbnails
from lmray.result_details import EvaluationDetails
from lmray.store.metrics.page import render_page
from lmray.store.run_folder import RunFolder
from lmray.store.storage.files import sha256_json, write_atomic, write_json
from lmray.store.upgrade.formats import with_format
from lmray.store.upgrade.run_files import upgrade_record

KEY = "review-key.json"
SHEET = "sheet.html"
REVIEWS = "reviews"
CHOICES = ("left", "right", "tie", "bad")
"""`bad` means that both are bad, and counts as a tie."""
_STYLE = """
.pair { display: grid; grid-template-columns: 1fr 1fr; gap: 1rem; margin: .6rem 0 } fieldset { border: 0; padding: 0;
margin: 0 0 2.2rem } label { margin-right: 1.4rem } legend { font-weight: 600; color: var(--accent) }
.bar { position: sticky; bottom: 0; background: #fff; border-top: 1px solid var(--line); padding: .7rem 0 }
button { font: inherit; padding: .3rem 1rem }
"""
logger = get_logger(__name__)


@dataclass(frozen=True)
class ReviewKey:
    """The unblinding key of a sheet."""

    sheet: str
    """The sheet's id, which its votes carry."""
    targets: tuple[str, str]
    """The reference, and the target whose wins are counted."""
    answers: dict[str, str]
    """Digest of each target's completions as shown."""
    left: tuple[str, ...]
    """Label of the target on the left, per prompt."""


@dataclass(frozen=True)
class ReviewResult:
    """The tally of `target` versus `against`."""

    target: str
    against: str
    wins: int
    losses: int
    ties: int
    both_bad: int
    win_rate: float
    """A tie counts as half a win."""
    low: float
    high: float
    """95 % score interval (Wilson 1927, Probable Inference, the Law of Succession). Ties have less variance than it
    assumes, so it is conservative when there are any."""
    judge_agreement: JudgeAgreement | None = None
    """Agreement of the run's model-judged scores with the votes, if it has any."""


def write_sheet(run: Path, out: Path, *, seed: int = 0, max_examples: int | None = None) -> int:
    """Write the sheet of the run folder `run` to `out` and its key to the folder; return the number of prompts.
    The votes of earlier sheets stay valid. Raises ArtifactError unless two targets completed the same prompts."""
    by_label = _read_completions(run)
    reference, other = _select_pair(run, by_label)
    pairs = sample_evenly([*zip(by_label[reference], by_label[other], strict=True)], max_examples)
    rng = random.Random(seed)
    left = tuple(rng.choice((reference, other)) for _ in pairs)
    digests = {label: _digest(records) for label, records in by_label.items()}
    sheet = sha256_json([digests, left, seed])[:16]
    if (run / KEY).is_file():  # people may still be voting on the earlier sheet
        earlier = _read_key(run)
        write_json(run / REVIEWS / f"key-{earlier.sheet}.json", with_format(asdict(earlier)))
    write_json(run / KEY, with_format(asdict(ReviewKey(sheet, (reference, other), digests, left))))
    blocks = [_render_pair(index, pair, run, swapped=left[index] == other) for index, pair in enumerate(pairs)]
    write_atomic(out, _render_page(sheet, blocks))
    return len(pairs)


def count_votes(run: Path, votes: Path) -> ReviewResult:
    """Tally `votes` and add `eval.human_win_rate` to the run's `result.json`, with counts and interval under
    `details.human_review`, and `eval.judge_agreement` if the run has a judge.
    The result has the votes that were counted last, and `reviews/` keeps all votes with their tallies.
    Raises ArtifactError without a key or result, and DataError for votes of another run's sheet."""
    key = _read_key(run)
    result_path = run / RunFolder.RESULT
    if not RunFolder(run).is_finished:
        raise ArtifactError(str(result_path), "does not exist: the run has not finished")
    sheet, _ = _parse_votes(votes)
    key = _find_key(run, sheet) or key
    choices = _read_votes(votes, key)

    by_label = _read_completions(run)
    changed = [label for label, records in by_label.items() if key.answers.get(label) != _digest(records)]
    if changed:  # the votes are of other completions than the result, so only their own file gets the tally
        kept = _save_votes(run, key, choices, _tally(key, choices, {}))
        hint = f"the votes and their tally are in {kept}; `lmray evaluate --review {run}` creates a new sheet"
        raise ArtifactError(str(run), f"the completions of `{changed[0]}` changed since the sheet", hint=hint)

    review = _tally(key, choices, by_label)
    result = RunFolder(run).read_result(hint="run the evaluation again")
    replaced = EvaluationDetails.from_json(result.get("details")).human_review
    if replaced is not None and replaced != asdict(review):
        _keep_tally(run, replaced)
    _save_votes(run, key, choices, review)

    result["metrics"]["eval.human_win_rate"] = review.win_rate
    result["metrics"].pop("eval.judge_agreement", None)  # of earlier votes
    if review.judge_agreement is not None:
        result["metrics"]["eval.judge_agreement"] = review.judge_agreement.rate
    result.setdefault("details", {})["human_review"] = asdict(review)
    RunFolder(run).write_result(result)
    return review


def has_sheet(run: Path, votes: Path) -> bool:
    """Whether `votes` are of a sheet of the run in the folder `run`. Raises DataError if the file holds no votes."""
    sheet, _ = _parse_votes(votes)
    return _find_key(run, sheet) is not None


def _save_votes(run: Path, key: ReviewKey, choices: Mapping[int, str], review: ReviewResult) -> Path:
    """Stores the votes with their tally, as a file that can be counted again. Returns that file."""
    votes = [{"question": index + 1, "choice": choice} for index, choice in sorted(choices.items())]
    path = run / REVIEWS / f"votes-{sha256_json([key.sheet, votes])[:16]}.json"
    write_json(path, with_format({"sheet": key.sheet, "votes": votes, "human_review": asdict(review)}))
    return path


def _keep_tally(run: Path, tally: Mapping[str, object]) -> None:
    """Says where the `tally` stays that other votes replace in the result. Stores it if no file of votes has it."""
    for path in sorted((run / REVIEWS).glob("votes-*.json")):
        if json.loads(path.read_bytes()).get("human_review") == tally:
            break
    else:
        path = run / REVIEWS / f"tally-{sha256_json(tally)[:16]}.json"
        write_json(path, with_format({"human_review": tally}))
    logger.warning(f"these votes replace earlier votes in the run's result; the earlier tally stays in {path}")


def _tally(
    key: ReviewKey, votes: Mapping[int, str], by_label: Mapping[str, Sequence[CompletionRecord]]
) -> ReviewResult:
    against, target = key.targets
    outcomes = dict.fromkeys(votes, "tie")
    for index, choice in votes.items():
        if choice in ("left", "right"):
            outcomes[index] = "win" if (choice == "left") == (key.left[index] == target) else "loss"
    counts = Counter(outcomes.values())
    num_bad = [*votes.values()].count("bad")
    pairs = sample_evenly([*zip(by_label.get(target, ()), by_label.get(against, ()), strict=False)], len(key.left))
    agreement = measure_agreement((outcome, *pairs[index]) for index, outcome in outcomes.items() if pairs)
    rate = (counts["win"] + counts["tie"] / 2) / len(votes)
    low, high = wilson_interval(rate, len(votes))
    tally = counts["win"], counts["loss"], counts["tie"] - num_bad, num_bad
    return ReviewResult(target, against, *tally, rate, low, high, agreement)


def _parse_votes(path: Path) -> tuple[object, list[tuple[object, object]]]:
    """The sheet's id, and each question with its choice, as the file has them."""
    shape = '{"sheet": ..., "votes": [{"question": 1, "choice": "left"}, ...]}'
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
        return value["sheet"], [(vote["question"], vote["choice"]) for vote in value["votes"]]
    except OSError as error:
        raise DataError(str(path), f"cannot be read: {error.strerror}") from None
    except (ValueError, KeyError, TypeError):
        hint = "`Save votes` on the sheet writes it"
        raise DataError(str(path), "is not a votes file", allowed=shape, hint=hint) from None


def _read_votes(path: Path, key: ReviewKey) -> dict[int, str]:
    """`{question: choice}`, with questions numbered from 0."""
    sheet, listed = _parse_votes(path)
    if sheet != key.sheet:
        hint = "these votes belong to a sheet of another run"
        raise DataError(str(path), f"is for sheet `{sheet}`", allowed=f"sheet `{key.sheet}`", hint=hint)
    choices: dict[int, str] = {}
    for question, choice in listed:
        where = f"{path}: question {question}"
        if type(question) is not int or not 1 <= question <= len(key.left):
            raise DataError(where, "is not on the sheet", allowed=f"1 to {len(key.left)}")
        if choice not in CHOICES:
            raise DataError(where, f"choice `{choice}`", allowed=", ".join(CHOICES))
        if question - 1 in choices:
            raise DataError(where, "is voted on twice", hint="a file holds one reviewer's votes")
        choices[question - 1] = str(choice)
    if not choices:
        raise DataError(str(path), "contains no votes")
    return choices


def _read_key(run: Path) -> ReviewKey:
    """The key of the run's latest sheet."""
    try:
        return _decode_key(run / KEY)
    except FileNotFoundError:
        hint = f"`lmray evaluate --review {run}` creates a sheet"
        raise ArtifactError(str(run / KEY), "does not exist: the run has no review sheet", hint=hint) from None


def _find_key(run: Path, sheet: object) -> ReviewKey | None:
    """The key of the run's latest sheet, or of an earlier sheet, that has the id `sheet`."""
    paths = [*run.glob(KEY), *(run / REVIEWS).glob("key-*.json")]
    return next((key for key in map(_decode_key, paths) if key.sheet == sheet), None)


def _decode_key(path: Path) -> ReviewKey:
    fields = upgrade_record(json.loads(path.read_text(encoding="utf-8")), str(path))
    return ReviewKey(fields["sheet"], tuple(fields["targets"]), fields["answers"], tuple(fields["left"]))


def _read_completions(run: Path) -> dict[str, list[CompletionRecord]]:
    """Each target's completions by label, omitting targets without any."""
    return {label: records for label, records in read_completions(run).items() if records}


def _select_pair(run: Path, by_label: Mapping[str, Sequence[CompletionRecord]]) -> tuple[str, str]:
    """The reference and the other target."""
    if len(by_label) != 2:
        problem = f"completions of {len(by_label)} target(s): {', '.join(by_label)}" if by_label else "no completions"
        hint = "evaluate two targets with a task that generates completions"
        raise ArtifactError(str(run), problem, allowed="two targets", hint=hint)
    reference = reference_label([*by_label])
    (other,) = by_label.keys() - {reference}
    prompts = {label: [record.example_key for record in records] for label, records in by_label.items()}
    if prompts[reference] != prompts[other]:
        raise ArtifactError(str(run), f"`{reference}` and `{other}` were evaluated on different prompts")
    return reference, other


def _digest(records: Sequence[CompletionRecord]) -> str:
    shown = [[item.prompt, item.answer, *item.images] for item in records]
    return hashlib.sha256(json.dumps(shown).encode()).hexdigest()


def _render_pair(index: int, pair: tuple[CompletionRecord, CompletionRecord], run: Path, *, swapped: bool) -> str:
    left, right = reversed(pair) if swapped else pair
    captions = {"left": "left is better", "right": "right is better", "tie": "tie", "bad": "both bad"}
    radios = "".join(
        f'<label><input type="radio" name="{index + 1}" value="{choice}"> {captions[choice]}</label>'
        for choice in CHOICES
    )
    expected = f'<details><summary class="quiet">reference answer</summary><pre>{escape(left.expected)}</pre></details>'
    return (
        f"<fieldset><legend>Question {index + 1}</legend>{render_thumbnails(left.images, run)}"
        f"<pre>{escape(left.prompt)}</pre>{expected}"
        f'<div class="pair"><div><span class="quiet">left</span><pre>{escape(left.answer)}</pre></div>'
        f'<div><span class="quiet">right</span><pre>{escape(right.answer)}</pre></div></div>{radios}</fieldset>'
    )


def _render_page(sheet: str, blocks: Sequence[str]) -> str:
    script = (files("lmray.evaluate") / "review.js").read_text(encoding="utf-8")
    body = [
        "<h1>Which completion is better?</h1>",
        f'<p class="quiet">{len(blocks)} questions, two models; sides are assigned at random for each question. '
        "Votes stay in this browser until they are saved.</p>",
        f'<form id="sheet" data-sheet="{escape(sheet)}">',
        *blocks,
        '<div class="bar"><button type="submit">Save votes</button> <span id="count" class="quiet"></span></div>',
        f"</form><script>\n{script}</script>",
    ]
    return render_page("Which completion is better?", body, style=_STYLE)


@dataclass(frozen=True)
class JudgeAgreement:
    rate: float
    """Fraction of the votes with the judge's outcome."""
    low: float
    high: float
    """95 % Wilson interval."""
    kappa: float | None
    """Cohen's kappa (1960): 0 is chance, 1 is perfect. None if both sides gave one and the same outcome throughout."""
    num_votes: int
    num_unjudged: int
    """Further votes, on prompts for which the judge gave no verdict."""


def measure_agreement(votes: Iterable[tuple[str, CompletionRecord, CompletionRecord]]) -> JudgeAgreement | None:
    """`votes` hold a person's outcome (`win`, `tie` or `loss`) for a target's completion, that completion, and the
    other target's. The judge prefers the one with the higher score. None if it scored no such pair."""
    outcomes = [(outcome, _compare(own, other)) for outcome, own, other in votes]
    pairs = [pair for pair in outcomes if pair[1] is not None]
    if not pairs:
        return None
    count = len(pairs)
    people, judge = (Counter(side) for side in zip(*pairs, strict=True))
    rate = sum(first == second for first, second in pairs) / count
    chance = sum(people[outcome] * judge[outcome] for outcome in people) / count**2
    kappa = (rate - chance) / (1 - chance) if chance < 1 else None
    return JudgeAgreement(rate, *wilson_interval(rate, count), kappa, count, len(outcomes) - count)


def _compare(own: CompletionRecord, other: CompletionRecord) -> str | None:
    first, second = (item.scores.get("judge_score", item.scores.get("judge_win_rate")) for item in (own, other))
    if first is None or second is None:
        return None
    if first == second:
        return "tie"
    return "win" if first > second else "loss"
