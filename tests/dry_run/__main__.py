"""Plans a GPU config for its GPUs, runs it as rank 0 on a fake one, and prints what each phase would cost, as JSON.

    PYTHONPATH=.venv/dry-run python -m tests.dry_run CONFIG [a.b=value ...] [--lengths LOW HIGH] [--layers N]

`make test-dry-run` installs Liger and Triton into that folder. Data and store are replaced, and the run ends after
`train.max_steps`, 2 by default. With `--peer`, the decoder runs as TRL builds it instead: PEFT's modules and Liger's.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.dry_run.shim import load_shim, set_environment


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("config")
    parser.add_argument("overrides", nargs="*")
    parser.add_argument("--lengths", type=int, nargs=2, default=(200, 800), help="of the examples, in tokens")
    parser.add_argument("--layers", type=int, help="fewer than the model has, for a quick look")
    parser.add_argument("--peer", action="store_true")
    args = parser.parse_intermixed_args()
    with tempfile.TemporaryDirectory() as folder:
        set_environment(folder)
        load_shim()
        from tests.dry_run import fake_gpu, meter  # noqa: PLC0415

        fake_gpu.install(counter := meter.Meter())
        from tests.dry_run.scenario import run_scenario  # noqa: PLC0415

        json.dump(run_scenario(args, counter, Path(folder)), sys.stdout, indent=1)


main()
