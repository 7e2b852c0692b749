"""What `lmray check` says about an endpoint: each base model, and their sum."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from lmray.common.units import human_bytes
from lmray.inference.output.responses import HINT, find_response_problem, find_response_warning
from lmray.inference.protocol.sampling_defaults import describe_sampling_defaults
from lmray.job.serve import ServeJob, SingleModelJob
from lmray.models.loading.tokenizer import load_tokenizer
from lmray.serve.engine_choice import describe_engine
from lmray.serve.first_promotion import assume_first_versions
from lmray.serve.gpu_defaults import describe_defaults, get_engine_name
from lmray.serve.keys import count_keys, requires_key
from lmray.serve.plan import ServePlan, check_out
from lmray.serve.prepare import keeps_version
from lmray.serve.trained_length import read_served_calls


def describe_model(job: SingleModelJob, plan: ServePlan) -> tuple[dict[str, Any], list[str]]:
    """The JSON value and the lines of one base model."""
    named = [f"{name} ({version[:12]})" for name, version in plan.adapters.items()]
    patterns = [entry for entry in plan.served if entry.is_pattern]
    on_demand = [f"{entry.artifact} at {entry.stage or 'newest'}, loaded on demand" for entry in patterns]
    merged = [f"{name} (merged, {model.digest[:12]})" for name, model in plan.merged.items()]
    origin = plan.source if keeps_version(job, plan) else job.model.source
    source = "" if origin == plan.model_name else f" from {origin}"
    lines = [
        f"serve      {plan.model_name}, digest {plan.digest[:12]}{source}",
        f"adapters   {', '.join(named + merged + on_demand) or 'none'}",
        f"replicas   {job.autoscaling.min_replicas} to {job.autoscaling.max_replicas}"
        + (f" for each of {1 + len(plan.merged)} models" if plan.merged else ""),
    ]
    if job.engine.num_nodes > 1:
        lines[-1] += f", each on {job.engine.num_nodes} nodes"
    engine = get_engine_name(job, plan)
    if job.engine.name == "auto" and plan.engine_choice is None:
        lines.append(f"engine     {engine}, the built-in engine for this model")
    if note := describe_engine(job, plan.engine_choice):
        lines.append(f"engine     {note}")
    defaults, defaults_lines = describe_defaults(plan.gpu_defaults)
    value: dict[str, Any] = {"model": plan.model_name, "digest": plan.digest, "adapters": plan.adapters}
    value |= {"engine": engine, "engine_note": note}
    lines += [*defaults_lines, *_describe_choices(job, plan)]
    if plan.pooling is None:
        value["sampling_defaults"] = plan.resolve_sampling_defaults()
        lines.append(describe_sampling_defaults(value["sampling_defaults"]))
        lines += _describe_request_defaults(job, plan)
    if warnings := _find_chat_warnings(plan):
        value["chat_warnings"] = warnings
        lines += [f"warning    {warning}" for warning in warnings]
    return value | defaults, lines


def _describe_choices(job: SingleModelJob, plan: ServePlan) -> list[str]:
    lines = []
    if plan.unmerged is not None and plan.unmerged.name in plan.adapters and "adapters" not in job.model_fields_set:
        lines.append(f"chosen     adapters: {plan.unmerged.name}; a merge could round its training away")
    if keeps_version(job, plan):
        followed = job.model.source if "@" in job.model.source else f"{job.model.source}@production"
        hint = f"`model: {followed}` follows promotions"
        lines.append(f"chosen     model: {plan.source}; it stays, since an index needs one version's vectors; {hint}")
    is_sized_by_vllm = get_engine_name(job, plan) == "vllm" and plan.chosen_length is None
    if plan.fixed_length is None and plan.pooling is None and not is_sized_by_vllm:
        reason = "it holds the longest trained row with an answer, as far as the model's context allows"
        lines.append(f"chosen     engine.max_length: {plan.max_length}; {reason}")
    return lines


def _describe_request_defaults(job: SingleModelJob, plan: ServePlan) -> list[str]:
    """What comes before the base model's sampling parameters. No system message is quoted."""
    overrides = plan.request_defaults
    calls = read_served_calls(assume_first_versions(job), check_out(plan)) if overrides.from_version else []
    facts = [f"{name} {value}, from the job" for name, value in overrides.sampling.items()]
    if plan.generation_config == "auto" and overrides.temperature is None:
        if any(call.decoding == "greedy" for call in calls):
            facts.append("greedy decoding, for the versions that record it")
        if sampled := sorted({call.describe_decoding() for call in calls if call.temperature is not None}):
            facts.append(f"{' or '.join(sampled)}, for the versions that record it")
    if overrides.system_message:
        facts.append("the job's system message")
    elif overrides.system_message is None and any(call.system_message is not None for call in calls):
        facts.append("the system message that its version records")
    return [f"           but a request first gets {'; '.join(facts)}"] if facts else []


def _find_chat_warnings(plan: ServePlan) -> list[str]:
    """What goes wrong in reading the responses of the base model and of its merged models."""
    if plan.pooling is not None:
        return []
    warnings = []
    for name, model in ({plan.model_name: plan} | plan.merged).items():
        tokenizer = load_tokenizer(check_out(model), chat=False)
        if problem := find_response_problem(tokenizer):
            warnings.append(f"`{name}` refuses chat requests, and serves only `/v1/completions`: {problem}; {HINT}")
        elif warning := find_response_warning(tokenizer):
            warnings.append(f"the answers of `{name}` include other text: {warning}")
    return warnings


def describe_endpoint(job: ServeJob, plan: ServePlan) -> tuple[dict[str, Any], list[str]]:
    """The JSON value and the lines of what the base models share; `plan` is any of theirs."""
    num_keys = count_keys(plan.keys)
    access = "" if requires_key(plan.keys) else ", and none is required"
    lines = [f"http       {job.http.host}:{job.http.port} is free, {num_keys} key(s){access}"]
    if job.evaluations:
        schedules = (f"{entry.job.name} every {entry.every_hours:g} h" for entry in job.evaluations)
        lines.append(f"evaluates  {', '.join(schedules)}")
    if (tuning := plan.fine_tuning) is not None:
        lines.append(f"fine-tunes {', '.join(tuning.bases)}, from files of up to {human_bytes(tuning.max_file_bytes)}")
    return {"evaluations": [entry.job.name for entry in job.evaluations], "keys": num_keys}, lines


def describe_total(job: ServeJob, checks: Mapping[str, Mapping[str, Any]]) -> tuple[dict[str, Any], list[str]]:
    """What the base models need while all are running, from their checks. It is only a warning if that exceeds the
    machines: models at zero need nothing, and an autoscaler may add nodes."""
    needs = {"memory_bytes": 0, "gpus": 0}
    machines = {}
    for name, one in job.split().items():
        check = checks[name]
        machines |= {machine["name"]: machine for machine in check["machines"]}
        if one.resources.num_gpus:
            needs["gpus"] += check["workers"] * one.engine.num_nodes * one.resources.num_gpus
        else:
            needs["memory_bytes"] += check["workers"] * check["memory_bytes"]["total"]
    offered = {kind: sum(machine[kind] for machine in machines.values()) for kind in needs}
    formats = {"memory_bytes": human_bytes, "gpus": "{:g} GPU(s)".format}
    warnings = [
        f"all models together need {show(needs[kind])} of {show(offered[kind])}: some may wait for capacity"
        for kind, show in formats.items()
        if needs[kind] > offered[kind]
    ]
    total = " and ".join(show(needs[kind]) for kind, show in formats.items() if needs[kind])
    num_replicas = sum(check["workers"] for check in checks.values())
    lines = [f"total      {total} for {num_replicas} replica(s), while all {len(checks)} model(s) are running"]
    return {"total": needs, "warnings": warnings}, lines + [f"warning    {line}" for line in warnings]
