"""Shared fixtures: a tiny model on disk, small data, and lmray's folders inside the test's own."""

from __future__ import annotations

import gc
import json
import logging
import os
import shutil
import signal
import ssl
import threading
import uuid
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import pytest
import torch
import typer.main
from hypothesis import HealthCheck, settings
from matplotlib.figure import Figure

from lmray.models import precision
from lmray.models.kernels.packing_support import probe_packing_support
from lmray.scheduling.resources.hardware import get_local_machine, measure_flops
from lmray.store.metrics import plots
from lmray.store.storage.files import write_json
from lmray.testing.jobs import tiny_rows, write_jsonl
from lmray.testing.tiny import tiny_model_folder
from lmray.train.guards import interrupts
from tests.buckets import NO_CLOUD, bucket, bucket_server  # noqa: F401  fixtures
from tests.support.base_model import base_model_folder
from tests.support.forks import fork_server, forks, module_forks  # noqa: F401  fixtures
from tests.support.interrupts import NEVER_S
from tests.support.pictures import disable_plots

# The same examples everywhere, however long they take: what fails is a change, not a machine.
settings.register_profile("suite", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("suite")


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors():
    """Spares the garbage collector what earlier files have imported and cached."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _one_thread():
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _seed():
    """Seeds torch, so that a test does not depend on those before it."""
    torch.default_generator.manual_seed(0)
    if torch.cuda.is_available():  # otherwise this would record a stack trace for later
        torch.cuda.manual_seed_all(0)


DRAWN = plots._make_figure, Figure.savefig


@pytest.fixture(scope="session", autouse=True)
def _skip_slow_side_work(tmp_path_factory):
    """Skips what takes longer than a tiny run itself: drawing plots, fsync (tests of it patch in their own function)
    and the FLOPS benchmark. Stop requests are polled only where a test asks for it, however slow a step is."""
    with pytest.MonkeyPatch.context() as patch:
        disable_plots(patch.setattr)
        patch.setattr(os, "fsync", lambda descriptor: None)
        patch.setattr(precision, "measure_flops", partial(measure_flops, seconds=0.01, size=256))
        patch.setattr(interrupts, "FIRST_POLL_S", NEVER_S)
        patch.setenv("LMRAY_REHEARSAL", "0")  # some tests plan for large models, or stop a run of endless steps
        for name, value in NO_CLOUD.items():  # no test asks a cloud, nor one's machines for credentials
            patch.setenv(name, value)
        for name in ("LMRAY_STORE", "LMRAY_CACHE", "LMRAY_CLUSTER_FILE"):
            patch.setenv(name, str(tmp_path_factory.mktemp("shared") / name.lower()))
        yield


@pytest.fixture(scope="session", autouse=True)
def _share_pure_results():
    """Computes once what many tests need and none changes: the command line's parser, TLS contexts, and how a config
    may be packed."""
    probes = {}

    def probe_once(config, **options):
        key = (type(config), config.to_json_string(use_diff=False), config._attn_implementation, *options.values())
        if key not in probes:
            probes[key] = probe_packing_support(config, **options)
        return probes[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_command", cache(typer.main.get_command))
        patch.setattr(ssl, "create_default_context", cache(ssl.create_default_context))
        for module in ("lmray.train.planning.prepare", "lmray.evaluate.prepare"):
            patch.setattr(f"{module}.probe_packing_support", probe_once)
        yield


@pytest.fixture(autouse=True)
def _drawn(request, monkeypatch):
    """Tests marked `draws` get real plots."""
    if request.node.get_closest_marker("draws") is not None:
        monkeypatch.setattr(plots, "_make_figure", DRAWN[0])
        monkeypatch.setattr(Figure, "savefig", DRAWN[1])


@pytest.fixture(autouse=True)
def _reset_sigint():
    """A shell starts background commands with SIGINT ignored, and children inherit that; Ray Tune leaves its own
    handler."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def _mute_earlier_keyrings():
    """A gateway's keyring polls until it is garbage collected, and would log into later tests that its file is gone."""
    earlier = set(threading.enumerate())

    def is_own(record):
        return record.threadName != "lmray-keys" or threading.current_thread() not in earlier

    logger = logging.getLogger("lmray.serve.http.keyring")
    logger.addFilter(is_own)
    yield
    logger.removeFilter(is_own)


@pytest.fixture(autouse=True)
def _isolate_store_and_cache(tmp_path_factory, monkeypatch, request):
    """No test touches the user's store or cache. Tests with the shared cluster use the cluster's."""
    if "ray_cluster" in request.fixturenames:
        return
    if "tmp_path" in request.fixturenames:
        root = request.getfixturevalue("tmp_path")
    else:  # created only if it is used
        root = tmp_path_factory.getbasetemp() / "isolated" / uuid.uuid4().hex
    monkeypatch.setenv("LMRAY_STORE", str(root / "store"))
    monkeypatch.setenv("LMRAY_CACHE", str(root / "cache"))


@pytest.fixture(autouse=True)
def _isolate_saved_cluster(tmp_path_factory, monkeypatch):
    """No test follows the cluster that the user, or an earlier test, has saved with `lmray connect`."""
    monkeypatch.setenv("LMRAY_CLUSTER_FILE", str(tmp_path_factory.getbasetemp() / "clusters" / uuid.uuid4().hex))


@pytest.fixture(scope="session")
def tiny_model(tmp_path_factory) -> Path:
    """Folder of a two-layer Llama over bytes."""
    return tiny_model_folder(tmp_path_factory.mktemp("tiny") / "model")


@pytest.fixture(scope="session")
def base_model(tmp_path_factory) -> Path:
    """Folder of a model without a chat template, nor tokens for turns."""
    return base_model_folder(tmp_path_factory.mktemp("base") / "model")


@pytest.fixture
def quantised_model(tiny_model, tmp_path) -> Path:
    """Folder of a model whose config says that it was saved quantized."""
    folder = Path(shutil.copytree(tiny_model, tmp_path / "quantised"))
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    write_json(folder / "config.json", config | {"quantization_config": {"quant_method": "gptq", "bits": 4}})
    return folder


@pytest.fixture(scope="session")
def wide_model(tmp_path_factory) -> Path:
    """The same with widths that NF4's blocks divide."""
    return tiny_model_folder(tmp_path_factory.mktemp("wide") / "model", hidden_size=64, intermediate_size=128)


@pytest.fixture(scope="session")
def matrix_model(tiny_model, wide_model) -> Callable[[str], Path]:
    """The model for an adapter of `tests.support.matrix`; skips the test where its library is not here."""

    def model(adapter: str) -> Path:
        if adapter != "qlora":
            return tiny_model
        pytest.importorskip("bitsandbytes", reason="needs bitsandbytes, of the extra `dev`")
        return wide_model

    return model


@pytest.fixture
def tiny_data(tmp_path) -> Path:
    """Prompt and completion rows, some in Japanese."""
    return write_jsonl(tmp_path / "データ.jsonl", tiny_rows())


@pytest.fixture
def cpu_without_bfloat16(monkeypatch):
    """For a test that compares with float32. A CPU with bfloat16 instructions would open a model in that dtype."""
    machine = replace(get_local_machine(), cpu_bfloat16=None)
    monkeypatch.setattr("lmray.models.precision.get_local_machine", lambda: machine)
