"""`lmray demo`: train, compare, register, export, serve and query on one machine, with the jobs in `configs/`.

The task is function calling on the Berkeley Function Calling dataset: given functions and a request, output one call as
JSON. The held-out examples call functions that no training example calls.

All steps share one supervised process, so that the heavy imports happen only once.
"""

from __future__ import annotations

import gc
import time
from pathlib import Path
from typing import Any

from lmray.api.runner.run import run
from lmray.cli.output import format_table, print_stderr
from lmray.cli.run import run_supervised
from lmray.common.units import human_seconds
from lmray.config import read_document
from lmray.config.shipped import shipped_jobs
from lmray.context import Result
from lmray.errors import ConfigError
from lmray.job import EvaluateJob, ServeJob, TrainJob, load
from lmray.launcher.supervised import SupervisedProcess
from lmray.serve.client import stream_chat
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.metrics.display import display_progress
from lmray.store.metrics.events import read_events
from lmray.store.run_folder import RunFolder
from lmray.store.storage.store import open_store, run_folder
from lmray.store.storage.target import format_local_option

COLUMNS = (("json_match", "JSON match"), ("json_name_match", "name match"))
RUN_NAME = "function-calls-demo"
TRAIN_OVERRIDES = (f"name={RUN_NAME}", "evaluate.base=false")
"""The baseline is three-shot prompting, since the zero-shot base model gets no call right. Without it the job differs
from the one in its file, and so needs a name of its own."""
UNSEEN_EXAMPLE = (
    '{"name": "book_table", "description": "Books a table in a restaurant.", "parameters": {"restaurant": "string: '
    'Name of the restaurant.", "people": "integer: Number of guests.", "time": "string: Time as HH:MM."}}',
    "Please get us a table for 4 at Sakura (桜) at 19:30.",
)
"""A function and a request that are not in the dataset."""


def main() -> None:
    """Runs the demo; stops at the first error."""
    started = time.monotonic()
    tree = read_document(shipped_jobs() / "train" / "demo.yaml").tree | {"name": RUN_NAME}
    run_supervised(_run_steps, (started,), tree, as_json=False, is_one_job=False)


def _run_steps(started: float) -> None:
    jobs: dict[str, Any] = {kind: load(shipped_jobs() / kind / "demo.yaml") for kind in ("evaluate", "serve")}
    jobs["train"] = load(shipped_jobs() / "train" / "demo.yaml", *TRAIN_OVERRIDES)
    _print_heading(1, "train: LoRA on function calls, evaluated on held-out examples")
    trained = _run_job(jobs["train"])
    _print_heading(2, "compare: the base model with three-shot prompting")
    three_shot = _run_job(jobs["evaluate"])
    print_stderr(format_scores(trained, three_shot))
    print_stderr(format_sample_completions(Path(trained.run), Path(three_shot.run)))
    _print_heading(3, "register: promote the adapter and export the merged model")
    merged = _promote_and_export(trained)
    _print_heading(4, "serve and query: base model and adapter behind one OpenAI-compatible endpoint")
    _serve_and_query(jobs["serve"], jobs["train"].output.artifact)
    print_stderr(_format_summary(trained, merged, time.monotonic() - started))


def _run_job(job: TrainJob | EvaluateJob) -> Result:
    """Runs `job`, archiving an earlier demo's different job of that name. A stopped run ends the demo like Ctrl-C."""
    try:
        result = run(job)
    except ConfigError:
        if not run_folder(job).is_dir():
            raise
        result = run(job, restart=True)
    process = SupervisedProcess.current
    if process is not None:
        process.saves_on_stop = False  # a signal interrupts the next step at once
    if result.status == "stopped" or (process is not None and process.stop_requested):
        raise KeyboardInterrupt
    gc.collect()  # the job's model, before the next step loads its own
    return result


def _print_heading(number: int, text: str) -> None:
    print_stderr(f"\n[{number}/4] {text}")


def format_scores(trained: Result, three_shot: Result) -> str:
    """Table of the scores of the three-shot base and the fine-tuned model, and the losses that training computed."""
    rows = [("base, three-shot", three_shot.metrics), ("tuned, zero-shot", trained.metrics)]
    cells = [[label, *(f"{metrics[f'eval.{name}']:.1%}" for name, _ in COLUMNS)] for label, metrics in rows]
    compared = format_table(["", *(title for _, title in COLUMNS)], cells)
    gain = 100 * (trained.metrics["eval.json_match"] - three_shot.metrics["eval.json_match"])

    # A new LoRA adapter changes no output, so the first step's loss is the base model's.
    events = read_events(Path(trained.run) / RunFolder.EVENTS)
    base_loss = next(event["train.loss"] for event in events if "train.loss" in event)
    return f"""
{compared}
{gain:+.1f} points of JSON match over three-shot prompting
loss: {base_loss:.3f} for the base on the first batch, {trained.metrics["eval.loss"]:.3f} tuned on the held-out examples
"""


def format_sample_completions(folder: Path, three_shot: Path | None = None) -> str:
    """Completions before and after the training run in `folder` for three held-out prompts, preferring those that it
    put right. Those before are from the evaluation in `three_shot`, or else from the run's own base model."""
    from lmray.evaluate.completions import read_completions

    completions = read_completions(folder)
    before = read_completions(three_shot)["three-shot"] if three_shot else completions["base"]
    after = completions["tuned"]
    gains = [tuned.scores["json_match"] - base.scores["json_match"] for base, tuned in zip(before, after, strict=True)]
    order = sorted(range(len(after)), key=lambda index: -gains[index])[:3]
    blocks = []
    for base, tuned in ((before[index], after[index]) for index in order):
        texts = {"prompt": base.prompt, "before": base.answer, "after": tuned.answer}
        blocks.append("\n".join(f"{label:<8}{_shorten(text)}" for label, text in texts.items()))
    return "\n\n".join(blocks)


def _shorten(text: str, width: int = 150) -> str:
    flat = " ".join(text.split())
    return flat if len(flat) <= width else flat[: width - 3] + "..."


def _promote_and_export(trained: Result) -> Path:
    from lmray.models.exporting.export import export
    from lmray.serve.promotion import promote_version, suggest_force

    artifacts = Artifacts(open_store())
    assert trained.artifact is not None
    promoted = promote_version(artifacts, trained.artifact, "production", hint=suggest_force(trained.artifact, None))
    artifact = promoted.version
    print_stderr(f"  {artifact.ref} is now {artifact.name}@production")
    for warning in promoted.warnings:
        print_stderr(f"  warning: {warning}")
    merged = Path(trained.run) / "merged"
    if not merged.is_dir():
        with display_progress() as progress:
            export(artifacts, artifact, merged, progress=progress)
    print_stderr(f"  merged for plain transformers: {merged}")
    return merged


def _serve_and_query(job: ServeJob, adapter: str) -> None:
    from lmray.on_ray.cluster import connect_ray
    from lmray.on_ray.serve.endpoint import serve

    with connect_ray(job), serve(job) as service:
        for model in (job.split()[""].model.source, adapter):
            print_stderr(f"  {model}: {_query(service.url, model)}")


def _query(url: str, model: str) -> str:
    from lmray.data.mappings.bfcl import SYSTEM

    function, request = UNSEEN_EXAMPLE
    messages = [{"role": "system", "content": SYSTEM + function}, {"role": "user", "content": request}]
    return _shorten("".join(stream_chat(url, model, messages, max_tokens=64)))


def _format_summary(trained: Result, merged: Path, seconds: float) -> str:
    name = str(trained.artifact).partition("@")[0]
    local = format_local_option()
    return f"""
done in {human_seconds(seconds)}
  report   {trained.run}/report.html
  plot     {trained.run}/loss.png
  adapter  {trained.run}/adapter   (registered as {trained.artifact})
  merged   {merged}

next
  lmray run configs/serve/demo.yaml                     start the endpoint again, until Ctrl-C
  lmray chat http://127.0.0.1:8000 --model {name}
  lmray run configs/sweep/demo.yaml                     sweep rank, alpha and learning rate
  lmray artifacts show {name}{local}
  lmray check configs/train/demo.yaml{local:<19}print a job's plan without running it
"""
