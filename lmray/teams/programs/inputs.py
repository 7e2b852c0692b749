"""The places of a fine-tuning job's files on the server, and messages without them."""

from __future__ import annotations

import re
from pathlib import Path

from lmray.common.redaction import redact_urls
from lmray.config.places import cache_root
from lmray.data.bad_rows import SKIP_OPTION
from lmray.store.storage.store import Store
from lmray.teams.files import Files
from lmray.teams.fine_tuning.record import FineTuningRecord

API_HINTS = {
    SKIP_OPTION: '`"lmray": {"bad_rows": "skip"}`',
    "`sheet: NAME`": '`"lmray": {"sheet": "NAME"}`',
    "`header_row: NUMBER`": '`"lmray": {"header_row": NUMBER}`',
    "`quoting: csv`": '`"lmray": {"quoting": "csv"}`',
    "`quoting: none`": '`"lmray": {"quoting": "none"}`',
    "`method: dpo`": '`"method": {"type": "dpo"}`',
    "`method: sft`": '`"method": {"type": "supervised"}`',
    "raise `data.max_length`, or set `data.over_long: truncate`": "shorten the rows",
    "`data.over_long=drop` leaves out such rows; or raise `data.max_length`, if the model has room": "shorten the row",
    "raise `data.max_length`": "shorten or split those rows",
    "lower `data.max_length`": "use shorter rows",
    "in `data.max_length`": "in the length that is trained",
    "`train.learning_rate` is": "the learning rate is",
    "set `train.learning_rate=": "lower `learning_rate_multiplier` until it is `",
    "their scores will be too good": "remove them from the validation file",
    "`data.eval.by_content=true` keeps such rows on one side": "their scores will be too good",
    "; `model.split_special_tokens: false` encodes them as tokens": "",
}
"""Settings that hints name in a job file's syntax -> the same in a request."""


class JobInputs:
    """The files of a record. Downloads them from a bucket, unless the workers of a `cluster` must do that."""

    def __init__(self, record: FineTuningRecord, store: Store, endpoint: str, *, cluster: bool):
        files = Files(store, endpoint)
        self.sources: dict[str, str] = {}
        """`training_file` and `validation_file` -> the job's data source."""
        self._names = {record.template["model"]["source"]: record.model_ref.base}
        for param, id in zip(("training_file", "validation_file"), record.file_ids, strict=False):
            file = files.get(record.team, id, or_expired=True)
            self.sources[param] = f"{store.location}/{files.get_key(file)}" if cluster else str(files.localize(file))
            self._names[self.sources[param]] = file.filename
        self._names |= {store.location: "STORE", str(store.root): "STORE", str(cache_root()): "CACHE", **API_HINTS}
        self._names |= {} if Path.home() == Path("/") else {f"{Path.home()}/": "~/"}
        self._pattern = re.compile("|".join(map(re.escape, sorted(self._names, key=len, reverse=True))))

    def redact(self, text: str) -> str:
        """`text` with the names that the client knows in place of the server's paths, and without credentials."""
        return self._pattern.sub(lambda match: self._names[match[0]], redact_urls(text))

    def find_param(self, message: str) -> str | None:
        """The request's field whose file `message` mentions first."""
        places = {message.index(source): param for param, source in self.sources.items() if source in message}
        return places[min(places)] if places else None
