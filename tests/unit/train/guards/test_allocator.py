"""Expandable segments are on where they work, and never against the user's own settings."""

from __future__ import annotations

import os
import platform

import pytest
import torch

from lmray.train.guards.allocator import USER_VARIABLES, enable_expandable_segments

ON = "expandable_segments:True"


@pytest.fixture
def settings(monkeypatch) -> list[str]:
    """What the allocator of a CUDA build on Linux is told."""
    told: list[str] = []
    for name in USER_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(platform, "system", lambda: "Linux")
    monkeypatch.setattr(platform, "release", lambda: "6.8.0")
    monkeypatch.setattr(torch, "empty", lambda *_, **__: None)
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", told.append, raising=False)
    monkeypatch.setattr(torch._C, "_accelerator_getAllocatorSettings", lambda: "".join(told[-1:]), raising=False)
    return told


def test_they_are_enabled_for_this_process_only(settings):
    enable_expandable_segments("cuda:1")
    assert settings == [ON]
    assert not set(USER_VARIABLES) & set(os.environ), "vLLM would inherit it"


@pytest.mark.parametrize("variable", USER_VARIABLES)
def test_a_variable_of_the_user_wins(settings, monkeypatch, variable):
    monkeypatch.setenv(variable, "max_split_size_mb:128")
    enable_expandable_segments("cuda:0")
    assert not settings


def test_a_setting_from_python_wins(settings):
    settings.append("max_split_size_mb:128")
    enable_expandable_segments("cuda:0")
    assert ON not in settings


def test_they_stay_off_on_a_cpu_under_wsl_and_on_rocm(settings, monkeypatch):
    enable_expandable_segments("cpu")
    with monkeypatch.context() as patch:
        patch.setattr(platform, "release", lambda: "5.15.167.4-microsoft-standard-WSL2")
        enable_expandable_segments("cuda:0")
    monkeypatch.setattr(torch.version, "cuda", None)
    enable_expandable_segments("cuda:0")
    assert not settings


def test_they_are_turned_off_again_if_the_driver_refuses(settings, monkeypatch):
    def refuse(*_, **__):
        raise RuntimeError("CUDA driver error: operation not supported")

    monkeypatch.setattr(torch, "empty", refuse)
    enable_expandable_segments("cuda:0")
    assert settings == [ON, "expandable_segments:False"]
