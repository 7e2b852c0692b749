"""Constants that earlier releases had and lmray no longer uses. `renamed.json` serves them under their old names."""

from __future__ import annotations

NO_PRESTART_OPTIONS = {"_system_config": {"enable_worker_prestart": False, "prestart_worker_first_driver": False}}
"""Options of `ray.init` with which workers start on demand only."""
PACKAGE_KEYS = ("pip", "uv", "conda")
"""The fields of a runtime environment that list packages."""

# Parts of a generated serve job that names its engine and its hardware.
ENGINES = {
    "native": "engine: {name: native, max_length: $max_length}  # prompt plus completion, in tokens\n",
    "pooling": "engine: pooling  # the built-in engine for embedders and rerankers\n",
    "llama_cpp": """\
engine:
  name: llama_cpp  # llama.cpp, for CPUs; `native` is the built-in engine
  gguf_type: q8_0  # quantizes the model to 8 bits, which changes some completions; f32 does not
  max_length: $max_length  # prompt plus completion, in tokens
""",
    "vllm": """\
engine:
  name: vllm  # splits the model over a replica's GPUs, and sizes itself for them; `native` is the built-in engine
""",
}
GPU = "resources: {gpus_per_worker: 1}  # GPUs of each replica\n"
MAX_LENGTH = 4096
