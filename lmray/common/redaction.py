"""Redaction: replaces credentials in what lmray shows or records.

`redact` is for free text, such as a log. `redact_urls` is its part for records and reports, whose names and paths must
stay as they are even if they look like a token. Neither is for users' rows and completions, nor for what is hashed.

The URL of a data source may have a secret anywhere, so it is replaced by a short form with its host, a digest and its
file name: `https://host/redacted-0123456789abcdef/rows.jsonl`. `lmray.store.storage.urls` leads back to the whole URL.
The URL of a server, such as `engine.url`, gets that form too, unless its path has only the usual words of an API.
"""

from __future__ import annotations

import hashlib
import html
import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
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
SOURCE_KEYS = ("source", "corpus")
"""The fields of a job that name data."""
SHORT_URL = re.compile(r"[\w+.-]+://[^\s/]*/redacted-(?P<digest>[0-9a-f]{16})(?:/[^\n/?#]+)?")
_DATA_FILE = re.compile(
    r".+\.(?:jsonl?|ndjson|[ct]sv|parquet|arrow|xlsx|te?xt|md)(?:\.(?:gz|bz2|xz|zst))?", re.IGNORECASE
)
_URL_PARTS = re.compile(r"(?P<scheme>[\w+.-]+)://(?P<login>[^/?#]*@)?(?P<host>[^\s/?#]*)(?P<path>[^?#;]*)(?P<rest>.*)")
SERVER_SECTIONS = ("engine", "server", "rewards")
"""The fields of a job below which a `url` names a server."""
# Any other word may be a password.
_PLAIN_PATH = re.compile(r"(?:/+(?:api|openai|inference|chat|completions|score|rewards?|v\d{1,2}(?:alpha|beta)?))*/*")
# In a text, the row number of `URL:12` and punctuation are no part of the URL. In backticks, it may have spaces.
_WEB_URL = re.compile(
    r"(?<=`)https?://[^`\n]+(?=`)"
    rf"|https?://[^{_END_OF_URL}]+?(?=(?::\d{{1,9}})?[:;,.')\]}}]{{0,4}}(?:[{_END_OF_URL}]|$))",
    re.IGNORECASE,
)
# A server's URL in the text of a job file, or in an override.
_URL_FIELD = re.compile(rf"(\burl: [\"']?|\.url=)(https?://[^{_END_OF_URL}',}}]+)")


def shorten_url(source: str) -> str:
    """Returns the short form of a data source. A path, a bucket's URL without credentials, and a URL that has only a
    host and a file name stay as they are."""
    if "://" not in source or SHORT_URL.fullmatch(source):
        return source
    # A password may have slashes, so the parts are taken from what is left without it.
    cleaned = _redact_credentials(source)
    parts = _URL_PARTS.match(re.split(r"::(?=[\w+.-]+://)", cleaned)[-1])  # fsspec chains URLs, as in `zip://a::URL`
    if parts is None:
        return source

    folder, _, name = re.sub("%2[Ff]", "/", parts["path"]).rpartition("/")  # Firebase escapes a file's folders
    if not _DATA_FILE.fullmatch(name):  # it may be the id of a shared file
        folder = parts["path"].strip("/")
        name = ""
    is_web = parts["scheme"].lower() in ("http", "https", "ftp")
    if cleaned == source and not (is_web and (folder or parts["login"] or parts["rest"])):
        return source

    digest = hashlib.sha256(source.encode(errors="replace")).hexdigest()[:16]
    return f"{parts['scheme']}://{parts['host']}/redacted-{digest}/{name}".rstrip("/")


def shorten_server_url(url: str) -> str:
    """Returns the short form of a server's URL if that may hold a secret: a login, a query, or a path other than the
    usual words of an API, such as `/openai/v1`."""
    parts = _URL_PARTS.fullmatch(url)
    if parts is None or (_PLAIN_PATH.fullmatch(parts["path"]) and not parts["login"] and not parts["rest"]):
        return url
    return shorten_url(url)


def shorten_urls(tree: T, found: dict[str, str] | None = None) -> T:
    """A copy of `tree`, the values of a job, with the short form of each source, of each server's URL that may hold a
    secret, and of each other URL that has credentials. Texts that only contain a URL stay. `found` gains the whole
    URLs, by their short forms."""

    def shorten(key: str, text: str) -> str:
        if "://" not in text or key == "storage":  # the store is where the whole URLs are looked up
            return text
        is_url = _URL_PARTS.match(text) is not None and len(text.split()) == 1
        if _is_source_key(key) or (is_url and _redact_text(text) != text):
            short = shorten_url(text)
        else:
            short = _shorten_if_server(key, text)
        if found is not None and short != text:
            found[short] = text
        return short

    return map_texts(tree, shorten)


def map_texts(tree: T, change: Callable[[str, str], str], key: str = "") -> T:
    """A copy of `tree` with `change(key, text)` for each text. A sweep's choices have the key of their dimension."""
    if isinstance(tree, Mapping):
        return cast(
            T, {name: map_texts(item, change, key if name == "choice" else str(name)) for name, item in tree.items()}
        )
    if isinstance(tree, list):
        return cast(T, [map_texts(item, change, key) for item in tree])
    if isinstance(tree, tuple):
        return cast(T, tuple(map_texts(item, change, key) for item in tree))
    return cast(T, change(key, tree)) if isinstance(tree, str) else tree


def _shorten_if_server(key: str, text: str) -> str:
    """For a text in a job, where every field `url` names a server."""
    return shorten_server_url(text) if key.rpartition(".")[2] == "url" else text


def _shorten_servers(key: object, value: T) -> T:
    """For a value in any record. A bare `url` may be an endpoint's own address, which must stay readable."""
    if any(section in SERVER_SECTIONS for section in str(key).split(".")):
        return map_texts(value, _shorten_if_server, str(key))
    return value


def _is_source_key(key: object) -> bool:
    return str(key).rpartition(".")[2] in SOURCE_KEYS


def _is_web_source(key: object, value: object) -> bool:
    return _is_source_key(key) and isinstance(value, str) and _WEB_URL.search(value) is not None


def _shorten_data_url(match: re.Match[str]) -> str:
    """In a text, a source is known by its file name. Other URLs, such as an endpoint's, must stay readable."""
    parts = _URL_PARTS.match(match[0])
    is_data = parts is not None and _DATA_FILE.fullmatch(parts["path"].rpartition("/")[2])
    return shorten_url(match[0]) if is_data else match[0]


def _redact_credentials(text: str) -> str:
    for pattern in URL_PATTERNS:
        text = pattern.sub(rf"\1{REDACTED}", text)
    return text


def _shorten_in_text(text: str) -> str:
    text = _URL_FIELD.sub(lambda match: match[1] + shorten_server_url(match[2]), text)
    return _WEB_URL.sub(_shorten_data_url, text)


def _redact_text(text: str) -> str:
    return _redact_credentials(_shorten_in_text(text))


def redact(text: str, variables: Mapping[str, str] = os.environ) -> str:
    """`text` without the secrets among the environment's `variables`, and without what looks like a credential."""
    return _redact_secrets(_shorten_in_text(text), variables)


def has_secret(text: str, variables: Mapping[str, str] = os.environ) -> bool:
    """Whether `text` has one of the secrets among `variables`, or what looks like a credential."""
    return _redact_secrets(text, variables) != text


def _redact_secrets(text: str, variables: Mapping[str, str]) -> str:
    for secret in sorted(_list_secrets(variables), key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    for pattern in SECRET_PATTERNS:
        text = pattern.sub(rf"\1{REDACTED}", text)
    return text


def redact_urls(value: T) -> T:
    """A copy of `value`, a text or a tree of JSON types, with short forms of the sources in it, and without the
    credentials of its other URLs."""
    if isinstance(value, Mapping):
        redacted = {}
        for key, item in value.items():
            item = _shorten_servers(key, item)
            redacted[redact_urls(key)] = shorten_url(item) if _is_web_source(key, item) else redact_urls(item)
        return cast(T, redacted)
    if isinstance(value, list):
        return cast(T, [redact_urls(item) for item in value])
    if isinstance(value, tuple):
        return cast(T, tuple(redact_urls(item) for item in value))
    if not isinstance(value, str) or ("://" not in value and "?" not in value):
        return value
    return cast(T, _redact_text(value))


def redact_settings(value: Any) -> Any:
    """A copy of `value`, a tree of JSON types, for display: without what `redact` removes from its texts, and without
    the values of settings and options whose names mark a secret."""
    if isinstance(value, Mapping):
        redacted = {}
        for key, item in value.items():
            item = _shorten_servers(key, item)
            if _is_web_source(key, item):
                redacted[key] = shorten_url(item)
            else:
                redacted[key] = REDACTED if item and _is_secret_name(key) else redact_settings(item)
        return redacted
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

    def shorten(match: re.Match[str]) -> str:
        short = _WEB_URL.sub(_shorten_data_url, html.unescape(match[0]))
        return short if short in sources else match[0]

    # A report has its sources whole, or without the credentials that were recognized when it was written.
    urls = _WEB_URL.finditer(f"{job} {_redact_credentials(job)}")
    sources = set(filter(SHORT_URL.fullmatch, map(_shorten_data_url, urls)))
    page = _WEB_URL.sub(shorten, page)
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
