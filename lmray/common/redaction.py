"""Redaction: replaces credentials in what lmray shows or records.

`redact` is for free text, such as a log. `redact_urls` is its part for records and reports, whose names and paths must
stay as they are even if they look like a token. Neither is for users' rows and completions, nor for what is hashed.
"""

from __future__ import annotations

import html
import json
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, TypeVar, cast

T = TypeVar("T")
REDACTED = "[redacted]"
MIN_SECRET_CHARS = 8
"""A shorter value, such as `1` or `token`, is a setting."""
MAX_SECRET_FILE_BYTES = 4096
SECRET_VARIABLE = re.compile(
    r"SECRET|PASSW(OR)?D|PASSPHRASE|CREDENTIAL|AUTHORIZATION|COOKIE|WEBHOOK|CONN(ECTION)?_?STR"
    r"|(KEY|TOKEN)($|_)|(^|_)(PASS|PAT|DSN|SAS|HEADERS)($|_)|_PWD$|(^|_)AUTH$",
    re.IGNORECASE,
)
SECRET_SETTING = r"(api|access|secret)[_-]?key|secret|password|authorization|(access|api|auth|hf)[_-]token"
"""How a secret's name ends in the settings of a plug-in or an engine. lmray's own fields take secrets from files."""
_SECRET_NAME = re.compile(rf"(?:{SECRET_SETTING}|^token)$", re.IGNORECASE)
_SECRET_PARAMETER = (
    r"[\w.-]{0,40}(?:token|key|signature|sig|secret|passw(?:or)?d|credentials?|auth|authorization|jwt|hmac"
    r"|access_?(?:key_?)?id)_{0,2}|code|pass|pwd|sas"
)
_END_OF_URL = r"\s\"<>`\\"
_END_OF_VALUE = rf"{_END_OF_URL}&'"
URL_PATTERNS = (
    # A web URL's user may be a token, and its password may have an `@`. pip expands `${NAME}`.
    re.compile(rf"(https?://)(?!\$\{{\w+\}}@)[^{_END_OF_URL}/?#]+(?=@)", re.IGNORECASE),
    # Of any other URL, only the password is secret: the user is `git`, or a container of Azure.
    re.compile(rf"(://[^{_END_OF_URL}/:]{{0,200}}:)[^{_END_OF_URL}/]+(?=@)"),
    # A password in Base64, such as a secret key of AWS, is often pasted with its slashes. Digits alone are a port.
    re.compile(r"(://[\w.%+-]{1,200}:)(?!\d*/)[\w%+/=-]+(?=@)"),
    # A query parameter, also as HTML and JSON escape it. The row number of `URL:12` and punctuation stay.
    re.compile(
        rf"((?:[?&;]|&amp;|\\u0026)(?:{_SECRET_PARAMETER})=)[^{_END_OF_VALUE}]+?"
        rf"(?=(?::\d{{1,9}})?[:;,.)]{{0,2}}(?:[{_END_OF_VALUE}]|$))",
        re.IGNORECASE,
    ),
)
SECRET_PATTERNS = (
    *URL_PATTERNS,
    re.compile(r"((?:AccountKey|SharedAccessKey|password|api-key)=)[^\s;,&\"']+", re.IGNORECASE),
    re.compile(r"\b()(?:gh[pousr]_|github_pat_|glpat-)[\w-]{20,}"),
    re.compile(r"(\bBearer\s+)[\w.~+/=-]{8,}"),
    re.compile(r"\b()(?:hf_[A-Za-z0-9]{30,}|lmray_[0-9a-f]{32,}|sk-[\w-]{20,})"),
)
"""Each matches a secret, behind a first group that stays."""


def redact(text: str, variables: Mapping[str, str] = os.environ) -> str:
    """`text` without the secrets among the environment's `variables`, and without what looks like a credential."""
    for secret in sorted(_list_secrets(variables), key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    for pattern in SECRET_PATTERNS:
        text = pattern.sub(rf"\1{REDACTED}", text)
    return text


def redact_urls(value: T) -> T:
    """A copy of `value`, a text or a tree of JSON types, without the credentials of the URLs in it."""
    if isinstance(value, Mapping):
        return cast(T, {redact_urls(key): redact_urls(item) for key, item in value.items()})
    if isinstance(value, list):
        return cast(T, [redact_urls(item) for item in value])
    if isinstance(value, tuple):
        return cast(T, tuple(redact_urls(item) for item in value))
    if not isinstance(value, str) or ("://" not in value and "?" not in value):
        return value

    text: str = value
    for pattern in URL_PATTERNS:
        text = pattern.sub(rf"\1{REDACTED}", text)
    return cast(T, text)


def redact_settings(value: Any) -> Any:
    """A copy of `value`, a tree of JSON types, for display: without what `redact` removes from its texts, and without
    the values of settings and options whose names mark a secret."""
    if isinstance(value, Mapping):
        return {
            key: REDACTED if item and _is_secret_name(key) else redact_settings(item) for key, item in value.items()
        }
    if isinstance(value, list):
        items = [redact_settings(item) for item in value]
        for index, option in enumerate(value[:-1]):
            is_named = str(option).startswith("--") and _is_secret_name(option)
            if is_named or option == "-hft":  # that is llama.cpp's short form of `--hf-token`
                items[index + 1] = REDACTED
        return items
    if not isinstance(value, str):
        return value

    if value.startswith("{"):  # an engine's option may hold settings as JSON
        with suppress(ValueError):
            settings = json.loads(value)
            redacted = redact_settings(settings)
            return value if redacted == settings else json.dumps(redacted, ensure_ascii=False)

    name, equals, _ = value.partition("=")
    return f"{redact(name)}={REDACTED}" if equals and _is_secret_name(name) else redact(value)


def _is_secret_name(name: object) -> bool:
    return _SECRET_NAME.search(str(name)) is not None


def redact_job_urls(page: str, job: str) -> str:
    """The HTML `page` without the credentials that the job file `job` has in its URLs. URLs in users' rows stay."""

    def replace(match: re.Match[str]) -> str:
        return match[1] + REDACTED if html.unescape(match[0]) in job else match[0]

    for pattern in URL_PATTERNS:
        page = pattern.sub(replace, page)
    return page


def list_header_secrets(values: Iterable[str]) -> list[str]:
    """What to hide of headers with `values`. A secret may stand alone, without `Bearer` or its cookie's name."""
    secrets = []
    for value in values:
        secrets += [value, *value.replace("=", " ").replace(";", " ").split()]
    return [secret for secret in secrets if len(secret) >= MIN_SECRET_CHARS]


def names_file(variable: str) -> bool:
    """Whether the environment variable of this name holds the path of a file."""
    return variable.endswith(("_PATH", "_FILE"))


def _list_secrets(variables: Mapping[str, str]) -> list[str]:
    secrets = []
    for name, value in list(variables.items()):
        if SECRET_VARIABLE.search(name) is None:
            continue
        if not names_file(name):
            # Of a list such as `a=1;b=2`, a log may have a single value.
            secrets += [value, *(part.partition("=")[2] for part in re.split(r"[;,]", value))]
        elif os.path.isfile(value):
            with suppress(OSError), open(value, "rb") as file:
                secrets.append(file.read(MAX_SECRET_FILE_BYTES).decode(errors="replace").strip())
    return [secret for secret in secrets if len(secret) >= MIN_SECRET_CHARS]
