"""lmray's training program, in turns; run as `python lmray_turns.py SETTINGS.json`. Rollouts are given, not sampled."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from turns import TurnClock, read_settings

from lmray.config import Document, decode
from lmray.context import LocalContext
from lmray.inference.engines.base import SampledCompletion, TokenLogprob
from lmray.job import TrainJob
from lmray.train.callbacks.base import TrainerCallback, TrainerState
from lmray.train.program import train
from lmray.train.step.policy import Policy


class Turns(TrainerCallback):
    def __init__(self, steps: int):
        self.clock = TurnClock(steps)

    def on_log(self, state: TrainerState, metrics: Any) -> None:
        self.clock.end_step(state.step)


def replay(groups: list[dict[str, Any]]) -> None:
    remaining = iter(groups)

    def sample(_: Policy, requests: Any, **__: Any) -> list[SampledCompletion]:
        group = next(remaining)
        assert list(requests[0][0]) == group["prompt_ids"]
        return [
            SampledCompletion(tuple(ids[:-1]), tuple(TokenLogprob(token, 0.0) for token in ids))
            for ids in group["completion_ids"]
        ]

    Policy.sample = sample  # type: ignore[method-assign]


def main() -> None:
    settings = read_settings()
    job = decode(TrainJob, Document("bench", settings["job"])).changed(settings["options"])
    if job.method.rollout_config:
        replay(settings["rows"])
    folder = Path(settings["folder"])
    context = LocalContext(folder, scratch=folder / "scratch", threads=settings["threads"])
    train(job, context, callbacks=[Turns(settings["steps"])])


if __name__ == "__main__":
    main()
