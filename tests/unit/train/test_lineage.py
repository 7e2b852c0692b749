"""However often a run is killed, its final event log covers every sample exactly once."""

from __future__ import annotations

from collections import defaultdict

import pytest

from lmray.context import LocalContext
from lmray.data.batching.sampler import ShuffleSampler
from lmray.store.metrics.events import read_events
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.record import read_record
from lmray.train.reporting.report import write_report
from lmray.train.step.micro_batches import MicroBatchCollator
from lmray.train.trainer import Trainer
from tests.support.kills import Killed


@pytest.fixture(params=[False, True], ids=["between steps", "beside steps"])
def killed(request, tiny_model, tiny_data, tmp_path, monkeypatch):
    """Runs eight steps with checkpoints at 3 and 6, killed after the given steps, to the end. Returns the job, and the
    rows that each attempt loaded, by attempt and the step's position in the stream."""
    report, fed = LocalContext.report, defaultdict(list)
    place: list[int] = []
    made, batch = Trainer._load_micro_batches, MicroBatchCollator.collate

    def run(*steps: int):
        settings = {"train__max_steps": 8, "train__save_steps": 3, "evaluate": {"tasks": []}}
        settings["resources"] = {"async_checkpoints": request.param}
        job = tiny_job(tiny_model, tiny_data, tmp_path / "store", name=f"killed-{len(steps)}", **settings)
        for attempt, kill in enumerate([*steps, None], 1):

            def dies(self, step, metrics, *, at=kill):
                report(self, step, metrics)
                if step == at:
                    raise Killed

            def begins(self, start, *, now=attempt):
                place[:] = [now, start]  # one thread loads all batches
                return made(self, start)

            def feeds(self, source, rows):
                fed[tuple(place)].extend(rows)
                return batch(self, source, rows)

            monkeypatch.setattr(LocalContext, "report", dies)
            monkeypatch.setattr(Trainer, "_load_micro_batches", begins)
            monkeypatch.setattr(MicroBatchCollator, "collate", feeds)
            if kill is None:
                assert run_here(job, tmp_path / "scratch").status == "succeeded"
            else:
                with pytest.raises(Killed):
                    run_here(job, tmp_path / "scratch")
        return job, fed

    return run


def test_replayed_steps_are_flagged_and_every_sample_counts_once(killed):
    job, fed = killed(5, 4, 7)
    events = read_events(run_folder(job) / "events.jsonl")
    assert [(event["step"], event["attempt"]) for event in events] == [
        *((step, 1) for step in (1, 2, 3)),
        *((step, 3) for step in (4, 5, 6)),
        *((step, 4) for step in (7, 8)),
    ]
    assert [event["step"] for event in events if event.get("replayed")] == [4, 5, 7]
    assert {event["world_size"] for event in events} == {1}
    ends = [event["train.samples"] for event in events]
    assert ends == list(range(4, 33, 4))
    stream, place = ShuffleSampler(read_record(run_folder(job)).plan.data.rows, job.train.seed), 0
    for event in events:
        took = fed[event["attempt"], place]
        assert took == stream.get_indices(place, event["train.samples"]), event
        place = event["train.samples"]


def test_uninterrupted_run_has_one_attempt_and_no_replay(killed):
    job, _ = killed()
    events = read_events(run_folder(job) / "events.jsonl")
    assert {event["attempt"] for event in events} == {1} and not any("replayed" in event for event in events)
    assert "attempts: from" not in write_report(run_folder(job)).read_text(encoding="utf-8")


def test_report_says_where_the_run_resumed(killed):
    job, _ = killed(2, 5, 4)
    text = write_report(run_folder(job)).read_text(encoding="utf-8")
    starts = ("from the start", "from the start", "after step 3", "after step 3")
    assert f"4 attempts: {', '.join(f'{start} (workers: 1)' for start in starts)}." in text
    assert "Repeated steps: 4" in text
    assert len(curve(job)) == 8
