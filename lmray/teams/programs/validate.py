"""Validation of a fine-tuning job: `lmray check` on the training job that its request describes."""

from __future__ import annotations

import faulthandler
import json
import re
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from itertools import islice
from typing import TYPE_CHECKING, Any

import psutil

from lmray.common.units import human_bytes, human_seconds
from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.launcher.signals import handle_signals
from lmray.preflight import FindMachines, check_training
from lmray.store.metrics.polling import polling
from lmray.store.storage.store import open_store
from lmray.teams.fine_tuning.record import FineTuningRecord, JobError, Validation
from lmray.teams.programs.inputs import JobInputs

if TYPE_CHECKING:
    from lmray.data.base import Example

NUM_EXAMPLES = 3
NUM_HELD_OUT = 50
MAX_HELD_OUT_CHARS = 20_000
MAX_MESSAGE_CHARS = 8000
WARNING_LABELS = ("warning", "unused")
"""Labels of the check's lines that a client must not overlook."""
HIDDEN_LABELS = ("machines", "disk")
"""Labels of the check's lines that describe the server, and are not shown to a client."""
LABEL_WIDTH = 11
"""The column at which the text of a check's line starts."""

MAX_MEMORY_FRACTION = 0.5
"""The memory limit, as a fraction of the machine's memory. Files that are mapped, such as weights, do not count."""
POLL_S = 0.25
GRACE_S = 60.0


def validate_here(record: FineTuningRecord, location: str, endpoint: str, timeout_s: float) -> str:
    """`validate` for this machine, as JSON, so that a gateway reads it without the libraries of a training."""
    return validate(record, location, endpoint, cluster=None, timeout_s=timeout_s).model_dump_json()


def validate(
    record: FineTuningRecord, location: str, endpoint: str, cluster: FindMachines | None, timeout_s: float | None = None
) -> Validation:
    """Drafts and checks the training job of `record`; what is wrong with it is the result's `error`. Loads torch.

    `cluster` finds the nodes to plan for; None means this machine. `timeout_s` limits the time and the memory of the
    whole process, so it is for a process of its own. Raises only if the cluster or the store fails.
    """
    inputs = JobInputs(record, open_store(location), endpoint, cluster=cluster is not None)
    try:
        with nullcontext() if timeout_s is None else limit_resources(timeout_s):
            # Imported here, because the job's supervisor imports this module and must not load torch.
            draft_job = import_module("lmray.teams.programs.draft").draft_job
            draft = draft_job(record, inputs.sources, storage=location, cluster=cluster)
            report = check_training(draft.job, cluster=cluster, examples=NUM_EXAMPLES)
    except RemoteError:  # not the fault of the request, so another attempt may succeed
        raise
    except LmrayError as error:
        param = inputs.find_param(str(error))
        message = inputs.redact(str(error))[:MAX_MESSAGE_CHARS]
        return Validation(error=JobError(code=f"invalid_{param or 'job'}", message=message, param=param))

    lines = list(map(inputs.redact, draft.notes))
    warnings = list(map(inputs.redact, draft.warnings))
    longest = report.value["data"]["tokens_max"]
    if record.served_length and longest > record.served_length:
        found = f"the longest row has {longest} tokens, and this endpoint serves {record.served_length}"
        warnings.append(f"{found} for prompt and answer together: shorten the rows, or ask its operator for more")

    for label, line in _format_lines(report.lines, inputs):
        if label in WARNING_LABELS:
            warnings.append(line)
        elif label not in HIDDEN_LABELS:
            lines.append(line)

    examples = import_module("lmray.train.planning.prepare").prepare_training(draft.job).examples
    data_facts = import_module("lmray.train.planning.data_facts")
    unused = [*data_facts.describe_skipped(examples), *data_facts.describe_unread(report.value["data"]["findings"])]

    # The round trip through JSON turns values such as paths into strings, which can be redacted.
    plain_report = json.loads(json.dumps(report.value, default=str))
    return Validation(
        job=draft.tree,
        report=_redact_tree(plain_report, inputs),
        lines=lines,
        warnings=warnings,
        row_warnings=[line for _, line in _format_lines(unused, inputs)],
        hyperparameters=draft.hyperparameters,
        held_out=list(islice(_read_held_out(examples.eval, inputs), NUM_HELD_OUT)),
    )


def _format_lines(lines: list[str], inputs: JobInputs) -> Iterator[tuple[str, str]]:
    """The label of each of the check's lines, and the line for a client, with its indented continuation."""
    for line in re.sub(r"\n +", "; ", "\n".join(lines)).splitlines():
        label = line[:LABEL_WIDTH].strip()
        text = line[LABEL_WIDTH:]
        yield label, inputs.redact(text if label == "warning" else f"{label}: {text}")[:MAX_MESSAGE_CHARS]


def _redact_tree(value: object, inputs: JobInputs) -> Any:
    if isinstance(value, dict):
        return {inputs.redact(key): _redact_tree(item, inputs) for key, item in value.items()}
    if isinstance(value, list):
        return [_redact_tree(item, inputs) for item in value]
    return inputs.redact(value) if isinstance(value, str) else value


def _read_held_out(examples: Iterable[Example], inputs: JobInputs) -> Iterator[dict[str, Any]]:
    """The validation rows that can be sent as a chat request."""
    for example in examples:
        if example.messages and not example.images and example.num_chars <= MAX_HELD_OUT_CHARS:
            yield {
                "where": inputs.redact(example.where),
                "messages": list(example.prompt),
                "tools": example.tools,
                "expected": example.completion,
            }


# Limits on the time and the memory of a validation, so that one team's file cannot hold up or end the others' work.


@contextmanager
def limit_resources(timeout_s: float) -> Iterator[None]:
    """Raises CapacityError in the block once it exceeds a limit; for the main thread of a process of its own. If the
    block does not give way within GRACE_S of its time, the process ends."""
    max_bytes = MAX_MEMORY_FRACTION * psutil.virtual_memory().total
    deadline = time.monotonic() + timeout_s
    main_thread = threading.get_ident()
    is_active = True

    def find_excess() -> str | None:
        memory: Any = psutil.Process().memory_info()
        if memory.rss - memory.shared > max_bytes:
            return f"needs more than {human_bytes(int(max_bytes))} of memory"
        return f"takes longer than {human_seconds(timeout_s)}" if time.monotonic() > deadline else None

    def interrupt(*_: object) -> None:
        if is_active and (excess := find_excess()) is not None:
            raise CapacityError("checking the files", excess, hint="upload fewer or shorter rows")

    def poll() -> None:
        if is_active and find_excess() is not None:
            signal.pthread_kill(main_thread, signal.SIGUSR2)

    faulthandler.dump_traceback_later(timeout_s + GRACE_S, exit=True)
    with handle_signals({signal.SIGUSR2: interrupt}), polling(poll, interval_s=POLL_S, name="lmray-limits"):
        try:
            yield
        finally:
            is_active = False
            faulthandler.cancel_dump_traceback_later()
