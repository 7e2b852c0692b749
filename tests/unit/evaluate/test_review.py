"""Blind review: the sheet's content and the tally of votes."""

from __future__ import annotations

import json
import re

import pytest

from lmray.errors import ArtifactError, DataError
from lmray.evaluate.review import KEY, count_votes, wilson_interval, write_sheet

QUESTIONS = 12


@pytest.fixture
def run(tmp_path):
    """A finished run with the completions of two targets."""
    folder = tmp_path / "run"
    folder.mkdir()
    for label in ("base", "tuned"):
        write_answers(folder, label)
    result = {"status": "succeeded", "metrics": {"eval.f1": 0.5}, "details": {"reference": "base"}}
    (folder / "result.json").write_text(json.dumps(result), encoding="utf-8")
    return folder


def write_answers(folder, label, *, count=QUESTIONS, prompt="質問 <script>alert(1)</script>"):
    said = {"base": "first", "tuned": "second"}.get(label, "third")
    lines = [
        {"prompt": f"{prompt} {n}", "expected": f"</pre>{n}", "answer": f"{said}-{n} & <b>", "scores": {"f1": 0.5}}
        for n in range(count)
    ]
    text = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in lines)
    (folder / f"answers-{label}.jsonl").write_text(text, encoding="utf-8")


def key_of(run):
    return json.loads((run / KEY).read_text(encoding="utf-8"))


def vote(run, path, choose, **changes):
    """Write votes from `choose(question, label on the left)`; None skips a question."""
    key = key_of(run)
    chosen = [(number, choose(number, label)) for number, label in enumerate(key["left"], start=1)]
    votes = [{"question": number, "choice": choice} for number, choice in chosen if choice]
    path.write_text(json.dumps({"sheet": key["sheet"], "votes": votes} | changes), encoding="utf-8")
    return path


def test_sheet_escapes_completions_and_hides_labels(run, tmp_path):
    assert write_sheet(run, tmp_path / "sheet.html", seed=3) == QUESTIONS
    page = (tmp_path / "sheet.html").read_text(encoding="utf-8")
    assert page.count("<fieldset>") == QUESTIONS and page.count('type="radio"') == 4 * QUESTIONS
    assert page.count("<script>") == 1 and "&lt;script&gt;alert(1)" in page and "質問" in page
    assert "&lt;/pre&gt;0" in page and "first-0 &amp; &lt;b&gt;" in page
    assert "base" not in page and "tuned" not in page
    assert "http" not in page and "src=" not in page


def test_sides_follow_the_key_and_the_seed(run, tmp_path):
    lefts = []
    for seed in (0, 0, 1):
        write_sheet(run, tmp_path / "sheet.html", seed=seed)
        page = (tmp_path / "sheet.html").read_text(encoding="utf-8")
        shown = re.findall(r"left</span><pre>(first|second)-", page)
        assert [{"first": "base", "second": "tuned"}[one] for one in shown] == key_of(run)["left"]
        lefts.append(tuple(shown))
    assert lefts[0] == lefts[1] != lefts[2]
    assert set(lefts[0]) == {"first", "second"}


def test_max_examples_limits_the_sheet(run, tmp_path):
    assert write_sheet(run, tmp_path / "sheet.html", max_examples=5) == 5
    assert len(key_of(run)["left"]) == 5


def test_win_rate_counts_ties_as_half(run, tmp_path):
    write_sheet(run, tmp_path / "sheet.html", seed=5)

    def choose(number, left):
        if number <= 6:
            return "left" if left == "tuned" else "right"
        return {7: "tie", 8: "bad", 9: "left" if left == "base" else "right"}.get(number)

    review = count_votes(run, vote(run, tmp_path / "votes.json", choose))
    assert (review.target, review.against) == ("tuned", "base")
    assert (review.wins, review.losses, review.ties, review.both_bad) == (6, 1, 1, 1)
    assert review.win_rate == pytest.approx(7 / 9)
    result = json.loads((run / "result.json").read_text(encoding="utf-8"))
    assert result["metrics"] == {"eval.f1": 0.5, "eval.human_win_rate": pytest.approx(7 / 9)}
    assert result["details"]["reference"] == "base"
    assert result["details"]["human_review"]["low"] == pytest.approx(wilson_interval(7 / 9, 9)[0])


@pytest.mark.parametrize(("wins", "count"), [(0, 10), (7, 10), (10, 10), (60, 80)])
def test_wilson_interval_inverts_the_score_test(wins, count):
    """Its bounds solve |p - wins/count| = z sqrt(p (1 - p) / count), here by bisection."""
    rate, found = wins / count, wilson_interval(wins / count, count)
    z = 1.959963984540054

    def is_accepted(share):
        return abs(share - rate) <= z * (share * (1 - share) / count) ** 0.5 + 1e-15

    for inside, outside, end in ((rate, 0.0, found[0]), (rate, 1.0, found[1])):
        if is_accepted(outside):
            assert end == pytest.approx(outside, abs=1e-9)
            continue
        for _ in range(60):
            middle = (inside + outside) / 2
            inside, outside = (middle, outside) if is_accepted(middle) else (inside, middle)
        assert end == pytest.approx(inside, abs=1e-9)


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({"sheet": "0123456789abcdef"}, "is for sheet `0123456789abcdef`"),
        ({"votes": []}, "no votes"),
        (
            {"votes": [{"question": 1, "choice": "left"}, {"question": 1, "choice": "tie"}]},
            "question 1: is voted on twice",
        ),
        ({"votes": [{"question": 13, "choice": "left"}]}, "question 13: is not on the sheet"),
        ({"votes": [{"question": 0, "choice": "left"}]}, "question 0: is not on the sheet"),
        ({"votes": [{"question": "1", "choice": "left"}]}, "question 1: is not on the sheet"),
        ({"votes": [{"question": 1, "choice": "tuned"}]}, "choice `tuned`"),
        ({"votes": [{"question": 1}]}, "not a votes file"),
        ({"votes": 3}, "not a votes file"),
    ],
)
def test_invalid_votes_are_rejected(run, tmp_path, changes, found):
    write_sheet(run, tmp_path / "sheet.html")
    before = (run / "result.json").read_bytes()
    with pytest.raises(DataError, match=found):
        count_votes(run, vote(run, tmp_path / "votes.json", lambda *_: "left", **changes))
    assert (run / "result.json").read_bytes() == before


def test_missing_or_malformed_votes_file_is_rejected(run, tmp_path):
    write_sheet(run, tmp_path / "sheet.html")
    with pytest.raises(DataError, match="cannot be read"):
        count_votes(run, tmp_path / "votes.json")
    (tmp_path / "votes.json").write_text("left", encoding="utf-8")
    with pytest.raises(DataError, match="not a votes file"):
        count_votes(run, tmp_path / "votes.json")


def test_changed_completions_invalidate_the_sheet(run, tmp_path):
    write_sheet(run, tmp_path / "sheet.html")
    votes = vote(run, tmp_path / "votes.json", lambda *_: "left")
    write_answers(run, "tuned", prompt="other")
    write_answers(run, "base", prompt="other")
    with pytest.raises(ArtifactError, match="changed since the sheet"):
        count_votes(run, votes)
    [kept] = (run / "reviews").iterdir()
    assert len(json.loads(kept.read_bytes())["votes"]) == QUESTIONS
    assert "human" not in (run / "result.json").read_text(encoding="utf-8")


def test_votes_of_an_earlier_sheet_count_by_its_own_sides(run, tmp_path):
    write_sheet(run, tmp_path / "sheet.html", seed=0)
    votes = vote(run, tmp_path / "votes.json", lambda _, left: "left" if left == "tuned" else "right")
    write_sheet(run, tmp_path / "sheet.html", seed=1, max_examples=5)
    assert count_votes(run, votes).wins == QUESTIONS


def test_no_tally_is_lost_to_later_votes(run, tmp_path):
    result = json.loads((run / "result.json").read_bytes())
    result["details"]["human_review"] = {"ties": 7}  # as an earlier release has left it
    (run / "result.json").write_text(json.dumps(result))
    write_sheet(run, tmp_path / "sheet.html")
    for choice in ("tie", "bad", "bad"):
        count_votes(run, vote(run, tmp_path / "votes.json", lambda *_, choice=choice: choice))

    kept = {json.loads(path.read_bytes())["human_review"]["ties"]: path for path in (run / "reviews").iterdir()}
    assert kept.keys() == {7, QUESTIONS, 0}
    assert count_votes(run, kept[QUESTIONS]).ties == QUESTIONS


def test_run_without_sheet_or_result_is_rejected(run, tmp_path):
    with pytest.raises(ArtifactError, match="has no review sheet"):
        count_votes(run, tmp_path / "votes.json")
    write_sheet(run, tmp_path / "sheet.html")
    (run / "result.json").unlink()
    with pytest.raises(ArtifactError, match="has not finished"):
        count_votes(run, vote(run, tmp_path / "votes.json", lambda *_: "left"))


def test_sheet_needs_two_targets_with_the_same_prompts(run, tmp_path):
    write_answers(run, "tuned", count=3)
    with pytest.raises(ArtifactError, match="different prompts"):
        write_sheet(run, tmp_path / "sheet.html")
    write_answers(run, "third")
    with pytest.raises(ArtifactError, match=r"completions of 3 target\(s\): base, third, tuned"):
        write_sheet(run, tmp_path / "sheet.html")
    for path in run.glob("answers-*"):
        path.unlink()
    with pytest.raises(ArtifactError, match="no completions"):
        write_sheet(run, tmp_path / "sheet.html")
