"""From what a job calls a model to a folder on this machine: catalogue name, folder, `.gguf` file, wheel, artifact, or
Hub id.

Digest: over the weights' files, so that a run knows whether its base changed.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from filelock import FileLock
from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError
from safetensors import SafetensorError, safe_open

from lmray.artifacts.artifact import Artifact, Artifacts
from lmray.config.paths import BESIDE
from lmray.config.places import cache_root
from lmray.errors import ArtifactError
from lmray.models.builtin import CATALOGUE, CatalogueModel
from lmray.models.chat import AS_IT_IS, Chat
from lmray.models.loading.chat_folder import chat_folder
from lmray.models.loading.gguf import convert_gguf
from lmray.models.loading.hub_models import HubModel, download_model, list_shards
from lmray.models.loading.load import has_template
from lmray.models.loading.merge_to_disk import changes_tied_ends, write_merged
from lmray.models.rope import RopeScaling
from lmray.models.spec import ModelSpec
from lmray.storage.files import build_once, sha256_file, sha256_json, write_atomic
from lmray.storage.store import open_store
from lmray.storage.wheels import wheel_folder

WEIGHTS = (".gguf", ".safetensors")
PICKLES = ("*.bin", "*.pt", "*.pth", "*.pkl", "*.ckpt")
CONVERTED, MERGED = "converted-2", "merged-1"
"""Folders of converted and of merged models; a new number where the conversion or the merging changes."""
MERGED_APART = "merged-2"
"""In the digest of a merged model whose embedding and head were one and are two, for earlier ones are other models."""
ARTIFACT = "artifact:"
"""What a source begins with that is kept in the store."""
NUM_HASHERS = 4
"""Files that are hashed at a time."""


@dataclass(frozen=True)
class FoundModel:
    """A model on this machine."""

    source: str
    """As the job says it; of an artifact with its version, whatever a stage holds later."""
    revision: str | None
    """Of a Hub model, its commit."""
    folder: Path
    """Holds `config.json`, safetensors weights and the tokenizer. A Hub model's weights may be missing until
    `lmray.models.loading.hub_models.fetch_weights` is called, as `load_model` does."""
    digest: str
    """Of the weights: equal digests mean equal base models."""
    parents: tuple[str, ...] = ()
    """`NAME@VERSION` of the artifact it is, or was merged from."""
    chat: Chat = AS_IT_IS
    """How it is asked, where that is not as its source says."""
    token_ids: tuple[int, ...] = ()
    """Of tokens whose rows in embedding and head are to be trained."""
    origin: Path | None = None
    """Where it lies as its source says, if that is not `folder`."""

    def asked(self, chat: Chat, *, trust_remote_code: bool = False) -> FoundModel:
        """The same weights to be asked as `chat` says. Raises what `chat_folder` raises."""
        if not chat:
            return self
        made = chat_folder(self.folder, chat, digest=self.digest, trust_remote_code=trust_remote_code)
        return replace(
            self, folder=made.folder, chat=made.chat, token_ids=made.token_ids, origin=self.origin or self.folder
        )


class HasModel(Protocol):
    """What of a job says which model it is about."""

    @property
    def model(self) -> ModelSpec: ...

    @property
    def storage(self) -> str | None: ...


def model_of(job: HasModel, adapters: Iterable[str] = ()) -> FoundModel:
    """The model that `job` names, to be asked as it says. Where neither it nor the model says how, as all of `adapters`
    (`NAME`, `NAME@STAGE`, `NAME@VERSION`) learned. A Hub model's weights are downloaded when they are loaded. Raises
    what `find_model` raises, and ConfigError for a template that the model cannot be asked with."""
    spec, trust_remote_code = job.model, job.model.trust_remote_code
    found = find_model(
        spec.source, spec.revision, storage=job.storage, trust_remote_code=trust_remote_code, weights=False
    )
    chat = spec.chat
    if not chat.record():
        learned = _learned(found, adapters, job.storage, trust_remote_code=trust_remote_code)
        chat = replace(learned, split_special_tokens=spec.split_special_tokens)
    return found.asked(chat, trust_remote_code=trust_remote_code)


def _learned(found: FoundModel, adapters: Iterable[str], storage: str | None, *, trust_remote_code: bool) -> Chat:
    named = [one for one in adapters if not _is_path(one)]
    if not named or has_template(found.folder, trust_remote_code=trust_remote_code):
        return AS_IT_IS
    kept, chats = Artifacts(open_store(storage)), set[Chat]()
    for one in named:
        with suppress(ArtifactError):  # what is wrong with it is told by who asks for it
            artifact = kept.find(one)
            chats |= {Chat.of(artifact.base)} if artifact.base.get("digest") == found.digest else set()
    return chats.pop() if len(chats) == 1 else AS_IT_IS


def find_model(
    source: str,
    revision: str | None = None,
    *,
    storage: str | None = None,
    trust_remote_code: bool = False,
    weights: bool = True,
) -> FoundModel:
    """The model that `source` names, downloaded and converted where needed; artifacts are looked up in the store at
    `storage` (a job's field of that name). Without `weights`, those of a Hub model are not downloaded yet.

    Raises ArtifactError: unknown and no network, corrupted, pickled, or a folder that holds no model; it names
    alternatives.
    """
    kept = source.startswith(ARTIFACT)
    local = source in CATALOGUE or source.startswith("pypi:") or _is_path(source)
    if (kept or local) and revision is not None:
        hint = "leave `model.revision` out; versions are written `pypi:PACKAGE==VERSION` and `artifact:NAME@VERSION`"
        raise ArtifactError(f"model `{source}`", f"has no revision `{revision}`: it is no Hub id", hint=hint)
    if kept:
        return _from_store(Artifacts(open_store(storage)), source, trust_remote_code=trust_remote_code)
    if source in CATALOGUE:
        folder = _from_catalogue(CATALOGUE[source])
    elif source.startswith("pypi:"):
        folder = _from_wheel(source)
    elif _is_path(source):
        source = str(Path(source).expanduser().absolute())  # artifacts remember it, and are used from elsewhere
        folder = _from_path(Path(source))
    else:
        model = _from_hub(source, revision, code=trust_remote_code, weights=weights)
        absent = {name: digest for name, digest in model.skipped.items() if not (model.folder / name).is_file()}
        digest = _weights_digest(model.folder, absent | model.digests)
        return FoundModel(source, model.commit or revision, model.folder, digest)
    return FoundModel(source, revision, folder, _weights_digest(folder))


def _is_path(source: str) -> bool:
    return Path(source).expanduser().exists() or source.startswith(("/", "./", "../", "~"))


def find_base(kept: Artifacts, artifact: Artifact, *, trust_remote_code: bool = False) -> FoundModel:
    """The model that `artifact` was trained from, to be asked as it learned; a Hub model's weights are downloaded
    when they are loaded. Raises ArtifactError where it is another now."""
    base, storage = artifact.base, kept.store.place
    found = find_model(
        base["source"], base.get("revision"), storage=storage, trust_remote_code=trust_remote_code, weights=False
    )
    if found.digest != base["digest"]:
        allowed = f"{base['digest'][:12]}, the base of artifact `{artifact.ref}`"
        raise ArtifactError(f"model `{base['source']}`", f"has digest {found.digest[:12]}", allowed=allowed)
    return found.asked(Chat.of(base), trust_remote_code=trust_remote_code)


def _from_store(kept: Artifacts, source: str, *, trust_remote_code: bool) -> FoundModel:
    """A whole model as it is kept; an adapter merged into its base, once.

    The digest of what is merged is made of what it is merged from: machines round differently.
    """
    artifact = kept.find(source.removeprefix(ARTIFACT))
    pinned = f"{ARTIFACT}{artifact.ref}"
    if artifact.kind == "model":
        folder = kept.checkout(artifact)
        verified = {name: facts["sha256"] for name, facts in artifact.files.items() if "/" not in name}
        known = {name: digest for name, digest in verified.items() if name.endswith(".safetensors")}
        return FoundModel(pinned, None, folder, _weights_digest(folder, known), (artifact.ref,))
    base = find_base(kept, artifact, trust_remote_code=trust_remote_code)
    adapter, scaling = kept.checkout(artifact), RopeScaling.of(artifact.base)
    how = MERGED_APART if changes_tied_ends(base.folder, adapter) else MERGED
    digest = sha256_json([how, base.digest, artifact.files])
    folder = build_once(
        cache_root() / "models" / MERGED / digest,
        lambda scratch: write_merged(
            base.folder, adapter, scratch, rope_scaling=scaling, trust_remote_code=trust_remote_code
        ),
    )
    return FoundModel(pinned, None, folder, digest, (artifact.ref,))


def _from_path(path: Path) -> Path:
    if path.suffix != ".gguf" or path.is_dir():
        return path
    if not path.is_file():
        raise ArtifactError(f"model `{path}`", "no such file")
    return _converted(path, f"gguf-2-{_hash_files([path])[path.name][:16]}")


def _from_wheel(source: str) -> Path:
    """The model in a wheel: the file or folder that is named, else the only one there is."""
    package, _, member = source.removeprefix("pypi:").partition("/")
    wheel = wheel_folder(package)
    if member:
        path = (wheel / member).resolve()
        found = [path] if path.is_relative_to(wheel.resolve()) and path.exists() else []
    else:
        found = [*wheel.rglob("*.gguf"), *(path.parent for path in wheel.rglob("config.json"))]
    if len(found) != 1:
        there = sorted(path.relative_to(wheel).as_posix() for path in wheel.rglob("*") if path.suffix in WEIGHTS)
        what = f"the wheel has no `{member}`" if member else f"the wheel holds {len(found)} models"
        hint = f"write `pypi:{package}/PATH` with one of these"
        raise ArtifactError(f"model `{source}`", what, allowed=", ".join(there[:8]) or "nothing", hint=hint)
    return _from_path(found[0])


def _converted(gguf: Path, name: str) -> Path:
    """The GGUF file as a folder in the cache, under `name`."""
    folder = cache_root() / "models" / CONVERTED / name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(folder.with_name(f".{name}.lock")):
        if not (folder / "config.json").is_file():
            try:
                convert_gguf(gguf, folder)
            except Exception as error:  # whatever a spoilt file leads the libraries to
                reason = (str(error).strip().splitlines() or [type(error).__name__])[0][:160]
                hint = "download it again, or use the model's safetensors"
                raise ArtifactError(str(gguf), f"cannot be converted: {reason}", hint=hint) from None
    return folder


def _from_catalogue(model: CatalogueModel) -> Path:
    folder = cache_root() / "models" / CONVERTED / model.name
    folder.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(folder.with_name(f".{model.name}.lock")):
        if not (folder / "config.json").is_file():
            gguf = wheel_folder(f"{model.package}=={model.version}") / model.member
            found = sha256_file(gguf) if gguf.is_file() else "nothing"
            if found != model.sha256:
                hint = f"remove {gguf.parent} and run again"
                raise ArtifactError(
                    str(gguf), f"digest {found[:16]} is not the model's", allowed=model.sha256[:16], hint=hint
                )
            convert_gguf(gguf, folder)
    return folder


def _from_hub(source: str, revision: str | None, *, code: bool, weights: bool) -> HubModel:
    alternatives = "a Hub id within reach, a folder, a .gguf file, pypi:PACKAGE or artifact:NAME"
    hint = "check the name; a private model needs `hf auth login`; without a network, use a folder"
    try:
        return download_model(source, revision, code=code, weights=weights)
    except HFValidationError:
        raise ArtifactError(f"model `{source}`", "is no model", allowed=alternatives, hint=hint) from None
    except (LocalEntryNotFoundError, HfHubHTTPError, OSError) as error:
        reason = str(error).strip().splitlines()[0][:160]
        found = f"is no folder in {Path.cwd()} or in {BESIDE}, and cannot be had from the Hub: {reason}"
        raise ArtifactError(f"model `{source}`", found, allowed=alternatives, hint=hint) from None


def _weights_digest(folder: Path, known: Mapping[str, str] | None = None) -> str:
    """`known`: by name, digests of weight files that need no hashing, and need not be downloaded."""
    weights, known = sorted(folder.glob("*.safetensors")), known or {}
    names = {path.name for path in weights} | (known.keys() & set(list_shards(folder)))
    pickles = sorted(path.name for pattern in PICKLES for path in folder.glob(pattern))
    if pickles and not names:
        hint = (
            "a pickle can run code while it is read; where you trust it, convert it once: "
            "`AutoModelForCausalLM.from_pretrained(FOLDER).save_pretrained(NEW_FOLDER)`"
        )
        found = f"holds pickled weights: {', '.join(pickles[:3])}"
        raise ArtifactError(f"model folder {folder}", found, allowed="*.safetensors", hint=hint)
    if not (folder / "config.json").is_file() or not names:
        found = ", ".join(sorted(path.name for path in folder.glob("*"))[:6]) if folder.is_dir() else "nothing"
        allowed = "a folder with config.json, *.safetensors and a tokenizer"
        raise ArtifactError(f"model folder {folder}", f"holds no model, found {found or 'nothing'}", allowed=allowed)
    _check_complete(folder, names)
    for path in weights:
        check_readable(path)
    digests = {**known, **_hash_files([path for path in weights if path.name not in known])}
    return sha256_json([digests[name] for name in sorted(digests)])


def _check_complete(folder: Path, names: set[str]) -> None:
    """Every shard that the index names is there."""
    index = folder / "model.safetensors.index.json"
    if not index.is_file():
        return
    try:
        shards = set(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
    except (ValueError, KeyError, TypeError, AttributeError):
        raise ArtifactError(str(index), "is no index of weights", hint="download the model again") from None
    missing = sorted(shards - names)
    if missing:
        found = f"lacks {len(missing)} of {len(shards)} files of weights: {', '.join(missing[:3])}"
        raise ArtifactError(f"model folder {folder}", found, hint="download the model again")


def check_readable(path: Path) -> None:
    """Raises ArtifactError where the header of `path` does not describe the whole file: a download that broke off is
    found without a worker."""
    try:
        with safe_open(path, framework="pt"):
            pass
    except (SafetensorError, OSError) as error:
        raise ArtifactError(
            str(path), f"is no whole safetensors file: {error}", hint="download or convert it again"
        ) from None


def _hash_files(paths: list[Path]) -> dict[str, str]:
    """SHA-256 by file name, cached by path, size and mtime: the processes of a machine read each file once in all."""
    if not paths:
        return {}
    keys = {path: f"{path.resolve()} {path.stat().st_size} {path.stat().st_mtime_ns}" for path in paths}
    memory = cache_root() / "digests.json"
    memory.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(memory.with_name(".digests.lock")):
        known = json.loads(memory.read_text(encoding="utf-8")) if memory.is_file() else {}
        new, pool = [path for path in paths if keys[path] not in known], ThreadPoolExecutor(NUM_HASHERS)
        try:
            for path, digest in zip(new, pool.map(sha256_file, new), strict=True):
                known[keys[path]] = digest
                write_atomic(memory, json.dumps(known, ensure_ascii=False))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
    return {path.name: known[key] for path, key in keys.items()}
