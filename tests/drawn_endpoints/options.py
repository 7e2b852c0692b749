"""What a draw chooses from: a base model, two versions of an artifact, and their endpoint."""

from __future__ import annotations

from lmray.testing.tiny import CHATML
from tests.drawn_endpoints.tickets import TASKS, Json

MAX_TOKENS = 48
"""The longest answer that is compared. Every trained answer is shorter."""
CONTEXT_TOKENS = 512
EMBEDDED_TOKENS = 32

PRETRAINING_STEPS = {"long": 400, "short": 60}
"""A long pretraining teaches tool calls and reasoning. A short one is cheap, and leaves the answers malformed."""
FAMILIES: dict[str, Json] = {"llama": {}, "mistral": {"sliding_window": 256}}
"""The built-in engine has no paged cache for a sliding window."""

_CONTENT = "{{ message['content'] }}"
_REASONING = (
    "{% if message['role'] == 'assistant' and loop.last %}"
    "<think>\n{{ message['reasoning_content'] }}\n</think>\n\n"
    "{% endif %}"
)
TEMPLATES = {
    "chatml": CHATML,
    "thinking": CHATML.replace(_CONTENT, _REASONING + _CONTENT),
    "no_system": CHATML.replace("in messages", "in messages if message['role'] != 'system'"),
    "none": None,
}
GENERATION_CONFIGS: dict[str, Json] = {
    "none": {},
    "sampling": {"temperature": 0.6, "top_p": 0.95, "top_k": 20},
    "penalty": {"temperature": 0.7, "top_p": 0.8, "top_k": 20, "repetition_penalty": 1.2},
}

_PRUNING = ("method=prune", "method.remaining=0.7", "method.multiple_of=32", "method.calibration_rows=8")
UNMERGED_FORMS = {
    "lora": (),
    "rslora": ("adapter.use_rslora=true", "adapter.r=5", "adapter.lora_alpha=7"),
    "attention": ("adapter.target_modules=[q_proj, v_proj]",),
    "qlora": ("model.quantization=nf4",),
}
FORMS = {
    **UNMERGED_FORMS,
    "dora": ("adapter.use_dora=true",),
    "full": ("adapter=full",),
    "narrower": _PRUNING,
    "shallower": (*_PRUNING, "method.criterion=depth"),
}
SCORED_TOKENS = {"whole": MAX_TOKENS, "cut": 6}

ENGINES = {
    "generated": (),
    "small_batch": ("engine.max_batch_size=3",),
    "small_cache": ("engine=native", f"engine.max_length={CONTEXT_TOKENS}", f"engine.cache_tokens={CONTEXT_TOKENS}"),
    "lookup": ("engine=native", "engine.speculation=prompt_lookup"),
    "vllm": (
        "engine=vllm",
        "engine.arguments=[--enforce-eager]",
        f"engine.max_length={CONTEXT_TOKENS}",
        "engine.max_lora_rank=16",
    ),
}
GATEWAYS = {
    "generated": (),
    "every_token": ("http.stream_interval_s=0",),
    "monitor": ("monitor.sample_fraction=0.5",),
}
JOB_SYSTEM_MESSAGE = "Help the caller"
JOB_TEMPERATURE = 1.4
DEFAULTS = {
    "version": (),
    "off": ("http.defaults.from_version=false",),
    "ignore": ("http.generation_config=ignore",),
    "job": (f"http.defaults.system_message={JOB_SYSTEM_MESSAGE}", f"http.defaults.temperature={JOB_TEMPERATURE}"),
}

AXES: dict[str, dict[str, int]] = {
    # A short pretraining only pays where a process walks few draws, as the integration tests do.
    "pretraining": {"long": 1, "short": 0},
    "family": {"llama": 2, "mistral": 1},
    "template": dict.fromkeys(TEMPLATES, 1),
    "generation_config": dict.fromkeys(GENERATION_CONFIGS, 1),
    "task": dict.fromkeys(TASKS, 1),
    "form": dict.fromkeys(FORMS, 1),
    "next_task": dict.fromkeys(TASKS, 1) | {"same": 3},
    "next_form": dict.fromkeys(FORMS, 1),
    "scoring": {"whole": 4, "cut": 1},
    # vLLM takes a minute to start, so it runs only where the command asks for it.
    "engine": dict.fromkeys(ENGINES, 1) | {"vllm": 0},
    "gateway": dict.fromkeys(GATEWAYS, 1),
    "defaults": dict.fromkeys(DEFAULTS, 1) | {"version": 9},
    "canary": {"none": 1, "promoted": 2, "withdrawn": 1},
    "neighbors": {"no": 1, "yes": 1},
    "embedder": {"none": 6, "first": 1, "second": 1, "both": 1},
}
"""The weight of each option, by axis. `next_task` and `next_form` are those of the second version. `embedder` names the
versions that are an embedder with a head in place of their form; their task is then a decision."""
