"""A distillation teacher in the plan: resolved, checked against the student, and sized without loading weights."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lmray.common.units import human_bytes, human_count
from lmray.components.methods.base import TeacherConfig
from lmray.errors import ArtifactError, ConfigError, DataError
from lmray.job import TrainJob
from lmray.models.loading.load import load_config, load_tokenizer
from lmray.models.loading.quantization import check_bitsandbytes, check_not_prequantized
from lmray.models.loading.source import ResolvedModel, find_model
from lmray.models.rope import get_max_positions
from lmray.models.saved import CONFIG, GGUF_CONFIGS
from lmray.models.shape import ModelShape, read_shape
from lmray.store.storage.files import read_json, sha256_json
from lmray.train.planning.facts import DataFacts

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedTokenizerBase


FIELD = "method.teacher.source"
OTHER_VOCABULARY_HINT = "use a teacher of the student's family, or train `method: sft` on text that this teacher wrote"


@dataclass(frozen=True)
class PreparedTeacher:
    """A job's teacher, the same on every rank."""

    config: TeacherConfig
    model: ResolvedModel
    digest: str
    """Digest of its weights and its `config.json`. Part of the run key."""
    num_tokens: int
    """Token ids that both models predict. Further rows of either head are padding."""
    trust_remote_code: bool
    has_same_template: bool
    _shapes: dict[str, ModelShape] = field(default_factory=dict, compare=False)

    def get_shape(self, dtype: str) -> ModelShape:
        """Raises the errors of `read_shape`, and ConfigError if the quantization library is missing."""
        if quantization := self.config.spec.quantization:
            check_bitsandbytes("method.teacher.quantization")
        if dtype not in self._shapes:
            folder = self.model.folder
            trust_remote_code = self.trust_remote_code
            self._shapes[dtype] = read_shape(
                folder, dtype=dtype, quantization=quantization, trust_remote_code=trust_remote_code
            )
        return self._shapes[dtype]

    def to_record(self, dtype: str, data: DataFacts) -> dict[str, Any]:
        """The plan's `model.teacher`. `data`: the plan's."""
        identity = {"source": self.model.source, "revision": self.model.revision, "digest": self.digest}
        return identity | {"summary": self._describe(dtype, data)}

    def _describe(self, dtype: str, data: DataFacts) -> str:
        config = self.config
        size = human_count(self.get_shape(dtype).total)
        compared = f"all {self.num_tokens} logits" if config.top_k is None else f"top {config.top_k} logits"
        kept = "computed in every step"
        if config.top_k is not None and config.is_cached:  # an int32 and a float32 per logit, and the tail
            kept = f"cached in LMRAY_CACHE, up to {human_bytes(data.supervised_tokens * (8 * config.top_k + 4))}"
        model = f"{self.model.source}, {size} parameters, {config.spec.quantization or dtype}"
        return f"{model}, digest {self.digest[:12]}: {compared}, {kept}"

    def find_warnings(self) -> Iterator[str]:
        if self.trust_remote_code:
            yield f"Python code shipped with the teacher `{self.model.source}` runs too: `model.trust_remote_code`"
        if not self.has_same_template:
            yield "the teacher has another chat template or none, but reads the examples in the student's"


def prepare_teacher(
    job: TrainJob, tokenizer: PreTrainedTokenizerBase, student: PreTrainedConfig, *, has_images: bool
) -> PreparedTeacher | None:
    """The job's teacher, if it has one. `tokenizer` and `student`, a model config, are the student's. Raises
    ArtifactError for an unusable model, ConfigError if it does not fit the student, and DataError for images."""
    if (config := job.method.teacher_config) is None:
        return None
    if has_images:
        hint = "train `method: sft`, whose `kl_to_base` takes images"
        raise DataError("data", f"has images, and the teacher of `{job.method.name}` reads only text", hint=hint)
    spec = config.spec
    trust_remote_code = job.model.trust_remote_code
    try:
        model = find_model(
            spec.source, spec.revision, storage=job.storage, trust_remote_code=trust_remote_code, weights=False
        )
        model_config = load_config(model.folder, trust_remote_code=trust_remote_code)
        own_tokenizer = load_tokenizer(model.folder, chat=False, trust_remote_code=trust_remote_code)
    except ArtifactError as error:
        hint = error.hint and error.hint.replace("`model.revision`", "`method.teacher.revision`")
        raise ArtifactError(f"{FIELD}: {error.where}", error.found, allowed=error.allowed, hint=hint) from None
    check_not_prequantized(
        model_config,
        model.folder,
        where=FIELD,
        setting="method.teacher.quantization",
        quantization=config.spec.quantization,
    )
    vocabulary = tokenizer.get_vocab()
    _check_vocabulary(job, spec.source, own_tokenizer.get_vocab(), vocabulary)
    num_tokens = min(max(vocabulary.values()) + 1, student.get_text_config().vocab_size)
    _check_sizes(job, config, model_config, num_tokens)
    digest = hash_teacher(model)
    has_same_template = own_tokenizer.chat_template == tokenizer.chat_template
    return PreparedTeacher(config, model, digest, num_tokens, trust_remote_code, has_same_template)


def hash_teacher(model: ResolvedModel) -> str:
    """Digest of the weights and the config. For a GGUF model, stored run keys hold the config that its metadata gives,
    with what a merged adapter has changed in it."""
    settings = read_json(model.folder / CONFIG, hint="download the model again")
    if (path := model.folder / GGUF_CONFIGS).is_file():
        configs = read_json(path, hint=f"remove {model.folder}, which is then rebuilt")
        changes = {name: value for name, value in settings.items() if value != configs["beside"].get(name)}
        settings = configs["metadata"] | changes
    settings.pop("transformers_version", None)  # a merged or converted model records the installed one
    return sha256_json([model.digest, settings])


def _check_vocabulary(job: TrainJob, source: str, teacher: Mapping[str, int], student: Mapping[str, int]) -> None:
    """Raises ConfigError unless the teacher's tokenizer gives each of the student's tokens the same id."""
    differing = student.items() - teacher.items()
    if not differing:
        return
    first = min(token_id for _, token_id in differing)
    taught, learned = (
        next((repr(token) for token, token_id in side.items() if token_id == first), "missing")
        for side in (teacher, student)
    )
    found = (
        f"`{source}` has another vocabulary than `{job.model.source}`: {len(teacher)} tokens against {len(student)}, "
        f"and id {first} is {taught} against {learned}"
    )
    hint = OTHER_VOCABULARY_HINT
    if teacher.items() <= student.items() and (job.model.add_tokens or job.model.chat_template):
        hint = "the teacher lacks tokens of `model.add_tokens` or `model.chat_template`; train it with them first"
    raise ConfigError(FIELD, found, allowed="a model whose tokens have the student's ids", hint=hint)


def _check_sizes(job: TrainJob, config: TeacherConfig, model_config: PreTrainedConfig, num_tokens: int) -> None:
    if (rows := model_config.get_text_config().vocab_size) < num_tokens:
        found = f"`{config.spec.source}` has embeddings for only {rows} of the student's {num_tokens} tokens"
        raise ConfigError(FIELD, found, hint=OTHER_VOCABULARY_HINT)
    if (limit := get_max_positions(model_config)) is not None and job.data.max_length > limit:
        found = f"{job.data.max_length} tokens exceed the teacher's context length"
        raise ConfigError("data.max_length", found, allowed=f"up to {limit}", hint=f"`data.max_length={limit}`")
    if config.top_k is not None and config.top_k >= num_tokens:
        where = "method.teacher.top_k" if job.method.prunes else "method.top_k"
        found = f"is {config.top_k}, of {num_tokens} tokens"
        hint = f"`{where}=null` compares them all"
        raise ConfigError(where, found, allowed=f"1 to {num_tokens - 1}", hint=hint)
