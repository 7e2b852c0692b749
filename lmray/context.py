"""The port between a program and whatever runs it: a process, a Ray Train worker, a worker of a sweep.

A program knows this protocol and nothing of Ray. `LocalContext` runs it in this process and keeps its run folder.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Protocol, TypeVar

from lmray.metrics.events import EventLog
from lmray.metrics.progress_state import ProgressFile
from lmray.runs.checkpoints import checkpoint_name
from lmray.runs.storage import FolderHome, Home
from lmray.storage.files import STOP as STOP
from lmray.storage.files import WRITER_LOCK as WRITER_LOCK
from lmray.storage.files import seal
from lmray.storage.retry import Patience, passing

T = TypeVar("T")
Wish = Literal["go on", "save", "stop"]

WRITER_WAIT_S = 120.0


Answering = Callable[[Path, Sequence[Any], Callable[[int], None]], list[Any]]
"""Workers of their own that answer: given the folder of an adapter, what `lmray.engines.native.sample` is asked, and
who is told how many are answered, they give what it gives."""


class RunContext(Protocol):
    """What a program may ask of its surroundings. One per process; `rank` is the process, not LoRA's rank."""

    rank: int
    world_size: int
    device: str
    """A torch device: `cpu`, `cuda:0`."""
    threads: int
    """CPU threads this process may use."""
    folder: Path
    """The run folder. Only rank 0 reads and writes it as a whole: another machine may have a copy of its own."""
    scratch: Path
    """A folder of this process's own; gone after the run."""
    patience: Patience
    """What the program does its own writes with."""
    uploads: bool
    """Whether what is committed travels to a bucket: no step is to wait for that."""
    has_report: bool
    """Whether people look at the run itself, and not at a sweep that it is part of."""
    answering: Answering | None
    """Who answers in place of the model that learns, where somebody does."""

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        """Records `metrics` of optimizer step `step`."""
        ...

    def tell(self, what: str, done: int, total: int) -> None:
        """Says how far something is that takes long, on rank 0, for who looks at the run; called as often as one
        likes."""
        ...

    def commit(
        self, step: int, checkpoint: Path, *, before: Callable[[], object] = lambda: None, **facts: str | int
    ) -> None:
        """Seals the folder `checkpoint`, this rank's part of one, with `facts`, and returns once the parts of all ranks
        are committed as one: a process killed after the call finds it in `resume_from`. What was reported up to `step`
        is on disk before that, and `before` is done, on rank 0, where it may be done again. One at a time; a thread of
        its own may commit beside all other calls. Raises CheckpointError, the same on every rank."""
        ...

    def wish(self) -> Wish:
        """What the run's surroundings want, the same on all ranks, which ask together: `save` commits the last finished
        step and goes on, for a machine is about to be taken away; `stop` commits it and ends. A step that takes no time
        to speak of may be finished before."""
        ...

    def heard(self) -> Wish:
        """The same as this rank knows it; asks no other rank. `save` is said once."""
        ...

    def asked_to_stop(self) -> bool:
        """Whether this rank knows of such a request; asks no other rank."""
        ...

    def resume_from(self) -> Path | None:
        """The last committed checkpoint's folder, or None at a fresh start. From a bucket a rank may have only its own
        files; `here` fetches another."""
        ...

    def here(self, folder: Path) -> Path:
        """`folder`, which rank 0 wrote into the run folder before its last commit, where this rank can read it."""
        ...

    def preserve(self) -> None:
        """What this rank wrote into the run folder outlasts its process, which is about to end without a word."""
        ...

    def begin_attempt(self, step: int) -> None:
        """The run goes on after `step`: the event log drops what was reported beyond it, which was never committed. All
        ranks ask together, once."""
        ...

    def agreed(self, act: Callable[[], T]) -> T:
        """What `act` gives or raises on rank 0, where alone it is done, on every rank."""
        ...

    def foretold(self, act: Callable[[], int]) -> Callable[[], int]:
        """What gives the number that `act` gives on rank 0, where alone it is done, now. No rank waits before it asks;
        all of them ask, in the order in which they call this."""
        ...

    def together(self) -> AbstractContextManager[None]:
        """An LmrayError that a block raises on one rank is raised on every rank at the block's end: a rank that went on
        alone would wait for the others for ever."""
        ...


@dataclass(frozen=True)
class Result:
    """How a run ended: what `lmray run --json` prints."""

    status: str
    """`succeeded`, `failed`, `stopped` or `already-done`."""
    run: str
    """The run folder."""
    artifact: str | None = None
    """`NAME@VERSION` of what was kept, if anything was."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    seconds: float = 0.0
    details: Mapping[str, Any] = field(default_factory=dict)
    """What a kind of job adds: trials of a sweep, the address of an endpoint; JSON types only."""

    def to_json(self) -> dict[str, Any]:
        head = {"status": self.status, "run": self.run, "artifact": self.artifact, "metrics": dict(self.metrics)}
        return head | {"seconds": round(self.seconds, 3)} | ({"details": dict(self.details)} if self.details else {})

    def seen_in(self, folder: Path) -> Result:
        """The same where the run folder is `folder`: another machine may have written this."""

        def moved(value: Any) -> Any:
            inside = isinstance(value, str) and value.startswith(f"{self.run}/")
            return str(folder) + value[len(self.run) :] if inside else value

        details = {name: moved(value) for name, value in self.details.items()}
        return replace(self, run=str(folder), details=details)


class LocalContext:
    """Runs a program in this process: one rank, the only writer of `folder`; checkpoints are committed by renaming."""

    rank: int = 0
    world_size: int = 1
    answering: Answering | None = None

    def __init__(
        self,
        folder: Path,
        *,
        scratch: Path,
        device: str = "cpu",
        threads: int = 1,
        stop: Callable[[], bool] = lambda: False,
        warned: Callable[[], bool] = lambda: False,
        patience: Patience | None = None,
        home: Home | None = None,
        has_report: bool = True,
    ):
        """`home`: where the run lives; else that is `folder`."""
        self.has_report = has_report
        self.home = home or FolderHome(folder)
        self.folder, self.scratch, self.device, self.threads = folder, scratch, device, threads
        self._stop, self._warned = stop, warned
        self.patience, self.uploads = patience or Patience(), not self.home.is_shared
        folder.mkdir(parents=True, exist_ok=True)
        scratch.mkdir(parents=True, exist_ok=True)
        self._events, self._progress = EventLog(folder / "events.jsonl"), ProgressFile(folder)
        self._last: Path | None = None
        self._away = False

    def report(self, step: int, metrics: Mapping[str, float]) -> None:
        """Steps need no store. Lines that cannot be written wait for the next; a kill that loses them loses nothing,
        for without a checkpoint their steps are done again."""
        self._events.add(step, metrics)
        try:
            self._events.flush()
        except OSError as error:
            trouble = passing(error)
            if trouble is None:
                raise
            if not self._away:
                self.patience.say(f"writing {self._events.path} failed: {trouble}; training goes on, its lines wait")
            self._away = True
        else:
            if self._away:
                self.patience.say(f"writing {self._events.path}: done, no line is missing")
            self._away = False

    def tell(self, what: str, done: int, total: int) -> None:
        if self.rank == 0:
            self._progress.tell(what, done, total)

    def commit(
        self, step: int, checkpoint: Path, *, before: Callable[[], object] = lambda: None, **facts: str | int
    ) -> None:
        self._seal(step, checkpoint, facts)
        self._keep(step, checkpoint, before)

    def _seal(self, step: int, checkpoint: Path, facts: Mapping[str, str | int]) -> None:
        hint = f"{self.scratch} needs room for a checkpoint; {self.standing()}"
        self.patience(f"writing {checkpoint}", lambda: seal(checkpoint, step=step, **facts), hint=hint)

    def _keep(self, step: int, checkpoint: Path, before: Callable[[], object]) -> None:
        name = self.folder / checkpoint_name(step)

        def write() -> None:
            # Events first: one without its checkpoint is dropped at the resume, a checkpoint without its event is a
            # gap.
            self._events.flush(durable=True)
            before()
            self._make_checkpoint(checkpoint, step)
            self._away = False  # Patience has said so

        self.patience(f"writing {name}", write, hint=self.standing())
        self._last = name
        try:
            self.home.remove_old()
        except OSError:  # nothing is lost by what stays; the next checkpoint or the next start removes it
            return

    def _make_checkpoint(self, checkpoint: Path, step: int) -> None:
        self.home.commit(checkpoint, step)

    def standing(self) -> str:
        """What is safe, as the hint of an error that ends the run."""
        safe = f"{self._last} is good" if self._last else "there is no checkpoint yet"
        return f"{safe}; once {self.folder} can be written again, the same command goes on from there"

    def wish(self) -> Wish:
        return self.agreed(self.heard)

    def heard(self) -> Wish:
        if self.asked_to_stop():
            return "stop"
        return "save" if self._warned() else "go on"

    def asked_to_stop(self) -> bool:
        try:
            return self._stop()
        except OSError:  # the store is away: nobody can have asked
            return False

    def resume_from(self) -> Path | None:
        def found() -> Path | None:
            return self.home.newest_good(self.patience.say)

        self._last = self.patience(f"reading {self.folder}", found, hint=self.standing())
        self._events = EventLog(self._events.path)  # what an attempt before this one could not write is done again
        return self._last

    def here(self, folder: Path) -> Path:
        return self.patience(f"reading {folder}", lambda: self.home.here(folder), hint=self.standing())

    def preserve(self) -> None:
        self.home.send()

    def begin_attempt(self, step: int) -> None:
        events = self._events

        def begin() -> None:
            events.begin_attempt(step, world_size=self.world_size)

        self.agreed(lambda: self.patience(f"writing {events.path}", begin, hint=self.standing()))

    def agreed(self, act: Callable[[], T]) -> T:
        return act()

    def foretold(self, act: Callable[[], int]) -> Callable[[], int]:
        number = act()
        return lambda: number

    def together(self) -> AbstractContextManager[None]:
        return nullcontext()
