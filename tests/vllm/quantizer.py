"""The real llm-compressor for many exports: one process imports it, and forks for each run of lmray's script."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from lmray.models.exporting import compressed_tensors

SERVER = """
import json, os, runpy, sys, traceback

replies = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)
import llmcompressor.modifiers.gptq, llmcompressor.modifiers.transform.smoothquant

for line in sys.stdin:
    log, *sys.argv = json.loads(line)
    child = os.fork()
    if child == 0:
        file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.dup2(file, 1)
        os.dup2(file, 2)
        try:
            runpy.run_path(sys.argv[0], run_name="__main__")
        except SystemExit as ending:
            os._exit(ending.code)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), file=replies, flush=True)
"""


@contextmanager
def keep_quantizer_loaded() -> Iterator[None]:
    command = [compressed_tensors.find_quantizer(), "-c", SERVER]
    variables = compressed_tensors._list_variables() | {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=variables) as server:

        def run(command, log, *_) -> int:
            print(json.dumps([str(word) for word in (log, *command[1:])]), file=server.stdin, flush=True)
            return int(server.stdout.readline())

        with mock.patch.object(compressed_tensors, "_run", run):
            yield
