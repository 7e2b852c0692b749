"""The manual's notebook in a real kernel, with an interrupt during its training."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nbformat
import pytest
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager

from lmray.new.command import DEFAULT_MODEL
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.events import read_attempts, read_events
from lmray.store.storage.store import open_store
from lmray.testing.waiting import wait_until

NOTEBOOK = Path(__file__).resolve().parents[2] / "docs" / "tutorials" / "router.ipynb"
pytestmark = pytest.mark.slow


@pytest.fixture
def kernel(shell):
    """The manager and a client of a kernel of this Python, whatever kernels the user has installed."""
    manager = KernelManager(kernel_spec_manager=KernelSpecManager(kernel_dirs=[]))
    manager.start_kernel(cwd=str(shell.folder), env=shell.env)
    client = manager.client()
    try:
        client.start_channels()
        client.wait_for_ready(timeout=120)
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


def execute(client, code):
    """Runs a cell, and returns the contents of its messages by their type."""
    outputs = {}

    def keep(message):
        outputs.setdefault(message["msg_type"], []).append(message["content"])

    reply = client.execute_interactive(code, output_hook=keep, timeout=400)["content"]
    assert reply["status"] == "ok", "\n".join(reply.get("traceback", ()))
    assert "Traceback" not in str(outputs.get("stream"))
    return outputs


def test_the_notebook_runs_and_resumes_after_an_interrupt(kernel, shell, tiny_model):
    manager, client = kernel
    store = open_store(shell.env["LMRAY_STORE"])
    run = store.root / "runs" / "notebook-router"
    cells = [cell.source for cell in nbformat.read(NOTEBOOK, 4).cells if cell.cell_type == "code"]
    imports, data, check, train, *uses = cells

    execute(client, imports.replace(DEFAULT_MODEL, str(tiny_model)))
    execute(client, data)
    assert "<mark>" in execute(client, check)["execute_result"][0]["data"]["text/html"]

    def interrupt():
        wait_until(lambda: any(event["step"] for event in read_events(run / "events.jsonl")), "the first step")
        manager.interrupt_kernel()

    execute(client, 'job = job.changed({"train.max_steps": 60})')  # a tiny model could finish before the interrupt
    with ThreadPoolExecutor(1) as pool:
        interrupted = pool.submit(interrupt)
        execute(client, train)
        interrupted.result()
    execute(client, 'assert result.status == "stopped", result')

    outputs = execute(client, train)
    assert read_attempts(run)[-1].after_step > 0
    assert "<progress" in outputs["update_display_data"][-1]["data"]["text/html"]
    assert len(outputs["display_data"]) < len(outputs["update_display_data"])
    assert "<img" in outputs["execute_result"][0]["data"]["text/html"]

    for code in uses:
        execute(client, code.replace('promote("production")', 'promote("production", force=True)'))  # a tiny model
    assert (shell.folder / "notebook-router" / "config.json").is_file()
    assert "production" in Artifacts(store).stages("notebook-router")
