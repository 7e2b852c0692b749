"""The one place that knows what earlier releases stored.

Every new record has a `format` number (`formats.py`). Each module turns the older records of one subject into today's
form, as they are read. Nothing is rewritten in the store: version ids hash their records, and the audit log is a hash
chain. To change a record's form, raise `FORMAT`, add the step to the subject's module, and put a small record of the
old form into `tests/unit/store/upgrade`.
"""
