"""Applies the `allowlist` to what a server sends, as plain JSON: nothing has been read, imported or rendered yet."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from lmray.common.redaction import redact_urls
from lmray.config.tree import get_value
from lmray.federate.flower import allowlist
from lmray.federate.flower.allowlist import Consent, Implementations, OnlyIfListed, Replaced, Rule, Simple
from lmray.federate.flower.error_codes import PolicyError
from lmray.federate.messages import PLANNED_KEYS
from lmray.store.upgrade.jobs import fill_in_split, rename_fields

WORD = re.compile(r"[\w-]{0,32}")
MAX_QUOTED_CHARS = 80


def redact_for_sites(tree: dict[str, Any]) -> dict[str, Any]:
    """The job as the server sends it: without credentials in the fields that `filter_job` drops or replaces, such as
    the coordinator's validation data. A source that the sites read keeps them."""
    redacted = _redact_unused(allowlist.FEDERATION, tree)
    if _is_evaluated_centrally(tree):
        redacted["job"]["evaluate"] = redact_urls(tree["job"]["evaluate"])
    return redacted


def _redact_unused(rule: Rule | None, value: object) -> Any:
    if rule is Simple.UNUSED or isinstance(rule, Replaced):
        return redact_urls(value)
    if isinstance(value, list):
        return [_redact_unused(rule, item) for item in value]
    if isinstance(rule, Mapping) and isinstance(value, dict):
        return {key: _redact_unused(rule.get(key), item) for key, item in value.items()}
    return value


def _is_evaluated_centrally(tree: dict[str, Any]) -> bool:
    """Whether the coordinator evaluates on its own data, rather than each site on a split."""
    return get_value(tree, ("job", "data", "eval", "split")) is None


class InboundFilter:
    """The allowlist of the site `site`. `agrees`: what its policy lists, by setting.

    Its methods raise PolicyError. A `field` is a dotted name that is made of the allowlist's own words, never of the
    server's, so that a refusal may be sent back with it.
    """

    def __init__(self, site: str, agrees: Mapping[str, Collection[str]]):
        self._site = site
        self._agrees = agrees

    def filter_job(self, tree: object) -> dict[str, Any]:
        """The federation's job, without the fields that a site does not use."""
        if not isinstance(tree, dict):
            raise self._refuse("", "is not a job")

        # A server belongs to another organization, which upgrades at its own pace.
        job: dict[str, Any] = rename_fields(tree)
        fill_in_split(get_value(job, ("job", "data", "eval")))
        evaluate = get_value(job, ("job", "evaluate"))
        if isinstance(evaluate, dict) and _is_evaluated_centrally(job):
            job["job"]["evaluate"] = {key: value for key, value in evaluate.items() if key not in ("tasks", "engine")}

        return self._filter(allowlist.FEDERATION, job, "")

    def check_overrides(self, overrides: object) -> None:
        """Checks the keys and the values with which a plan changes the training job."""
        if not isinstance(overrides, Mapping):
            raise self._refuse("plan", "is not a mapping of overrides")

        for key, value in overrides.items():
            if key not in PLANNED_KEYS:
                raise self._refuse("plan", f"sets {_quote(key)}, which no plan may set")

            section, name = key.split(".")
            fields = {"name": "lora", name: value} if section == "adapter" else {name: value}
            self._filter(allowlist.TRAINING, {section: fields}, "job")

    def filter_adapter_config(self, config: object) -> dict[str, Any]:
        """The PEFT config of a plain LoRA adapter, with the layers, ranks and scales of `config`."""
        if not isinstance(config, dict):
            raise self._refuse("request.config", "is not a PEFT config")

        known = {key: value for key, value in config.items() if key in allowlist.ADAPTER_CONFIG}
        checked = self._filter(allowlist.ADAPTER_CONFIG, known, "request.config")
        return {**checked, "peft_type": "LORA", "task_type": "CAUSAL_LM", "inference_mode": True}

    def _filter(self, rule: Rule, value: object, field: str) -> Any:
        """`value` as the site decodes it."""
        if value is None:
            return None

        match rule:
            case Replaced():
                return rule.value if value else value
            case Consent():
                self._check_consent(rule, value, field)
            case OnlyIfListed():
                if field not in self._agrees["fields"]:
                    raise self._refuse(field, "is set, and is not in `agrees.fields`", setting="fields")
                return self._filter(rule.rule, value, field)
            case Simple():
                self._check_simple(rule, value, field)
            case _ if isinstance(value, list):
                return [self._filter(rule, item, field) for item in value]
            case Implementations():
                return self._filter_component(rule, value, field)
            case _:
                return self._filter_section(rule, value, field)
        return value

    def _filter_section(self, rules: Mapping[str, Rule], section: object, field: str) -> dict[str, Any]:
        if not isinstance(section, dict):
            raise self._refuse(field, "is not a mapping")

        kept = {}
        for name, value in section.items():
            if name not in rules:
                found = f"has the key {_quote(name)}, which a server may not set"
                raise PolicyError(self._describe_place(field), found, code="unknown_field", field=field)
            if rules[name] is not Simple.UNUSED:
                kept[name] = self._filter(rules[name], value, f"{field}.{name}".removeprefix("."))
        return kept

    def _filter_component(self, rule: Implementations, value: object, field: str) -> Any:
        fields = {"name": value} if isinstance(value, str) else value
        name = fields.get("name", rule.default) if isinstance(fields, dict) else None
        if not isinstance(name, str):
            raise self._refuse(field, f"names no {rule.kind.label}")

        if name not in rule.kind.names():
            if name not in self._agrees["plugins"]:
                found = f"{_quote(name)} is a plug-in, which is not allowed outside `agrees.plugins`"
                raise self._refuse(field, found, setting="plugins")
            return value  # only its class knows its fields; the policy checks their paths after decoding

        own_rule = rule.rules.get(name, Simple.REFUSED)
        if not isinstance(own_rule, Mapping):
            raise self._refuse(field, f"is the {rule.kind.label} `{name}`, which no site runs")
        return self._filter_section({"name": Simple.PLAIN, **own_rule}, fields, field)

    def _check_consent(self, rule: Consent, value: object, field: str) -> None:
        for item in _as_list(value):
            if not isinstance(item, str):
                raise self._refuse(field, "is not text")
            if item not in self._agrees[rule.setting] and not rule.is_built_in(item):
                found = f"{_quote(item)} is not in `agrees.{rule.setting}`"
                raise self._refuse(field, found, setting=rule.setting)

    def _check_simple(self, rule: Simple, value: object, field: str) -> None:
        if rule is Simple.REFUSED:
            if value:
                raise self._refuse(field, "is set, which no site allows")
        elif rule in (Simple.OPTIONS, Simple.VARIABLES):
            texts = _list_texts(value)
            if rule is Simple.VARIABLES:
                texts = [text for text in texts if not WORD.fullmatch(text)]
            if texts and field not in self._agrees["fields"]:
                found = f"holds the text {_quote(texts[0])}, and is not in `agrees.fields`"
                raise self._refuse(field, found, setting="fields")
        elif any(isinstance(item, dict | list) for item in _as_list(value)):
            raise self._refuse(field, "holds a section instead of a value")

    def _refuse(self, field: str, found: str, *, setting: str = "") -> PolicyError:
        return PolicyError(self._describe_place(field), found, field=field, setting=setting)

    def _describe_place(self, field: str) -> str:
        return f"site `{self._site}`: {field or 'the federation'}"


def _as_list(value: object) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _list_texts(value: object) -> list[str]:
    """The values at any depth of `value` that are text."""
    if isinstance(value, str):
        return [value]
    if isinstance(value, dict):
        return _list_texts(list(value.values()))
    if isinstance(value, list | tuple):
        return [text for item in value for text in _list_texts(item)]
    return []


def _quote(text: object) -> str:
    """A server's text for the site's log: on one line, and cut in the middle if it is long."""
    line = repr(str(text))[1:-1]
    if len(line) > 2 * MAX_QUOTED_CHARS:
        line = f"{line[:MAX_QUOTED_CHARS]}...{line[-MAX_QUOTED_CHARS:]}"
    return f"`{line}`"
