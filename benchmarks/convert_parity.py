"""Runs configs by LLaMA-Factory and TRL and, converted by `lmray new from`, by lmray; compares tokens and loss.

    lmray bench convert-parity

Each run is one step on SmolLM2-135M that takes all rows, so their order does not matter. Fails unless the token ids and
labels are the same, and the losses are within 1 %.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from environments import peer_packages

from lmray.cli.convert.program import convert_file
from lmray.job import load
from lmray.models.loading.source import find_model
from lmray.programs import run_on_one_rank
from lmray.testing.jobs import curve, write_jsonl
from lmray.train.planning.prepare import prepare_training

PAIRS = [
    ("Name the capital of France.", "Paris is the capital of France."),
    ("What is 12 times 3?", "36"),
    ("Translate 'good morning' into German.", "Guten Morgen."),
    ("Write a haiku about rain.", "Soft rain on the roof\nthe garden drinks quietly\nevening settles in"),
    ("Why is the sky blue?", "Air scatters short wavelengths more than long ones, so blue reaches us from all sides."),
    ("List three primes.", "2, 3 and 5"),
]
COMMON = "use_cpu: true\nmax_steps: 1\nlogging_steps: 1\nsave_strategy: 'no'\nreport_to: none\n"
COMMON += "per_device_train_batch_size: 2\ngradient_accumulation_steps: 3\n"
FACTORY = "stage: sft\ndo_train: true\ndataset_dir: data\ndisable_gradient_checkpointing: true\n"
TRL = "# trl sft\nbf16: false\ngradient_checkpointing: false\nuse_peft: true\n"
CONFIGS = {
    "llama_factory": {
        "alpaca-rows": ("", FACTORY + "dataset: alpaca\ntemplate: default\n"),
        "conversations": ("-Instruct", FACTORY + "dataset: chats\ntemplate: smollm2\n"),
    },
    "trl": {
        "prompt-completion": ("", TRL + "datasets: [{path: json, data_files: data/pairs.jsonl}]\n"),
        "conversations": ("-Instruct", TRL + "datasets: [{path: json, data_files: data/chats.jsonl}]\n"),
    },
}
"""Tool -> name -> the model's suffix, and the config."""
ENVIRONMENTS = {"llama_factory": "llamafactory-convert", "trl": "trl-align"}
QUIET = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "USE_HUB_KERNELS": "0", "DISABLE_VERSION_CHECK": "1"}


def write_data(folder: Path) -> None:
    folder.mkdir()
    turns = [[{"role": "user", "content": asked}, {"role": "assistant", "content": said}] for asked, said in PAIRS]
    chats = [[{"role": "system", "content": "Be brief."}, *turns[0]], turns[1] + turns[0], *turns[2:]]
    write_jsonl(folder / "chats.jsonl", [{"messages": messages} for messages in chats])
    write_jsonl(folder / "pairs.jsonl", [{"prompt": asked, "completion": f" {said}"} for asked, said in PAIRS])
    alpaca = [
        {"instruction": asked, "input": "Please." * (n % 2), "output": said} for n, (asked, said) in enumerate(PAIRS)
    ]
    write_jsonl(folder / "alpaca.jsonl", alpaca)
    tags = {"role_tag": "role", "content_tag": "content", "user_tag": "user", "assistant_tag": "assistant"}
    entry = {"formatting": "sharegpt", "columns": {"messages": "messages"}, "tags": tags | {"system_tag": "system"}}
    registry = {"alpaca": {"file_name": "alpaca.jsonl"}, "chats": {"file_name": "chats.jsonl", **entry}}
    (folder / "dataset_info.json").write_text(json.dumps(registry))


def compare(config: Path) -> bool:
    theirs = json.loads(Path(f"{config}.json").read_text())
    Path("job.yaml").write_text(convert_file(str(config)).text)
    job = load("job.yaml", f"storage={Path.cwd() / 'store'}")
    rows = [[row.input_ids.tolist(), row.labels.tolist()[1:]] for row in prepare_training(job).train.examples]
    run_on_one_rank(job)
    is_same = sorted(rows) == sorted(theirs["rows"])
    loss = curve(job)[0]
    counts = [sum(label >= 0 for _, labels in side for label in labels) for side in (theirs["rows"], rows)]
    difference = abs(loss / theirs["loss"] - 1)
    tokens = f"{counts[0]} and {counts[1]} supervised tokens, {'the same' if is_same else 'DIFFERENT'}"
    print(f"{config.stem}: {tokens}; loss {theirs['loss']:.4f} and {loss:.4f} in lmray, {difference:.2%}", flush=True)
    return is_same and difference <= 0.01


def main() -> None:
    peer = Path(__file__).resolve().parent / "contenders" / "convert_peer.py"
    results = list[bool]()
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        write_data(Path("data"))
        for tool, configs in CONFIGS.items():
            paths = [Path(f"{tool}-{name}.yaml") for name in configs]
            for path, (suffix, text) in zip(paths, configs.values(), strict=True):
                model = find_model(f"HuggingFaceTB/SmolLM2-135M{suffix}").folder
                path.write_text(f"model_name_or_path: {model}\noutput_dir: out/{path.stem}\n{text}{COMMON}")
            environment = os.environ | QUIET | {"PYTHONPATH": str(peer_packages(ENVIRONMENTS[tool]))}
            done = subprocess.run([sys.executable, "-P", peer, tool, *paths], env=environment, stdout=sys.stderr)
            results += [done.returncode == 0 and compare(path) for path in paths]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
