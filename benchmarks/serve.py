"""Serving against the peers: generated tokens/s of SmolLM2-135M, with 0, 1, 4 or 16 adapters in a batch.

    lmray bench serve [--parts batch,http,vllm] [--batches 1,8,16,32] [--adapters 0,1,4,16,64] [--rounds 3]
        [--contenders lmray,generate] [--dtype bfloat16] [--clients 1,8]

The part `http` measures whole endpoints against a bare `llama-server`, which must be on `PATH`; it is described in
`contenders/serve_http.py`. The part `vllm` does so against a bare vLLM; see `contenders/serve_vllm.py`.
The part `batch`, the default, measures engines within a process:

Every request has a prompt of 128 random ids and generates 64 tokens. Adapters have rank 16 on all linear layers and
random weights, and are assigned round-robin.

- `lmray` is the engine's core in one process, with prefill and decode in the same steps; all requests arrive at once.
- `lmray compiled` is the same with `engine.torch_compile`.
- `lmray merged` has one adapter merged into the model.
- `lmray base beside adapters` queries the base model while the adapters are loaded.
- `lmray in turn` keeps the batch full: each finished request is replaced by one for the next adapter, of which there
  may be more than the batch size. Its throughput includes prefill time; its TTFT is the median of the replacements.
- `generate` is that of `transformers` (with PEFT's per-row `adapter_names` for adapters), one static batch.
- `continuous batching` is that of `transformers`, which does not support adapters.

If requests arrive at once, TTFT is that of the last request, and throughput counts all tokens after it.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import shlex
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from lmray.models.loading.source import find_model
from lmray.models.precision import resolve_dtype
from lmray.store.storage.files import write_atomic

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE))
from contenders import serve_http, serve_vllm  # noqa: E402
from machine import describe  # noqa: E402

CONTENDERS: dict[str, Callable[[int, int], bool]] = {
    "lmray": lambda batch, distinct: distinct <= batch,
    "lmray compiled": lambda batch, distinct: distinct <= batch,
    "lmray merged": lambda batch, distinct: distinct == 1,
    "lmray base beside adapters": lambda batch, distinct: 0 < distinct <= batch,
    "lmray in turn": lambda batch, distinct: batch > 1,
    "generate": lambda batch, distinct: distinct <= batch,
    "continuous batching": lambda batch, distinct: distinct == 0,
}
"""For which batch sizes and distinct adapters each is measured."""
NUM_IN = 128
NUM_OUT = 64


@dataclass(frozen=True)
class Measured:
    """One process of one contender."""

    first_token_s: float
    tokens_per_s: float
    peak_bytes: int


def cases(batches: list[int], adapters: list[int], names: list[str]) -> list[tuple[str, int, int]]:
    """Contender, batch size, distinct adapters."""
    every = itertools.product(batches, adapters, names)
    return [(name, batch, distinct) for batch, distinct, name in every if CONTENDERS[name](batch, distinct)]


def measure(settings: dict[str, object]) -> Measured:
    """One process: what it prints last is what it measured."""
    env = os.environ | {"OMP_NUM_THREADS": str(settings["threads"]), "CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1"}
    env |= {"PYTHONPATH": str(HERE.parent), "TOKENIZERS_PARALLELISM": "false"}
    script = HERE / "contenders" / "serve_batch.py"
    done = subprocess.run(
        [sys.executable, str(script), json.dumps(settings)], env=env, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"{settings} failed:\n{done.stderr[-3000:]}")
    return Measured(**json.loads(done.stdout.strip().splitlines()[-1]))


class Turns:
    """What was measured, by case and round; with a file, each is appended to it at once and never made again."""

    def __init__(self, path: Path | None):
        self.path = path
        if path:  # what is measured can be kept
            path.parent.mkdir(parents=True, exist_ok=True)
        lines = path.read_text(encoding="utf-8").splitlines() if path and path.is_file() else []
        read = [json.loads(line) for line in lines]
        self.made = {json.dumps(line["case"]): Measured(**line["measured"]) for line in read}

    def once(self, case: dict[str, object], settings: dict[str, object]) -> Measured:
        key = json.dumps(case)
        if key not in self.made:
            self.made[key] = one = measure(settings)
            if self.path:
                with open(self.path, "a", encoding="utf-8") as file:
                    file.write(json.dumps({"case": case, "measured": asdict(one)}) + "\n")
        return self.made[key]


def table(found: dict[tuple[str, int, int], list[Measured]]) -> str:
    """Medians over the rounds, speeds with their range; ratios to the same contender's base model, for lmray's to
    `lmray`'s."""
    lines = [
        "| | batch | adapters | tokens/s (range) | of its base | TTFT | peak memory |",
        "|---|---|---|---|---|---|---|",
    ]
    speeds = {case: statistics.median(one.tokens_per_s for one in rounds) for case, rounds in found.items()}
    for (name, batch, distinct), rounds in found.items():
        low, high = (pick(one.tokens_per_s for one in rounds) for pick in (min, max))
        own = name if name == "lmray in turn" else name.split(" ")[0]
        base = speeds.get((own, batch, 0))
        ratio = f"{speeds[name, batch, distinct] / base:.0%}" if base else ""
        first = statistics.median(one.first_token_s for one in rounds)
        memory = statistics.median(one.peak_bytes for one in rounds) / 2**30
        lines.append(
            f"| {name} | {batch} | {distinct} | {speeds[name, batch, distinct]:.0f} ({low:.0f}-{high:.0f}) | {ratio} | "
            f"{first:.2f} s | {memory:.2f} GiB |"
        )
    return "\n".join(lines) + "\n"


def measure_batches(arguments: argparse.Namespace) -> str:
    folder = find_model("smollm2-135m", None).folder
    chosen = cases(arguments.batches, arguments.adapters, arguments.contenders)
    turns = Turns(arguments.rows)
    found = {case: [] for case in chosen}
    for turn in range(arguments.rounds):
        for name, batch, distinct in random.Random(turn).sample(chosen, len(chosen)):
            case = {"round": turn, "contender": name, "batch": batch, "adapters": distinct}
            case |= {"threads": arguments.threads, "tokens": [NUM_IN, arguments.num_out], "dtype": arguments.dtype}
            told = {"model": str(folder), "num_in": NUM_IN, "num_out": arguments.num_out}
            one = turns.once(case, case | told)
            found[name, batch, distinct].append(one)
            shown = f"{name}, batch {batch}, {distinct} adapters: {one.tokens_per_s:.0f} tokens/s"
            print(f"round {turn + 1}  {shown}", file=sys.stderr, flush=True)
    head = f"{arguments.dtype}, {NUM_IN} tokens in, {arguments.num_out} out, {arguments.rounds} rounds"
    return f"{head}; {describe(arguments.threads)}\n\n{table(found)}"


def measure_http(arguments: argparse.Namespace) -> str:
    sizes = arguments.clients, arguments.num_out, arguments.threads
    results = serve_http.measure(serve_http.Settings(*sizes, arguments.dtype, arguments.rounds))
    head = f"Over HTTP, one adapter, Q8_0 (`native`: {arguments.dtype}), {arguments.num_out} tokens out"
    return f"{head}, {arguments.rounds} rounds; {describe(arguments.threads)}\n\n{results}"


def measure_vllm(arguments: argparse.Namespace) -> str:
    sizes = arguments.clients, arguments.num_out, arguments.threads
    results = serve_vllm.measure(serve_http.Settings(*sizes, arguments.dtype, arguments.rounds))
    head = f"vLLM over HTTP, two adapters, {arguments.dtype}, {arguments.num_out} tokens out"
    return f"{head}, {arguments.rounds} rounds; {describe(arguments.threads)}\n\n{results}"


PARTS = {"batch": measure_batches, "http": measure_http, "vllm": measure_vllm}


def main() -> None:
    arguments = _arguments()
    results = "\n".join(PARTS[part](arguments) for part in arguments.parts)
    command = shlex.join(["lmray", "bench", "serve", *sys.argv[1:]])
    text = f"\n## Serving, {time.strftime('%Y-%m-%d')}\n\n`{command}`\n\n{results}"
    print(text)
    if arguments.out:
        before = arguments.out.read_text(encoding="utf-8") if arguments.out.is_file() else "# Results\n"
        write_atomic(arguments.out, before + text)


def _arguments() -> argparse.Namespace:
    def numbers(text: str) -> list[int]:
        return [int(one) for one in text.split(",")]

    parser = argparse.ArgumentParser(prog="lmray bench serve", description=__doc__)
    parser.add_argument("--parts", type=lambda text: text.split(","), default=["batch"], help="of batch, http, vllm")
    parser.add_argument("--clients", type=numbers, default=[1, 8], help="of http and vllm, comma-separated")
    parser.add_argument("--batches", type=numbers, default=[1, 8, 16, 32], help="concurrent requests, comma-separated")
    parser.add_argument(
        "--adapters", type=numbers, default=[0, 1, 4, 16, 64], help="distinct adapters, comma-separated"
    )
    parser.add_argument("--contenders", type=lambda text: text.split(","), default=list(CONTENDERS))
    parser.add_argument("--num-out", type=int, default=NUM_OUT, help="tokens generated for each request")
    parser.add_argument("--threads", type=int, default=os.cpu_count())
    dtypes = ("auto", "bfloat16", "float32")
    parser.add_argument("--dtype", choices=dtypes, default="auto", help="of all contenders; auto: as an endpoint's")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", type=Path, help="JSON lines to append each measurement to, and to resume from")
    parser.add_argument("--out", type=Path, help="Markdown file to append the table to")
    arguments = parser.parse_args()
    if unknown := set(arguments.contenders) - set(CONTENDERS):
        parser.error(f"unknown contenders {sorted(unknown)}; allowed: {', '.join(CONTENDERS)}")
    if unknown := set(arguments.parts) - set(PARTS):
        parser.error(f"unknown parts {sorted(unknown)}; allowed: {', '.join(PARTS)}")
    if set(arguments.parts) != {"batch"} and arguments.rows:
        parser.error("--rows resumes only the part batch")
    arguments.dtype, _ = resolve_dtype(arguments.dtype, "cpu")
    return arguments


if __name__ == "__main__":
    main()
