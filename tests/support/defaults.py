"""Changes the default of a job's field, as a later release may."""

from __future__ import annotations

from contextlib import contextmanager

from lmray.job import KINDS


@contextmanager
def changed_default(section, name, value, *, within=()):
    """`within`: the sections between `section` and the job, from the inside."""
    field = section.model_fields[name]
    before = field.default

    def apply(default):
        field.default = default
        for cls in (section, *within, *KINDS.values()):  # a job's schema holds copies of its sections' schemas
            cls.model_rebuild(force=True)

    apply(value)
    try:
        yield
    finally:
        apply(before)
