"""A new user's path from a table of labels to a checked endpoint, with the job files that `lmray new` writes.

On a GPU, `lmray new train` would download a Qwen3. The checks have no network, so they name a small Qwen3 with random
weights, and the table is easy enough for that model. The generated jobs themselves choose the device and the dtype.
"""

from __future__ import annotations

import csv
import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import ray
from place import Place, curve, how, plan_of

import lmray
from lmray.context import Result
from lmray.evaluate.baseline_report import LINEAR_CLASSIFIER, MOST_FREQUENT_LABEL
from lmray.models.call import ModelCall
from lmray.on_ray.cluster import connect_ray
from lmray.on_ray.serve.endpoint import serve
from lmray.on_ray.serve.records import EndpointRecord
from lmray.serve.engine_choice import find_availability
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.listening import free_port

SUBJECTS = {"accounts": "login", "hardware": "screen", "network": "wifi", "payroll": "tax"}
"""Each team, and the word that all of its tickets have."""
NUM_ROWS = 400
MIN_ACCURACY = 0.9
"""The trained model gets every row right, by a margin that no rounding changes. One constant label gets under half."""
MIN_GAIN = 0.3
"""The least gain in accuracy over the base model."""


def check_generated_job(place: Place, arguments: Sequence[str], *, route: str) -> tuple[str, dict[str, Any]]:
    """Generates a job, runs it, serves its result, and returns the figure and the numbers of the check.

    Args:
        arguments: Further arguments of `lmray new train`.
        route: The route that the version must record for its call.
    """
    job_file = place.folder / place.name / "job.yaml"
    table = _write_table(job_file.with_name("tickets.csv"))
    model = place.small_qwen3()
    job_text = _run_lmray("new", "train", str(table), f"--model={model}", f"--name={place.name}", *arguments)
    job_file.write_text(job_text, encoding="utf-8")

    result = Result(**json.loads(_run_lmray("run", str(job_file), "--json")))
    accuracies = _check_training(place, result)
    _check_ending(result, accuracies)
    difference = _check_version(result, route)
    engine, num_rows = _check_endpoint(place, result, job_file.with_name("serve.yaml"))

    base = result.metrics["base.accuracy"]
    tuned = result.metrics["eval.accuracy"]
    figure = (
        f"accuracy {base:.2f} to {tuned:.2f} in {len(accuracies)} validations; the saved model differs by "
        f"{difference:.1e}; {engine} gives the report's {num_rows} answers; {how(result)}"
    )
    numbers = {
        "base_accuracy": base,
        "accuracy": tuned,
        "validations": accuracies,
        "probe_difference": difference,
        "engine": engine,
        "how": how(result),
    }
    return figure, numbers


def _write_table(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(("ticket", "team"))
        for number, (team, subject) in zip(range(NUM_ROWS), cycle(SUBJECTS.items())):
            writer.writerow((f"Ticket {number}: my {subject}, the {subject}, always the {subject}", team))
    return path


def _run_lmray(*arguments: str) -> str:
    """Runs a command of lmray in its own process, and returns its stdout. All of its output goes to the check's log."""
    command = shlex.join(["lmray", *arguments])
    print(f"$ {command}", flush=True)
    done = subprocess.run([sys.executable, "-m", "lmray", *arguments], stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout, flush=True)
    assert done.returncode == 0, f"exit code {done.returncode} of `{command}`{_explain_failure(done.stdout)}"
    return done.stdout


def _explain_failure(stdout: str) -> str:
    """The cause that a command has given with `--json`, as the end of a line in the table of outcomes."""
    try:
        output = json.loads(stdout)
    except ValueError:
        return ""
    return f": {output.get('error') or ' '.join(output.get('notes', ()))}"


def _check_training(place: Place, result: Result) -> list[float]:
    """Checks the device and the task's score during training, and returns the accuracy of each validation."""
    device = plan_of(result)["device"]
    assert device.partition(":")[0] == place.device, f"`gpus_per_worker: auto` has trained on {device}"
    if place.on_gpu:
        assert result.metrics.get("train.peak_gpu_memory_bytes"), "the training has allocated no GPU memory"

    accuracies = curve(result, "eval.accuracy")
    assert len(accuracies) >= 2, f"the task was scored at {len(accuracies)} validations"
    base = result.metrics["base.accuracy"]
    has_learned = max(accuracies) >= max(MIN_ACCURACY, base + MIN_GAIN)
    assert has_learned, f"the accuracy did not rise enough: {base:.2f} before training, then {accuracies}"
    return accuracies


def _check_ending(result: Result, accuracies: Sequence[float]) -> None:
    """Checks the final evaluation, and its comparison with the baselines."""
    tuned = result.metrics["eval.accuracy"]
    assert tuned >= MIN_ACCURACY, f"the final accuracy is {tuned:.2f}, after validations with {accuracies}"
    assert (Path(result.run) / "report.html").is_file(), "the run has no report"

    baselines = result.details["baselines"]
    assert not baselines["failed"], f"baselines have failed: {baselines['failed']}"
    linear = baselines["scores"][LINEAR_CLASSIFIER]["metrics"]["eval.accuracy"]
    assert linear >= MIN_ACCURACY, f"the {LINEAR_CLASSIFIER} has an accuracy of {linear:.2f}"
    verdict = baselines["scores"][MOST_FREQUENT_LABEL]["verdicts"]["tuned"]
    assert verdict == "better", f"against the {MOST_FREQUENT_LABEL}, the model is {verdict}"


def _check_version(result: Result, route: str) -> float:
    """Checks the registered version, and returns by how much its outputs differ from the trainer's."""
    assert result.artifact is not None, "the run has registered no version"
    artifacts = Artifacts(open_store())
    version = artifacts.find(result.artifact)
    assert version.metrics["eval.accuracy"] == result.metrics["eval.accuracy"], "the version has another score"

    # A run fails if the difference is too large, but only warns if it cannot compare, as after running out of memory.
    difference = version.origin.get("probe_difference")
    assert difference is not None, "the saved model was not compared with the trained model"

    call = ModelCall.from_artifact(artifacts, version)
    assert call is not None, "the version records no call"
    recorded = (call.route, call.decoding, call.input_columns, sorted(call.labels))
    assert recorded == (route, "greedy", ("ticket",), sorted(SUBJECTS)), f"the version records another call: {call}"
    return difference


def _check_endpoint(place: Place, result: Result, serve_file: Path) -> tuple[str, int]:
    """Serves the version, and runs `lmray endpoints check`. Returns the engine's name and the number of rows."""
    serve_file.write_text(_run_lmray("new", "serve", place.name), encoding="utf-8")
    job = lmray.load(serve_file, f"http.port={free_port()}", *_list_engine_overrides(place))

    with connect_ray(job), serve(job) as service:
        checked = json.loads(_run_lmray("endpoints", "check", service.url, "--json"))
        num_gpus, gpu_bytes = _inspect_replica()
        (plan,) = EndpointRecord.read(job.name).read_state().plans.values()

    assert checked["version"] == result.artifact, f"the endpoint serves {checked['version']}, not {result.artifact}"
    num_rows = checked["num_rows"]
    app = checked["calls"]["app"]
    assert app["num_same"] == num_rows, f"{app['num_same']} of {num_rows} answers are the report's"
    served = app["metrics"]["eval.accuracy"]
    assert served >= MIN_ACCURACY, f"the endpoint has an accuracy of {served:.2f}"

    assert num_gpus == int(place.on_gpu), f"`gpus_per_worker: auto` gave the replica {num_gpus} GPUs"
    engine = plan.engine_choice.engine.name if plan.engine_choice else job.engine.name
    if place.on_gpu and engine == "native":  # vLLM has its memory in another process
        assert gpu_bytes, "the replica has allocated no GPU memory"
    return engine, num_rows


def _list_engine_overrides(place: Place) -> list[str]:
    """Leaves the engine to the generated job, unless there is a vLLM for it. That vLLM would compile for minutes, and
    would not start on a GPU of which another program uses a part. `best_available` takes no arguments against that."""
    is_wanted = place.on_gpu or place.vllm is not None
    if not is_wanted or find_availability("vllm", python=place.vllm).problem is not None:
        return []
    engine = {"name": "vllm", "python": place.vllm, "arguments": place.vllm_arguments}
    return [f"engine={json.dumps(engine)}"]


def _inspect_replica() -> tuple[int, int]:
    """The number of GPUs that Ray gave the endpoint's only replica, and the bytes of the replica's tensors there."""

    def inspect(_actor: object) -> tuple[int, int]:
        torch = sys.modules.get("torch")
        return len(ray.get_gpu_ids()), torch.cuda.memory_allocated() if torch else 0

    # Ray Serve names an actor `SERVE_REPLICA::APPLICATION#DEPLOYMENT#ID`.
    (named,) = [one for one in ray.util.list_named_actors(all_namespaces=True) if "#engine#" in one["name"]]
    actor = ray.get_actor(named["name"], namespace=named["namespace"])
    return ray.get(actor.__ray_call__.remote(inspect))
