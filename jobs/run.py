"""`lmray run` as a script: `ray job submit --working-dir . -- python jobs/run.py CONFIG [a.b=c ...]`."""

import os
import sys
from pathlib import Path

ROOT = str(Path(__file__).resolve().parents[1])
sys.path.insert(0, ROOT)
# PYTHONPATH is for the workers of a local Ray.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [ROOT, os.environ.get("PYTHONPATH")]))

from lmray.cli import main  # noqa: E402  # needs the path above if lmray is not installed

if __name__ == "__main__":
    main(["run", *sys.argv[1:]])
