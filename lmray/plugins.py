"""The base classes of plug-ins, and the types that they work with; see `docs/extending.md`.

Names are bound on first use, so that a plug-in imports only what its own type needs: a mapping does not load torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmray.components.aggregators.base import Aggregator as Aggregator
    from lmray.components.aggregators.base import SiteUpdate as SiteUpdate
    from lmray.components.methods._online import OnlineMethod as OnlineMethod
    from lmray.components.methods._preference import PairLogprobs as PairLogprobs
    from lmray.components.methods._preference import PreferenceMethod as PreferenceMethod
    from lmray.components.methods.base import Method as Method
    from lmray.components.methods.base import Objective as Objective
    from lmray.components.methods.base import Policy as Policy
    from lmray.components.recipes.base import Candidate as Candidate
    from lmray.components.recipes.base import Recipe as Recipe
    from lmray.components.recipes.base import RecipeInput as RecipeInput
    from lmray.components.recipes.base import TeacherRequest as TeacherRequest
    from lmray.components.recipes.base import list_parents as list_parents
    from lmray.components.rewards.base import Reward as Reward
    from lmray.components.rewards.base import RewardInput as RewardInput
    from lmray.components.tasks.base import ScoredExample as ScoredExample
    from lmray.components.tasks.base import Task as Task
    from lmray.components.trackers.base import TrackedRun as TrackedRun
    from lmray.components.trackers.base import Tracker as Tracker
    from lmray.components.trackers.base import TrackerSession as TrackerSession
    from lmray.config import Config as Config
    from lmray.config import HoldsPath as HoldsPath
    from lmray.config import OmitFromRunKey as OmitFromRunKey
    from lmray.context import Result as Result
    from lmray.context import RunContext as RunContext
    from lmray.data.base import DataRow as DataRow
    from lmray.data.base import Example as Example
    from lmray.data.base import Mapping as Mapping
    from lmray.data.base import Prompt as Prompt
    from lmray.data.batching.batch import Batch as Batch
    from lmray.errors import ConfigError as ConfigError
    from lmray.errors import DataError as DataError
    from lmray.inference.output.filters.base import FilterStream as FilterStream
    from lmray.inference.output.filters.base import TextFilter as TextFilter
    from lmray.models.ops.low_rank_mean import LowRank as LowRank
    from lmray.store.metrics.names import register_metric as register_metric
    from lmray.train.callbacks.base import Callback as Callback
    from lmray.train.callbacks.base import TrainerControl as TrainerControl
    from lmray.train.callbacks.base import TrainerState as TrainerState

_NAMES = {
    "lmray.components.aggregators.base": ("Aggregator", "SiteUpdate"),
    "lmray.config": ("Config", "HoldsPath", "OmitFromRunKey"),
    "lmray.context": ("Result", "RunContext"),
    "lmray.data.base": ("DataRow", "Example", "Mapping", "Prompt"),
    "lmray.data.batching.batch": ("Batch",),
    "lmray.inference.output.filters.base": ("FilterStream", "TextFilter"),
    "lmray.errors": ("ConfigError", "DataError"),
    "lmray.components.methods._online": ("OnlineMethod",),
    "lmray.components.methods._preference": ("PairLogprobs", "PreferenceMethod"),
    "lmray.components.methods.base": ("Method", "Objective", "Policy"),
    "lmray.store.metrics.names": ("register_metric",),
    "lmray.models.ops.low_rank_mean": ("LowRank",),
    "lmray.components.recipes.base": ("Candidate", "Recipe", "RecipeInput", "TeacherRequest", "list_parents"),
    "lmray.components.rewards.base": ("Reward", "RewardInput"),
    "lmray.components.tasks.base": ("ScoredExample", "Task"),
    "lmray.components.trackers.base": ("TrackedRun", "Tracker", "TrackerSession"),
    "lmray.train.callbacks.base": ("Callback", "TrainerControl", "TrainerState"),
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names}
__all__ = sorted(_MODULES)  # pyright: ignore[reportUnsupportedDunderAll]


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module 'lmray.plugins' has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
