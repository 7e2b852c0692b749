"""The trial request to a training job's remote judge, so that a wrong setting fails before the first step. On rank 0.

The request has the settings of the real ones, and a made-up conversation in place of the job's data.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from lmray.common.logs import get_logger
from lmray.components.tasks._judge.chat import RateLimitError
from lmray.components.tasks._judge.config import JudgeConfig
from lmray.components.tasks._judge.plan import find_judges, name_judge
from lmray.components.tasks._judge.prompts import JudgeItem, make_prompts
from lmray.components.tasks._judge.session import HINTS, TRUNCATED, JudgeSession
from lmray.data.base import Example
from lmray.errors import CapacityError, ConfigError, DataError, RemoteError
from lmray.job import TrainJob
from lmray.job.stored import load_stored_job
from lmray.store.run_folder import RunFolder
from lmray.train.planning.prepare import PreparedTraining
from lmray.train.planning.references import drop_unscorable_tasks

EXAMPLE = Example(
    ({"role": "user", "content": "What is 2 + 2?"}, {"role": "assistant", "content": "4"}), where="the trial request"
)
REJECTED_HINT = "`server.extra_body` changes a parameter, or removes it, as in `{max_tokens: null}`"
logger = get_logger(__name__)


def check_remote_judges(job: TrainJob, prepared: PreparedTraining, folder: Path, *, is_trained: bool = False) -> None:
    """Asks each remote judge of `evaluate.tasks` once, unless an earlier attempt has started with the same judge.

    Args:
        folder: The run's folder, before this attempt has written its job there.
        is_trained: Whether only the run's ending is left, which needs the judge at once.

    Raises:
        ConfigError: A judge rejects the key, the URL, the model or a parameter that cannot be adapted, or its quota is
            spent.
        RemoteError: The judge cannot be reached. A run that resumes its steps only warns of that.
    """
    tasks = drop_unscorable_tasks(job, has_references=bool(prepared.references)).evaluate.tasks
    judges = [judge for judge in find_judges(tasks) if judge.url is not None]
    if not judges:
        return

    asked = _list_stored_judges(folder)
    for judge in judges:
        if judge not in asked:
            _ask(judge, storage=job.storage, is_resumed=(folder / RunFolder.JOB).is_file() and not is_trained)


def _list_stored_judges(folder: Path) -> list[JudgeConfig]:
    try:
        stored = load_stored_job(TrainJob, folder / RunFolder.JOB)
    except ConfigError:  # such as for a plug-in that the job no longer has
        return []
    return find_judges(stored.evaluate.tasks) if stored else []


def _ask(judge: JudgeConfig, *, storage: str | None, is_resumed: bool) -> None:
    where = f"judge {name_judge(judge)}"
    section = "server" if judge.server is not None else "engine"
    item = JudgeItem(EXAMPLE, "It is 4.", opponent="It is 5." if judge.against else None)
    try:
        with closing(JudgeSession(judge, storage=storage, device="cpu")) as session:
            reply = session.ask_once(make_prompts(judge, item)[0])
    except DataError as error:
        hint = error.hint or (REJECTED_HINT if judge.server is not None else "check the judge's `engine`")
        raise ConfigError(where, error.found, allowed=error.allowed, hint=hint) from None
    except (RemoteError, CapacityError) as error:
        is_overloaded = isinstance(error, RateLimitError | CapacityError)
        if not is_overloaded and not is_resumed:
            hint = error.hint or f"check `{section}.url`; the judge must answer once before the first step"
            raise RemoteError(where, error.found, hint=hint) from None
        logger.warning("%s did not answer a trial request, and training goes on: %s", where, error.found)
        return

    if reply.is_truncated:
        logger.warning("%s: its reply to a trial request was cut off; hint: %s", where, HINTS[TRUNCATED])
