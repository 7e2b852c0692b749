"""Decides whether a run is worth a rehearsal, and starts the process for it.

That process has no GPU, an offline Hub and a temporary cache. Whatever it does to random state, threads and memory, and
however it ends, the caller is as it was.
"""

from __future__ import annotations

import os
import tempfile

from lmray.common.logs import get_logger
from lmray.errors import ConfigError, LmrayError
from lmray.job import TrainJob
from lmray.scheduling.resources.child import open_child
from lmray.scheduling.resources.hardware import freeze_gc
from lmray.train.planning.data_facts import count_sequences
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.schedule import compute_schedule
from lmray.train.rehearsal.small_job import make_plain_job, shrink_job
from lmray.train.rehearsal.verdict import Rehearsal, Verdict, reach_verdict

VARIABLE = "LMRAY_REHEARSAL"
LONG_GPU_FLOPS = 5e17
"""Twenty minutes at 400 TFLOP/s."""
LONG_CPU_FLOPS = 1e15
"""About an hour at 300 GFLOP/s."""
TIMEOUT_S = 300
logger = get_logger(__name__)


def rehearse(job: TrainJob, prepared: PreparedTraining) -> str | None:
    """Rehearses a new run if it is long, and returns a line for the plan; None without a rehearsal. Raises ConfigError
    if the run would fail after its last step."""
    setting = os.environ.get(VARIABLE, "")
    if setting not in ("", "0", "1"):
        raise ConfigError(VARIABLE, f"is `{setting}`", allowed="0 (never), 1 (always), or unset (before long runs)")
    if setting == "0" or not (setting == "1" or is_long(job, prepared)):
        return None
    if not all(type(part).__module__.startswith("lmray.") for part in (job.method, job.adapter)):
        return None  # a plug-in may have side effects, and its fields cannot be shrunk

    logger.info("rehearsing the run on a small model with random weights")
    source = (prepared.model.origin or prepared.model.folder).absolute()
    verdict = _run_in_child(Rehearsal(source, shrink_job(job), make_plain_job(job)))
    if verdict.status == "failed":
        found = f"would fail after its last step, as its rehearsal on a small model did: {verdict.reason}"
        hint = (
            "plain LoRA ends well on this model, so change `model`, `method`, `adapter` or `output`; "
            f"`{VARIABLE}=0` in the job's environment runs it anyway"
        )
        raise ConfigError(f"job `{job.name}`", found, hint=hint)
    if verdict.status == "inconclusive":
        return f"rehearsal  inconclusive, which does not stop the run: {verdict.reason}"
    return "rehearsal  passed: two steps and the saving of the result, on a small model with random weights"


def is_long(job: TrainJob, prepared: PreparedTraining) -> bool:
    """A rough estimate that needs no plan, since a cluster's plan is made only once its GPUs are reserved."""
    config = prepared.load_config(job).get_text_config()
    num_parameters = 12 * getattr(config, "num_hidden_layers", 0) * getattr(config, "hidden_size", 0) ** 2

    row_tokens = int(prepared.train.examples.lengths.sum()) / max(1, len(prepared.sequences))
    if job.method.rollout_config:
        row_tokens += job.method.rollout_config.max_tokens
    num_tokens = row_tokens * compute_schedule(job, count_sequences(prepared), previous=None).samples
    return 6 * num_parameters * num_tokens >= (LONG_GPU_FLOPS if job.resources.num_gpus else LONG_CPU_FLOPS)


def _run_in_child(rehearsal: Rehearsal) -> Verdict:
    try:
        with tempfile.TemporaryDirectory(prefix="lmray-rehearsal-", ignore_cleanup_errors=True) as scratch:
            environment = _make_environment(scratch)
            with open_child("its process", environment=environment, timeout_s=TIMEOUT_S, is_quiet=True) as child:
                return child.call(_rehearse_here, rehearsal)
    except LmrayError as error:
        return Verdict("inconclusive", f"{error.where} {error.found}")
    except OSError as error:
        return Verdict("inconclusive", str(error))


def _rehearse_here(rehearsal: Rehearsal) -> Verdict:
    freeze_gc()
    return reach_verdict(rehearsal)


def _make_environment(scratch: str) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("LMRAY_")}
    return inherited | {
        "CUDA_VISIBLE_DEVICES": "",
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",
        "HF_MODULES_CACHE": f"{scratch}/modules",
        "LMRAY_CACHE": f"{scratch}/cache",
        "LMRAY_STORE": f"{scratch}/store",
        "TMPDIR": scratch,
    }
