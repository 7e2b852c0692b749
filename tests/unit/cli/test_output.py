"""What a command's process prints as it ends."""

import subprocess
import sys

import pytest


@pytest.mark.integration
def test_a_process_with_frozen_imports_exits_without_tritons_leak_report():
    pytest.importorskip("triton")
    code = "import gc, triton; from lmray.cli.output import configure_process; configure_process(); gc.freeze()"

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)

    assert "leaked" not in done.stderr
