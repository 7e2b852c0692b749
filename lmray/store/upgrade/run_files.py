"""The records of a training run, and those that every kind of run has."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lmray.store.upgrade.formats import split_format


def upgrade_record(record: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Returns today's form of a record that has only ever gained optional fields, such as `trained.json`.

    Raises:
        ArtifactError: A newer lmray has written the record.
    """
    _, fields = split_format(record, where)
    return fields


def upgrade_list(record: Mapping[str, Any] | Sequence[Any], key: str, where: str) -> list[Any]:
    """Returns the entries of a record that holds one list under `key`, such as `attempts.json`. Format 0 was the bare
    list, which has no place for a number."""
    if isinstance(record, Mapping):
        return upgrade_record(record, where)[key]
    return list(record)


def list_earlier_label_files(label: str) -> list[str]:
    """The files that only earlier releases wrote for the scored target `label`; see `upgrade_answers`."""
    return [f"answers-{label}.confidences.json"]


def upgrade_progress(
    record: Mapping[str, Any], where: str, *, was_sharded_qlora_on_gpus: Callable[[], bool]
) -> dict[str, Any]:
    """Returns today's form of a checkpoint's `progress.json`.

    Args:
        was_sharded_qlora_on_gpus: Whether FSDP2 on several GPUs wrote the checkpoint, for a model in NF4 that computes
            in 16 bits. It is asked only if that decides, since it reads other files of the checkpoint.
    """
    number, fields = split_format(record, where)
    if number > 0:
        return fields

    # Sharded QLoRA once gathered its packed bytes as floats, which altered some. The fix added `packed_dtype`.
    has_fix = fields.pop("packed_dtype", None) is not None
    if "warnings" not in fields:
        fields["warnings"] = []
        if not has_fix and was_sharded_qlora_on_gpus():
            problem = f"the first {fields['step']} steps trained on 4-bit weights that an earlier release altered"
            hint = "`--restart` archives the run and starts from scratch; or give the job another `name`"
            fields["warnings"] = [f"{problem}; later steps have the right ones, but the run is best repeated: {hint}"]
    return {"watch": {}, "owed": None, **fields}
