"""A stop aborts the step in progress: the last completed step is saved, and no loss changes."""

from __future__ import annotations

import itertools
import json

import pytest
import torch
from safetensors.torch import load_file

from lmray.common.heartbeat import HEARTBEAT
from lmray.context import LocalContext
from lmray.store.metrics.events import read_events
from lmray.store.runs.checkpoints import list_committed
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import curve, run_here, tiny_job
from lmray.train.guards import interrupts
from lmray.train.guards.interrupts import InterruptCheck, StepAbortedError, fixed_abort_points
from lmray.train.program import train
from tests.support.stops import check_interrupts_always, stop_within_step


@pytest.fixture
def job(tiny_model, tiny_data, tmp_path):
    def make(name: str, **changes):
        changes = {"train__save_steps": 100, "train__per_device_train_batch_size": 2, **changes}
        return tiny_job(tiny_model, tiny_data, tmp_path / "store", name=name, **changes)

    return make


@pytest.fixture
def poll_everywhere(monkeypatch):
    """Polls at every abort point."""
    for name in ("FIRST_POLL_S", "POLL_INTERVAL_S"):
        monkeypatch.setattr(interrupts, name, getattr(interrupts, name))
    check_interrupts_always()


def run(job, tmp_path, **asks):
    return train(job, LocalContext(run_folder(job), scratch=tmp_path / "scratch", **asks))


def saved(job) -> list[int]:
    return [int(path.name.rpartition("-")[2]) for path in list_committed(run_folder(job))]


def weights(job) -> dict:
    (path,) = (run_folder(job) / job.artifact_kind).glob("*model.safetensors")
    return load_file(path)


DROPOUT = {"name": "lora", "r": 4, "lora_alpha": 8, "lora_dropout": 0.3}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"adapter": DROPOUT},
        {"adapter": DROPOUT, "train__gradient_checkpointing": True},
        {"train__gradient_accumulation_steps": 2, "train__neftune_noise_alpha": 5.0},
        {"adapter": "full", "train__gradient_checkpointing": True},
    ],
    ids=["fused", "dropout", "layers run again", "noise", "full"],
)
@pytest.mark.parametrize("look", [1, 3])
def test_resume_after_an_aborted_step_matches_uninterrupted_losses(job, poll_everywhere, tmp_path, changes, look):
    straight, broken = job("straight", **changes), job("broken", **changes)
    run_here(straight, tmp_path / "scratch")
    HEARTBEAT.step = 0
    assert run(broken, tmp_path, stop=stop_within_step(3, look)).status == "stopped"
    assert saved(broken) == [2] and curve(broken) == curve(straight)[:2]
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    assert curve(broken) == curve(straight)
    assert all((weights(broken)[name] == one).all() for name, one in weights(straight).items())


ATP = {"name": "atp", "remaining": 0.7, "search_fraction": 0.2, "multiple_of": 16}


@pytest.mark.parametrize(
    ("search", "step", "look"),
    [("first", 1, 3), *(pytest.param("joint", *one, marks=pytest.mark.slow) for one in ((2, 4), (3, 7), (4, 2)))],
)
def test_aborted_step_restores_the_masks(job, poll_everywhere, tmp_path, search, step, look):
    """Some abort points are within the mask search. A joint one runs in every step, until step 4 freezes the masks."""
    straight, broken = (job(name, method=ATP | {"search": search}) for name in ("straight", "broken"))
    run_here(straight, tmp_path / "scratch")
    HEARTBEAT.step = 0
    assert run(broken, tmp_path, stop=stop_within_step(step, look)).status == "stopped"
    assert len(curve(broken)) == step - 1
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    assert curve(broken) == curve(straight)
    assert all((weights(broken)[name] == one).all() for name, one in weights(straight).items())


def test_checkpoint_after_an_abort_has_the_averaged_weights(job, poll_everywhere, tmp_path):
    pytest.importorskip("schedulefree", reason="needs lmray's extra `optimizers`")
    straight, broken = (job(name, train__optim="schedule_free_adamw") for name in ("straight", "broken"))
    run_here(straight, tmp_path / "scratch")
    HEARTBEAT.step = 0
    assert run(broken, tmp_path, stop=stop_within_step(3, 2)).status == "stopped" and saved(broken) == [2]
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    assert curve(broken) == pytest.approx(curve(straight), abs=1e-6)


@pytest.mark.parametrize("step", [4, 6])
def test_step_with_an_aborted_evaluation_is_saved_and_evaluated_on_resume(job, poll_everywhere, tmp_path, step):
    straight, broken = (job(name, train__eval_steps=2) for name in ("straight", "broken"))
    run_here(straight, tmp_path / "scratch")
    for _ in range(2):  # the second time makes no progress and loses nothing
        HEARTBEAT.step = 0
        assert run(broken, tmp_path, stop=stop_within_step(step, 1, "held-out")).status == "stopped"
        assert saved(broken) == [step] and curve(broken, "step") == list(range(1, step))
    assert run_here(broken, tmp_path / "scratch").status == "succeeded"
    assert [event["step"] for event in read_events(run_folder(broken) / "events.jsonl")] == [1, 2, 3, 4, 5, 6]
    assert curve(broken) == curve(straight) and curve(broken, "eval.loss") == curve(straight, "eval.loss")


def test_checkpoint_without_pending_metrics_key_loads(job, tmp_path):
    one = job("older")
    run_here(one, tmp_path / "scratch", stop_at=2)
    (checkpoint,) = list_committed(run_folder(one))
    assert json.loads((checkpoint / "progress.json").read_text(encoding="utf-8"))["owed"] is None


def test_preemption_notice_in_a_long_step_saves_the_previous_one_and_repeats_it(job, poll_everywhere, tmp_path):
    straight, noticed = job("straight", adapter=DROPOUT), job("noticed", adapter=DROPOUT)
    run_here(straight, tmp_path / "scratch")
    HEARTBEAT.step = 0
    notice, there = stop_within_step(4, 2), list[list[int]]()

    def warned() -> bool:
        there.append(saved(noticed))
        return notice() and [3] not in there

    assert run(noticed, tmp_path, preemption_notice=warned).status == "succeeded"
    assert [3] in there and saved(noticed) == [3, 6] and curve(noticed) == curve(straight)


@pytest.fixture
def places(monkeypatch, tmp_path):
    monkeypatch.setattr(interrupts, "FIRST_POLL_S", 2.0)
    return lambda **wishes: AbortPoints(tmp_path, wishes)


class AbortPoints:
    """Passes abort points that take `seconds` each, and records the polls."""

    def __init__(self, tmp_path, wishes):
        self.now, self.asked, self.wishes = 0.0, [], wishes
        ctx = LocalContext(tmp_path / "run", scratch=tmp_path / "scratch", stop=self.stop)
        self.lookout = InterruptCheck(ctx, has_unsaved_step=lambda: True, clock=lambda: self.now)

    def stop(self) -> bool:
        self.asked.append(self.now)
        return self.now >= self.wishes.get("stop", 1e9)

    def step(self, places: int, seconds: float) -> list[float]:
        """The times of the polls within the step."""
        self.lookout.sync_stop_signal()
        self.asked.clear()
        for _ in range(places):
            self.now += seconds
            self.lookout.check()
        self.lookout.record_step()
        return list(self.asked)


def test_long_step_polls_about_twice_a_second_and_a_short_one_never(places):
    places = places()
    for _ in range(3):
        assert places.step(1000, 0.001) == []
    for seconds in (0.01, 0.1):
        places.step(1000, seconds)  # calibrates: until now steps are assumed to be short
        start = places.now
        poll_everywhere = places.step(1000, seconds)
        between = [later - earlier for earlier, later in itertools.pairwise(poll_everywhere)]
        assert poll_everywhere[0] - start <= 2.1 and min(between) >= 0.4 and max(between) <= 0.6


@pytest.mark.parametrize("seconds", [0.02, 0.2, 3.0])
def test_stop_takes_effect_within_seconds_or_two_abort_points(places, seconds):
    places = places(stop=100.0)
    with pytest.raises(StepAbortedError):
        for _ in range(10):
            places.step(int(60 / seconds), seconds)
    assert places.now - 100.0 <= max(3.0, 3 * seconds)


def test_no_long_step_starts_after_a_stop_request(places):
    """Even with a strategy that cannot abort steps, and so has no abort points."""
    places = places(stop=50.0)
    places.lookout.sync_stop_signal()
    places.now = 40.0
    places.lookout.record_step()
    assert places.lookout.sync_stop_signal() == "continue"
    places.now = 60.0
    places.lookout.record_step()
    with pytest.raises(StepAbortedError):
        places.lookout.sync_stop_signal()


@pytest.mark.parametrize("num_passes", [0, 1, 3])
@pytest.mark.parametrize("num_layers_run", [2, 3])
@pytest.mark.parametrize("input_has_gradient", [False, True])
def test_fixed_abort_points_do_not_depend_on_what_runs(num_passes, num_layers_run, input_has_gradient):
    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(3)))
    inputs = torch.ones(2, requires_grad=input_has_gradient)
    points = []

    with fixed_abort_points(list(model), lambda: points.append("training")):
        with torch.no_grad():  # like a reference model's pass, which no backward pass follows
            model[:num_layers_run](inputs)
        losses = [model[:num_layers_run](inputs).sum() for _ in range(num_passes)]
    if losses:
        torch.stack(losses).sum().backward()

    with torch.no_grad(), fixed_abort_points(list(model), lambda: points.append("validation")):
        for _ in range(num_passes):
            model[:num_layers_run](inputs)

    assert points == ["training"] * 6 + ["validation"] * 3


def test_fixed_abort_points_lie_within_the_forward_and_the_backward_pass():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    events = []
    for layer in model:
        layer.register_forward_hook(lambda *_: events.append("layer"))

    with fixed_abort_points(list(model), lambda: events.append("point")):
        loss = model(torch.ones(2, requires_grad=True)).sum()
    events.append("backward")
    loss.backward()

    assert events == ["point", "layer", "point", "layer", "backward", "point", "point"]
