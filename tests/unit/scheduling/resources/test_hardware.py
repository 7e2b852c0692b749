from __future__ import annotations

import ctypes
import os
import platform
import subprocess
import sys

import psutil
import pytest

from lmray.scheduling.resources.hardware import get_local_machine, limit_onednn_cache, measure_flops, release_heap


def test_container_limit_caps_memory(tmp_path):
    (tmp_path / "limit").write_text("1048576\n")
    (tmp_path / "none").write_text("max\n")
    limits = [str(tmp_path / name) for name in ("limit", "none", "missing")]
    assert get_local_machine(limits).memory_bytes == 2**20
    assert get_local_machine(limits[1:]).memory_bytes == psutil.virtual_memory().total
    assert get_local_machine(()).cpus >= 1


def test_speed_is_measured_in_flops():
    assert measure_flops("float32", seconds=0.01, size=64) > 1e5


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc keeps freed memory so")
def test_release_heap_returns_memory_to_the_system():
    process = psutil.Process()
    blocks = [bytearray(64 * 1024) for _ in range(4096)]  # small enough for the heap: 256 MiB
    kept = blocks[-1]  # the top of the heap stays in use, so nothing below it is trimmed automatically
    held = process.memory_info().rss
    del blocks
    release_heap()
    assert process.memory_info().rss < held - 128 * 2**20 and len(kept)


MAPPED_BLOCKS = """
import ctypes
from lmray.scheduling.resources.hardware import set_mmap_threshold

class Mallinfo2(ctypes.Structure):
    # Of glibc's malloc.h.
    _fields_ = [(name, ctypes.c_size_t) for name in (
        "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")]

facts = ctypes.CDLL(None).mallinfo2
facts.restype = Mallinfo2
size = 24 * 2**20
del (freed := [bytearray(30 * 2**20)])[:]  # from then on the library keeps blocks as large on its heap
before = facts().hblkhd
on_heap = bytearray(size)
beside = facts().hblkhd
set_mmap_threshold()
mapped = bytearray(size)
print(beside - before, facts().hblkhd - beside >= size)
"""


@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallinfo2"), reason="only glibc from 2.33 on says what is mapped")
@pytest.mark.integration
def test_large_blocks_are_mmapped_whatever_was_freed_before():
    # in its own process: free blocks that other tests left on the heap would be used first
    done = subprocess.run([sys.executable, "-c", MAPPED_BLOCKS], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["0", "True"], done.stderr


def test_onednn_cache_is_limited_unless_the_user_set_it(monkeypatch):
    monkeypatch.delenv("ONEDNN_PRIMITIVE_CACHE_CAPACITY", raising=False)
    limit_onednn_cache()
    assert int(os.environ["ONEDNN_PRIMITIVE_CACHE_CAPACITY"]) < 1024
    monkeypatch.setenv("ONEDNN_PRIMITIVE_CACHE_CAPACITY", "2048")
    limit_onednn_cache()
    assert os.environ["ONEDNN_PRIMITIVE_CACHE_CAPACITY"] == "2048"
