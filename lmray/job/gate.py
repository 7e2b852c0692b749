"""Gates of pipeline steps: `METRIC OPERATOR NUMBER`, or a comparison with `production.METRIC` or `base.NAME` and an
optional offset, or `in every group`. They are parsed, never passed to `eval`."""

from __future__ import annotations

import operator
import re
from dataclasses import dataclass

OPERATORS = {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}
GRAMMAR = (
    "METRIC, then >= <= > or <, then a number, or `production.METRIC` or `base.NAME`, "
    "optionally followed by `+ NUMBER`, `- NUMBER` or `in every group`"
)
PRODUCTION = "production."
EVERY_GROUP = "in every group"
DEFAULT_GATE = "auto"
"""Stands for the comparisons that a pipeline chooses once the step has its scores."""

_METRIC = r"[A-Za-z][\w.\-]*"
_NUMBER = r"\d+(?:\.\d*)?(?:[eE][+-]?\d+)?|\.\d+"
_GATE = re.compile(
    rf"\s*(?P<metric>{_METRIC})\s*(?P<operator>>=|<=|>|<)\s*"
    rf"(?:(?P<number>[+-]?(?:{_NUMBER}))|(?:production\.(?P<production>{_METRIC})|(?P<base>base\.{_METRIC}))"
    rf"(?:\s*(?P<sign>[+-])\s*(?P<offset>{_NUMBER}))?)"
    r"(?P<groups>\s+in\s+every\s+group)?\s*"
)


@dataclass(frozen=True)
class Gate:
    """One comparison."""

    text: str
    metric: str
    """The step's metric."""
    operator: str
    number: float
    """The threshold, or the offset added to the production or base metric."""
    production: str | None = None
    """The production version's metric; None for a plain threshold."""
    base: str | None = None
    """The step's metric of the base model, like `base.loss`, if the gate compares with that."""
    in_every_group: bool = False
    """Whether the gate asks that no group of rows is significantly worse, instead of comparing the scores of all."""

    @classmethod
    def parse(cls, text: str) -> Gate:
        """Raises ValueError if `text` is not a comparison."""
        match = _GATE.fullmatch(text)
        if match is None:
            hint = "write it like `eval.loss <= 1.2` or `eval.exact_match >= production.eval.exact_match - 0.01`"
            raise ValueError(f"`{text}` is not a comparison; hint: {hint}")
        number = float(match["number"] or (match["sign"] or "") + (match["offset"] or "0"))
        gate = cls(
            " ".join(text.split()),
            match["metric"],
            match["operator"],
            number,
            match["production"],
            match["base"],
            in_every_group=match["groups"] is not None,
        )
        if gate.in_every_group:
            gate._check_group_form()
        return gate

    def _check_group_form(self) -> None:
        """A test of significance can only show that a score is worse than the same score of another model."""
        is_same = self.production == self.metric or self.base == self.metric.replace("eval.", "base.", 1)
        if is_same and self.metric.startswith("eval.") and not self.number and self.operator in (">=", "<="):
            return
        found = f"`{EVERY_GROUP}` takes one score on both sides, `>=` or `<=`, and no number"
        metric = self.metric if self.metric.startswith("eval.") else "eval.loss"
        hint = f"write it like `{metric} {self.operator[0]}= {PRODUCTION}{metric} {EVERY_GROUP}`"
        raise ValueError(f"`{self.text}`: {found}; hint: {hint}")

    def passes(self, value: float, production_value: float = 0.0) -> bool:
        """Whether `value` passes, given the value of the production version or the base model. NaN never does."""
        return OPERATORS[self.operator](value, production_value + self.number)
