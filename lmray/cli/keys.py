"""`lmray keys`: creates, lists and revokes the API keys of endpoints."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lmray.cli.artifacts import StoreOption
from lmray.cli.output import AsJson, emit, format_table, print_stderr
from lmray.cli.remote import StoreAddress, call_on_cluster, check_cluster_path
from lmray.cli.targets import print_store
from lmray.common.units import parse_seconds
from lmray.errors import ConfigError, did_you_mean

if TYPE_CHECKING:
    from lmray.serve.key_store import KeyStore, StoredKey
    from lmray.store.storage.store import Store

app = typer.Typer(help="API keys of endpoints: create, list and revoke them.", no_args_is_help=True)
EXPIRY_FORMATS = "a duration like 30m, 12h, 90d; 2027-01-31, the end of that day; 2027-01-31T14:00. UTC by default"
RATE_LIMITS = ("requests_per_minute", "max_concurrent_requests", "tokens_per_minute", "tokens_per_day")
KeyName = Annotated[str, typer.Argument(metavar="NAME", help="The key's name in logs, metrics and the audit log.")]
Count = int | None


@app.command()
def create(
    name: KeyName,
    endpoint: Annotated[str, typer.Option(help="The endpoint that the key opens: the `name` of its job.")],
    *,
    team: Annotated[
        str | None, typer.Option(help="The team whose files, jobs and models it shares. Default: NAME.")
    ] = None,
    models: Annotated[
        list[str] | None,
        typer.Option("--model", help="A base model or adapter that it may use. May be repeated. Default: all."),
    ] = None,
    requests_per_minute: Annotated[Count, typer.Option(min=1, help="Rate limit on requests.")] = None,
    max_concurrent_requests: Annotated[Count, typer.Option(min=1, help="Limit on running requests.")] = None,
    tokens_per_minute: Annotated[Count, typer.Option(min=1, help="Limit on prompt plus completion tokens.")] = None,
    tokens_per_day: Annotated[Count, typer.Option(min=1, help="The same, for 24 hours.")] = None,
    metrics: Annotated[bool, typer.Option("--metrics", help="It may read /metrics and /load.")] = False,
    training: Annotated[
        bool, typer.Option("--training", help="It may upload files, and create fine-tuning jobs and batches.")
    ] = False,
    max_active_jobs: Annotated[
        Count, typer.Option(min=1, help="Quota on its team's unfinished jobs. Implies --training.")
    ] = None,
    max_stored_bytes: Annotated[
        Count, typer.Option(min=1, help="Quota on the size of its team's files. Implies --training.")
    ] = None,
    admin: Annotated[
        bool, typer.Option("--admin", help="A key for /admin and the console's views of the store, not for the API.")
    ] = False,
    expires: Annotated[str | None, typer.Option(metavar="TIME", help=f"When it ends: {EXPIRY_FORMATS}.")] = None,
    sha256: Annotated[
        str | None, typer.Option(metavar="HASH", help="Add a key that exists already, by its SHA-256 in hexadecimal.")
    ] = None,
    store: StoreOption = None,
    address: StoreAddress = None,
    as_json: AsJson = False,
) -> None:
    """Create a key and print it, this one time: the store gets only its hash, and so does the cluster at --address.

    From its first key on, an endpoint refuses requests without one. Example: lmray keys create app --endpoint faq
    """
    from lmray.config import Document, decode
    from lmray.serve.key_store import StoredKey, generate_secret
    from lmray.serve.keys import hash_key

    secret = None
    if sha256 is None:
        secret = generate_secret()
        sha256 = hash_key(secret)

    quotas = _drop_unset({"max_active_jobs": max_active_jobs, "max_stored_bytes": max_stored_bytes})
    settings = {
        "team": team,
        "models": models,
        "requests_per_minute": requests_per_minute,
        "max_concurrent_requests": max_concurrent_requests,
        "tokens_per_minute": tokens_per_minute,
        "tokens_per_day": tokens_per_day,
        "metrics": metrics,
        "training": quotas or training,
    }
    settings = _drop_unset(settings)
    if admin and settings:
        hint = "leave that out, or create a second key without --admin"
        raise ConfigError("--admin", f"takes no {', '.join(settings)}: an admin key does not use the API", hint=hint)

    now = datetime.now(UTC)
    tree = {"name": name, "sha256": _parse_hash(sha256), "admin": admin, "created": now, **settings}
    if expires is not None:
        tree["expires"] = _parse_expiry(expires, now)
    key = decode(StoredKey, Document("lmray keys create", tree))
    endpoint = _parse_endpoint(endpoint)

    if address is None:
        created = _add_key(key, endpoint, store)
    else:
        created = _add_key_on_cluster(key, endpoint, store, address)
    if secret is not None:
        print_stderr("the key is shown only now; keep it out of folders that `ray job submit --working-dir` uploads")
    emit({**created, "key": secret}, secret or "created", as_json=as_json)


@app.command("list")
def list_(
    endpoint: Annotated[str | None, typer.Option(help="Only the keys of this endpoint.")] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """List the keys with their limits, also the revoked and expired ones. Keys in files are not among them."""
    from lmray.serve.key_store import KeyStore, list_key_stores
    from lmray.store.storage.store import open_store

    opened = open_store(store)
    key_stores = list_key_stores(opened) if endpoint is None else [KeyStore(opened, _parse_endpoint(endpoint))]
    keys = [(one.endpoint, key) for one in key_stores for key in one.read()]

    text = f"no keys in {opened.location}"
    if keys:
        head = ("endpoint", "name", "status", "team", "created", "expires", "settings")
        text = format_table(head, [_format_row(*item) for item in keys])
    elif as_json:
        print_store(store)
    emit({"keys": [_describe(*item) for item in keys]}, text, as_json=as_json)


@app.command()
def revoke(
    name: KeyName,
    endpoint: Annotated[str | None, typer.Option(help="Its endpoint. Default: the only one with such a key.")] = None,
    store: StoreOption = None,
    as_json: AsJson = False,
) -> None:
    """Revoke a key. Gateways refuse it within ten seconds; its running requests and jobs go on."""
    from lmray.serve.key_store import KeyStore
    from lmray.store.storage.store import open_store

    opened = open_store(store)
    key_store = _find_key_store(opened, name) if endpoint is None else KeyStore(opened, _parse_endpoint(endpoint))
    key = key_store.revoke(name)

    if key_store.is_followed():
        print_stderr(f"the endpoint `{key_store.endpoint}` refuses the key `{name}` within ten seconds")
    else:
        print_stderr(f"warning: no endpoint `{key_store.endpoint}` has run on {opened.location} yet")
    emit(_describe(key_store.endpoint, key), "revoked", as_json=as_json)


def _add_key(key: StoredKey, endpoint: str, location: str | None) -> dict[str, Any]:
    """Adds `key` to the store, says what that means for the endpoint, and returns the key's description."""
    from lmray.serve.key_store import KeyStore, list_key_stores
    from lmray.serve.keys import LOCAL_TEAM
    from lmray.store.storage.store import open_store
    from lmray.teams.records import list_teams

    store = open_store(location)
    key_store = KeyStore(store, endpoint)
    # Whatever can fail comes first: once the key is stored, its user must get to see it.
    is_first = key_store.stamp() is None
    if key_store.is_followed():
        note = f"the endpoint `{endpoint}` accepts the key `{key.name}` within ten seconds"
        if is_first:
            note += ", and from then on refuses requests without a key"
    else:
        known = [one.endpoint for one in list_key_stores(store) if one.is_followed()]
        hint = did_you_mean(endpoint, known)
        hint = hint or "if it runs already, give its --store or --address"
        note = (
            f"warning: no endpoint `{endpoint}` has run on {store.location} yet, so the key protects nothing until one "
            f"starts there\n  hint: {hint}"
        )

    if key.training is not None and key.team != LOCAL_TEAM and LOCAL_TEAM in list_teams(store, endpoint):
        note += f"\nnote: the files and models that were made without keys need a key with `--team {LOCAL_TEAM}`"

    key_store.add(key)
    print_stderr(note)
    print_stderr(
        "note: set `http.require_api_key: true` in the endpoint's job, so that an empty store does not start it "
        "without its keys"
    )
    return _describe(endpoint, key)


def _add_key_on_cluster(key: StoredKey, endpoint: str, location: str | None, address: str) -> dict[str, Any]:
    """Runs this command there with the key's hash: Ray keeps a job's command line and output for all to see."""
    options = [f"--endpoint={endpoint}", f"--sha256={key.sha256}", *_format_options(key)]
    if "team" in key.model_fields_set:
        options.append(f"--team={key.team}")
    if key.expires is not None:
        options.append(f"--expires={key.expires.isoformat()}")
    if location is not None:
        check_cluster_path("--store", location)
        options.append(f"--store={location}")
    return json.loads(call_on_cluster(["keys", "create", *options, "--json", "--", key.name], address))


def _find_key_store(store: Store, name: str) -> KeyStore:
    """The stored keys of the only endpoint that has a key called `name`. Raises ConfigError."""
    from lmray.serve.key_store import list_key_stores

    names = {one: {key.name for key in one.read()} for one in list_key_stores(store)}
    matches = [one for one in names if name in names[one]]
    if not matches:
        hint = did_you_mean(name, set[str]().union(*names.values()))
        hint = hint or "`lmray keys list` shows them; to revoke a file's key, edit the file"
        raise ConfigError(f"key `{name}`", f"is not in {store.location}", hint=hint)
    if len(matches) > 1:
        found = f"is the name of a key of each of {', '.join(one.endpoint for one in matches)}"
        raise ConfigError(f"key `{name}`", found, hint=f"lmray keys revoke {name} --endpoint {matches[0].endpoint}")
    return matches[0]


def _drop_unset(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value}


def _parse_endpoint(text: str) -> str:
    """The name as a job would have it; it becomes part of a path."""
    from lmray.config import validate_name

    try:
        return validate_name(text)
    except ValueError:
        raise ConfigError("--endpoint", f"`{text}` is not a name", allowed="the `name` of a serve job") from None


def _parse_hash(text: str) -> str:
    if not re.fullmatch(r"[0-9a-fA-F]{64}", text):  # the error does not quote it: it may be the key itself
        hint = 'printf %s "$KEY" | sha256sum | cut -c -64'
        raise ConfigError("--sha256", "is not a hash", allowed="64 hexadecimal digits", hint=hint)
    return text.lower()


def _parse_expiry(text: str, now: datetime) -> datetime:
    try:
        moment = _parse_time(text, now)
    except (ValueError, OverflowError):
        raise ConfigError("--expires", f"`{text}` is not a time", allowed=EXPIRY_FORMATS) from None
    if moment <= now:
        raise ConfigError("--expires", f"`{text}` is not in the future", allowed=EXPIRY_FORMATS)
    return moment


def _parse_time(text: str, now: datetime) -> datetime:
    if (duration_s := parse_seconds(text)) is not None:
        return now + timedelta(seconds=duration_s)

    moment = datetime.fromisoformat(text)
    if len(text) <= len("2027-01-31"):
        moment += timedelta(days=1)
    if moment.tzinfo is None:
        return moment.replace(tzinfo=UTC)
    return moment.astimezone(UTC)


def _describe(endpoint: str, key: StoredKey) -> dict[str, Any]:
    """The key for `--json`, without its hash: that of a weak key, added with --sha256, would give it away."""
    fields = key.model_dump(mode="json", exclude={"sha256"})
    return {"endpoint": endpoint, **fields, "status": key.get_status(datetime.now(UTC))}


def _format_row(endpoint: str, key: StoredKey) -> tuple[str, ...]:
    status = key.get_status(datetime.now(UTC))
    team = "-" if key.admin else key.team
    settings = " ".join(option.removeprefix("--") for option in _format_options(key))
    return endpoint, key.name, status, team, _format_time(key.created), _format_time(key.expires), settings or "-"


def _format_time(moment: datetime | None) -> str:
    return "-" if moment is None else moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%MZ")


def _format_options(key: StoredKey) -> list[str]:
    """The options of `create` that give a key these permissions and limits."""
    flags = {"admin": key.admin, "metrics": key.metrics, "training": key.training is not None}
    limits = {name: getattr(key, name) for name in RATE_LIMITS}
    if key.training is not None:
        limits |= key.training.model_dump()

    options = [f"--{name}" for name in _drop_unset(flags)]
    options += [f"--model={model}" for model in key.models]
    options += [f"--{name.replace('_', '-')}={limit}" for name, limit in _drop_unset(limits).items()]
    return options
