"""What `lmray check` says about requests to chat servers. Nothing is sent."""

from __future__ import annotations

from lmray.components.tasks._judge.chat import read_server_address
from lmray.config import dump
from lmray.data.examples import read_examples
from lmray.evaluate.hosted.session import describe_requests
from lmray.evaluate.row_choice import choose_scored_rows
from lmray.generate.plan import read_server_prompts
from lmray.generate.server_worker import make_teacher_requests
from lmray.job import EvaluateJob, Job, SynthesizeJob
from lmray.job.graph import find_references


def describe_teacher_requests(job: SynthesizeJob) -> str:
    assert job.server is not None
    requests = make_teacher_requests(job, read_server_prompts(job))
    return f"server     teacher, {job.model.source}: {describe_requests(requests, job.server, job.storage)}"


def describe_later_requests(job: Job) -> list[str]:
    """Describes the requests to chat servers of a pipeline's step whose inputs come from steps that have yet to run.

    Raises ConfigError if a server's key, headers or CA bundle cannot be read.
    """
    lines = []
    if isinstance(job, SynthesizeJob) and job.server is not None:
        read_server_address(job.server, "teacher")
        requests = f"{job.sampling.n} request(s) for each prompt go to {job.server.host}"
        lines.append(f"server     teacher, {job.model.source}: {requests}")
    if isinstance(job, EvaluateJob):
        for target in job.targets:
            if target.server is None:
                continue
            read_server_address(target.server, f"target `{target.label}`")
            count = _count_scored_rows(job)
            requests = "one request for each row goes" if count is None else f"up to {count} requests go"
            lines.append(f"server     {target.label}, {target.model}: {requests} to {target.server.host}")
    return lines


def _count_scored_rows(job: EvaluateJob) -> int | None:
    """Returns the most rows that `job` scores, or None if the rows come from another step and have no limit."""
    data = job.data
    assert data is not None
    if data.eval is not None and data.eval.sources:  # then the training rows, which may not exist yet, do not matter
        may_inherit = any(one.mapping for one in data.train) and not all(one.mapping for one in data.eval.sources)
        if not may_inherit:
            data = data.model_copy(update={"train": data.eval.sources})
    if any(find_references(dump(data))):
        return job.evaluate.max_examples
    data = choose_scored_rows(job.model_copy(update={"data": data})).data or data
    require_completion = job.data_kind != "prompts"
    rows = read_examples(
        data, preferences=job.reads_preferences, require_completion=require_completion, takes_images=True
    )
    count = len(rows.eval)
    return min(count, job.evaluate.max_examples or count)
