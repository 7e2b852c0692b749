"""The tutorials, word for word: each page's files and commands in order, in a fresh clone with its own home and store.

A `yaml` block is the file that its first line names. An `sh` block runs in the reader's terminal, which keeps its
exported variables and its folder; one that ends with "until Ctrl-C" gets a second terminal, in the clone. Ports and
Ray's settings differ, so that the test can run beside others.

A tiny model stands in for the pages' own, and learns nothing. With `--full-size`, theirs runs, and must reach their
figures."""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest
from huggingface_hub.constants import HF_HUB_CACHE

from lmray.models.default_models import SMALL_EMBEDDER
from lmray.store.storage.files import write_json
from lmray.testing.listening import free_port
from lmray.testing.tiny import tiny_model_folder
from lmray.testing.waiting import wait_until
from tests.architecture.source import ROOT, files
from tests.cluster.nodes import choose_ports
from tests.homes import make_home
from tests.on_ray.local import BESIDE_OTHER_TESTS, OBJECT_STORE_BYTES
from tests.pooling_models import save_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

FENCE = re.compile(r"^```(sh|yaml)\n(.*?)^```", re.DOTALL | re.MULTILINE)
ON_GPUS = "\n## An 8B model on GPUs\n"
"""What follows is not run."""
BASH = ("bash", "-e", "-o", "pipefail", "-c")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PRUNABLE = {"hidden_size": 64, "intermediate_size": 256, "num_attention_heads": 8, "num_key_value_heads": 4}


@dataclass
class Reader:
    clone: Path
    env: dict[str, str]
    has_real_model: bool
    ports: dict[str, int] = field(default_factory=choose_ports)
    endpoint_port: int = field(default_factory=free_port)
    outputs: dict[str, str] = field(default_factory=dict)
    """By the block that printed them."""
    started: list[psutil.Popen] = field(default_factory=list)

    @property
    def store(self) -> Path:
        return Path(self.env["HOME"], ".lmray", "store")

    @property
    def folder(self) -> Path:
        """The working directory of the reader's terminal."""
        saved = self.clone.with_name("folder")
        return Path(saved.read_text(encoding="utf-8").strip()) if saved.exists() else self.clone

    def follow(self, name: str, *, has_gpu_part: bool = True) -> None:
        page, heading, _ = (ROOT / "docs" / "tutorials" / name).read_text(encoding="utf-8").partition(ON_GPUS)
        assert bool(heading) == has_gpu_part
        for language, block in FENCE.findall(page):
            text = re.sub(r"(?<=:)8265\b", str(self.ports["dashboard-port"]), block)
            text = re.sub(r"(?<=:)8000\b|(?<=port: )8000\b", str(self.endpoint_port), text)
            text = self.overrule(text)
            if language == "yaml":
                (self.folder / text.partition("\n")[0].removeprefix("# ")).write_text(text, encoding="utf-8")
            elif text.endswith("# until Ctrl-C\n"):
                self.start_server(text)
            else:
                self.outputs[block] = self.run(text)

    def overrule(self, text: str) -> str:
        """`text` with its promotions forced for the tiny model, which production refuses. The real model needs none."""
        if self.has_real_model:
            return text
        text = text.replace('promote("production")', 'promote("production", force=True)')
        return re.sub(r"(lmray artifacts promote \S+ production)", r"\1 --force", text)

    def run(self, block: str) -> str:
        variables, log, started = self.clone.with_name("variables"), self.clone.with_name("block.log"), time.monotonic()
        variables.touch()
        before = f"source {variables}; cd {self.folder}"
        after = f"export -p > {variables}; pwd > {self.clone.with_name('folder')}"
        code = self.start(f"{before}\n{block}{after}", log).wait()
        output = log.read_text(encoding="utf-8")
        print(f"{block}--- {time.monotonic() - started:.0f} s\n{output}\n", flush=True)
        assert code == 0, block
        return output

    def start_server(self, block: str) -> None:
        options = " ".join(f"--{name}={port}" for name, port in self.ports.items())
        block = block.replace("ray start", f"ray start {options} --object-store-memory={OBJECT_STORE_BYTES}")
        process = self.start(block, log := self.clone.with_name("server.log"))

        def is_ready() -> bool:
            output = log.read_text(encoding="utf-8")
            assert process.poll() is None, output
            return "Ray runtime started" in output

        wait_until(lambda: time.sleep(1) or is_ready(), block)

    def start(self, script: str, log: Path) -> psutil.Popen:
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            process = psutil.Popen([*BASH, script], cwd=self.clone, env=self.env, start_new_session=True, **streams)
        self.started.append(process)
        return process

    def saw(self, command: str) -> str:
        """The output of the one block that has `command`."""
        (output,) = (output for block, output in self.outputs.items() if command in block)
        return output

    def close(self) -> None:
        """Presses Ctrl-C in the terminals that are busy, and kills what that leaves."""
        for process in (one for one in self.started if one.poll() is None):
            family = [process, *process.children(recursive=True)]
            os.killpg(process.pid, signal.SIGINT)
            for left in psutil.wait_procs(family, timeout=60)[1]:
                with suppress(psutil.NoSuchProcess):
                    left.kill()


def publish_stand_in(cache: Path) -> None:
    """Puts tiny models into a Hub cache, as MODEL and as the default embedder."""
    commit = "0" * 40
    model, embedder = (cache / f"models--{source.replace('/', '--')}" for source in (MODEL, SMALL_EMBEDDER.source))
    tiny_model_folder(model / "snapshots" / commit, **PRUNABLE)
    folder = save_model(embedder / "snapshots" / commit, "encoder")
    write_json(folder / "sentence_bert_config.json", {"max_seq_length": 256})  # its tokens are letters

    for repo in (model, embedder):
        (repo / "refs").mkdir()
        (repo / "refs" / "main").write_text(commit, encoding="utf-8")


@pytest.fixture
def reader(tmp_path, pytestconfig) -> Iterator[Reader]:
    clone = tmp_path / "lmray"
    for path in files():
        (copy := clone / path.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    (clone / ".venv").symlink_to(sys.prefix)
    env = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "LMRAY_", "XDG_"))}
    env |= {"HOME": make_home(tmp_path / "home"), "HF_HUB_CACHE": HF_HUB_CACHE, **BESIDE_OTHER_TESTS}
    env["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # a local Ray on loopback
    has_real_model = pytestconfig.getoption("--full-size")
    if not has_real_model:
        publish_stand_in(tmp_path / "hub")
        env |= {"HF_HUB_CACHE": str(tmp_path / "hub"), "HF_HUB_OFFLINE": "1"}

    with tempfile.TemporaryDirectory(prefix="lmray-", ignore_cleanup_errors=True) as state:  # sockets need a short path
        reader = Reader(clone, env | {"RAY_TMPDIR": state}, has_real_model)
        yield reader
        reader.close()


def read_last_json(output: str):
    return json.loads(output.splitlines()[-1])


def count_right(output: str) -> list[float]:
    """The fraction of right answers in each run of helpdesk.py."""
    return [int(right) / int(total) for right, total in re.findall(r"(\d+) of (\d+) tickets", output)]


def test_the_readmes_python_trains_and_promotes_a_model(reader):
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (program,) = re.findall(r"^```python\n(.*?)^```", readme, re.DOTALL | re.MULTILINE)
    (reader.folder / "program.py").write_text(reader.overrule(program), encoding="utf-8")
    reader.run("source .venv/bin/activate\npython docs/tutorials/tickets.py > tickets.csv\n")

    reader.run("python program.py > printed.txt\n")  # Triton ends its messages on stderr without a line break

    output = (reader.folder / "printed.txt").read_text(encoding="utf-8")
    (team,) = re.findall(r"^\['(accounts|hardware|network|payroll)'\]$", output, re.MULTILINE)
    assert "production" in reader.run("lmray artifacts list\n")
    if reader.has_real_model:
        assert team == "network"


def test_from_a_file_to_a_cluster(reader):
    reader.follow("cluster.md")
    assert re.search(r"«(accounts|hardware|network|payroll)<\|im_end\|>»", reader.saw("lmray check"))
    ((base, tuned),) = re.findall(r"^eval.accuracy +([\d.]+) +([\d.]+) ", reader.saw("ray job submit"), re.MULTILINE)
    assert re.search(r"succeeded +train +tickets", reader.saw("lmray jobs list"))

    if reader.has_real_model:
        assert float(base) <= 0.3 and float(tuned) >= 0.9
        assert reader.saw("lmray chat").split()[-1] == "network"


def test_reading_errors_and_correcting_labels(reader):
    reader.follow("labels.md", has_gpu_part=False)
    with (reader.store / "runs" / "tickets.1" / "suspect-labels.csv").open(encoding="utf-8-sig") as file:
        are_wrong = [int(suspect["row"]) % 5 == 2 for suspect in csv.DictReader(file)]  # every fifth, from line 2
    assert all(are_wrong[:28]) and sum(are_wrong) == 37
    assert "2 with another expected answer" in reader.saw("lmray report")
    page = (reader.store / "runs" / "evaluate-tickets-production-tickets" / "comparison.html").read_text("utf-8")
    ((fixed, broke),) = re.findall(r"(\d+) fixed, (\d+) broke", page)

    if reader.has_real_model:
        assert int(fixed) > 0 and int(broke) == 0


def test_a_sweep_over_rank_alpha_and_pruning_ratio(reader):
    reader.follow("sweep.md")
    with (reader.store / "runs" / "small-router" / "trials.csv").open(encoding="utf-8") as file:
        trials = list(csv.DictReader(file))
    assert {trial["state"] for trial in trials} == {"finished"}
    assert sorted(trial["step"] for trial in trials)[:7] == ["0"] * 3 + ["20"] * 4
    (accuracy,) = re.findall(r"^eval\.accuracy +([\d.]+)", reader.saw("lmray evaluate"), re.MULTILINE)

    if reader.has_real_model:
        assert re.search(r"adapter.lora_alpha +8 +32\nmethod.remaining +- +0.7\n", reader.saw("lmray run"))
        assert float(accuracy) >= 0.85


def test_an_endpoint_with_keys_a_canary_and_a_rollback(reader):
    reader.follow("endpoint.md")
    assert "invalid_api_key" in reader.saw("The wifi drops")
    (first,) = count_right(reader.saw("/load"))
    (canary,) = read_last_json(reader.saw("/admin/canaries"))["canaries"]
    assert canary["canary"]["score"] is not None, "the app's scores arrive"
    promoted, rolled_back = count_right(reader.saw("lmray artifacts rollback"))
    assert "artifact.rollback" in reader.saw("lmray audit")
    assert "this key is revoked" in reader.saw("lmray keys revoke")
    assert not reader.folder.is_relative_to(reader.clone)

    if reader.has_real_model:
        assert re.findall(r"-> ([\w ]+) \(", reader.saw("The wifi drops")) == ["network", "a person"]
        assert first >= 0.9
        assert read_last_json(reader.saw("/load"))["replicas"] == 2
        # The canary's own score is that of ten tickets drawn at random; `promoted` measures the faulty version.
        assert canary["taken_back"].startswith("score") and canary["current"]["score"] >= 0.9
        assert promoted <= 0.5 and rolled_back >= 0.9
