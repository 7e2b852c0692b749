"""The plug-ins that do without torch."""

import re

from acme import MASK
from lmray.plugins import (
    Candidate,
    DataError,
    Example,
    Mapping,
    Recipe,
    Reward,
    Task,
    TeacherRequest,
    TextFilter,
    Tracker,
    list_parents,
)


class Short(Reward):
    def score(self, completion):
        return 1 / (1 + len(completion.text))


class SameLength(Task):
    """Whether the completion is as long as the reference."""

    needs = "answers"
    metrics = ("same_length",)

    def score(self, example, completion):
        return {"same_length": float(len(completion) == len(example.completion))}


class Qa(Mapping):
    def to_example(self, row):
        texts = {"user": row.value.get("prompt"), "assistant": row.value.get("completion")}
        if not all(isinstance(text, str) for text in texts.values()):
            raise DataError(row.where, "needs two texts")
        return Example(tuple({"role": role, "content": text} for role, text in texts.items()), row.where, row.value)


class Digits(TextFilter):
    @property
    def match_action(self):
        return "redact"

    def open_stream(self):
        return DigitStream()


class DigitStream:
    stopped = False

    def push(self, piece, *, last):
        text, count = re.subn(r"\d", MASK, piece)
        return text, ["digit"] * count


class Again(Recipe):
    prompt: str = "Answer again: {prompt}"
    placeholders = ("prompt",)

    def make_requests(self, data):
        seeds = data.select(data.examples, lambda example: None)
        prompts = [self.make_prompt(seed.where, prompt=seed.prompt[-1]["content"]) for seed in seeds]
        return [TeacherRequest(prompt, list_parents(seed), seed) for prompt, seed in zip(prompts, seeds, strict=True)]

    def parse(self, request, text):
        return [Candidate((*request.seed.prompt, {"role": "assistant", "content": text}))]


class Lines(Tracker):
    def open(self, run, *, session_id, after):
        return LineSession(run.folder / "lines.txt")


class LineSession:
    id, last_step = "lines", 0

    def __init__(self, path):
        self.path = path

    def log(self, step, time_s, metrics):
        with open(self.path, "a", encoding="utf-8") as file:
            print(step, *metrics, file=file)

    def flush(self):
        pass

    def finish(self, status):
        pass
