"""The former names of `lmray.serve.fleet.stages`."""

from lmray.serve.fleet.stages import MAX_RETRY_S, RETRY_S, FailedVersion
from lmray.serve.fleet.stages import StageFollower as MergedModelUpdater

__all__ = ["MAX_RETRY_S", "RETRY_S", "FailedVersion", "MergedModelUpdater"]
