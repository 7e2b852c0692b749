"""Custom reward functions, as a user would write them."""

from __future__ import annotations


def number_of_words(completions, **columns):
    return [len(completion.split()) for completion in completions]


def same_topic(completions, prompts, topic):
    return [
        float(completion == f"{prompt}: {label}")
        for completion, prompt, label in zip(completions, prompts, topic, strict=True)
    ]


def too_few(completions):
    return [1.0]


def not_finite(completions):
    return [float("nan")] * len(completions)


def failing(completions):
    raise RuntimeError("no such word")


NUMBER = 3
