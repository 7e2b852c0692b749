"""lmray: LLM fine-tuning, hyperparameter search and serving on Ray, through one job API.

The public names are bound on first use, so that `import lmray` loads neither torch nor Ray.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from lmray.deprecations import Finder

if TYPE_CHECKING:
    from lmray.job import load as load
    from lmray.on_ray.jobs.submission import submit as submit
    from lmray.on_ray.tune.schedulers import SizeScheduler as SizeScheduler
    from lmray.on_ray.tune.staged_searcher import StagedSearcher as StagedSearcher
    from lmray.on_ray.tune.trainable import trainable as trainable
    from lmray.runner.run import run as run

__version__ = "0.3.0"
__all__ = ["SizeScheduler", "StagedSearcher", "__version__", "load", "run", "submit", "trainable"]

_MODULES = {
    "SizeScheduler": "lmray.on_ray.tune.schedulers",
    "StagedSearcher": "lmray.on_ray.tune.staged_searcher",
    "load": "lmray.job",
    "run": "lmray.runner.run",
    "submit": "lmray.on_ray.jobs.submission",
    "trainable": "lmray.on_ray.tune.trainable",
}

sys.meta_path.insert(0, Finder())


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module 'lmray' has no attribute {name!r}")
