"""Sites stay within their memory limit, whatever was planned."""

from __future__ import annotations

import json
import mmap
import sys
from pathlib import Path

import pytest
import torch

from lmray.federate.record import read_rounds
from lmray.train.guards import peak_memory
from lmray.train.model import free_memory

MIB = 2**20


def test_site_over_limit_halves_micro_batch_with_same_losses(make, run, monkeypatch, tmp_path):
    """The site exceeds its limit in the second round, until it halves the micro-batch."""
    folder = tmp_path / "store" / "runs" / "held" / "sites" / "site1" / "from-0001"

    def used_bytes(device):
        return 2 * MIB if (folder / "left").is_dir() and not (folder / "memory.json").is_file() else 0

    monkeypatch.setattr(peak_memory, "_used_bytes", used_bytes)
    free, held = (
        read_rounds(Path(run(make(count=2, name=name, send_dtype="float32"), memory_limits=limits)[0].run))
        for name, limits in (("free", {}), ("held", {"site1": MIB}))
    )
    noted = json.loads((folder / "memory.json").read_text(encoding="utf-8"))
    assert noted["micro_batch"] == 2 and [one["step"] for one in noted["history"]] == [3]
    assert [one.loss for one in held] == pytest.approx([one.loss for one in free], rel=1e-5)


def test_site_that_cannot_fit_one_example_fails_alone(make, run):
    log = []
    result, _ = run(make(count=2, rounds=1), log, memory_limits={"site1": MIB})
    (record,) = read_rounds(Path(result.run))
    assert [one.state for one in record.sites.values()] == ["counted", "failed"]
    (message,) = [line for line in log if "site `site1` failed" in line]
    assert "micro-batch size 1" in message and "`memory_gb` allows 1.0 MiB" in message


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells mapped files apart")
def test_tensors_count_toward_limit_and_mapped_files_do_not(tmp_path):
    (tmp_path / "weights").write_bytes(bytes(128 * MIB))
    free_memory()
    limit_bytes = peak_memory._used_bytes("cpu") + 64 * MIB
    with open(tmp_path / "weights", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
        assert weights.find(b"x") == -1  # reads all of it
        peak_memory.check_memory(limit_bytes, "cpu")
    tensor = torch.ones(128 * MIB, dtype=torch.uint8)
    with pytest.raises(MemoryError, match="`memory_gb` allows"):
        peak_memory.check_memory(limit_bytes, "cpu")
    del tensor
    peak_memory.check_memory(limit_bytes, "cpu")
