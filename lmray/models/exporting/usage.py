"""The lines in an export's README that load the model without lmray, and give the answers of its endpoint.

They hold no local path and no system message: the code reads such things from the export's other files.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from lmray.errors import LmrayError
from lmray.models.call import TEXT_ROUTE, ModelCall, choose_max_tokens
from lmray.models.chat import CALL_FILE, DECISION_FILE, HEAD_FILE
from lmray.models.exporting.base_config import read_object
from lmray.models.exporting.base_tokenizer import SETTINGS_FILE
from lmray.models.exporting.call_defaults import list_llama_cpp_sampling, list_stop_ids
from lmray.models.exporting.modelfile import MODELFILE
from lmray.models.kinds import CausalLm, ImageTextToText, get_model_kind
from lmray.models.loading.load import load_config
from lmray.models.saved import TEMPLATE_FILES, SavedModel
from lmray.models.transformers_internals import CHAT_TEMPLATE_FILE
from lmray.models.vision.processor import ImageProcessor

TASK_NOTES = {
    "decide": (
        f"It is a decision model, and does not chat. `{DECISION_FILE}` has the question that it was trained on, and "
        "the token that stands for each choice. `decide` gives each choice of each text its probability. Served by "
        "lmray, it answers at `/v1/decisions`."
    ),
    "reward": "It is a reward model: `score` rates a conversation that ends with the assistant's answer.",
    "embed": "It is an embedder. Queries and documents may have different prompts.",
    "rerank": "It is a reranker: `rerank` scores each document for a query.",
}
HEAD_NOTE = (
    f"It is an embedder that decides: a linear head in `{HEAD_FILE}` gives each choice in `{DECISION_FILE}` a "
    "probability. Served by lmray, it answers at `/v1/decisions`."
)
BASE_PLACEHOLDER = "FOLDER OF THE BASE MODEL"

# Format strings, in which `source` names the export.
EMBED_CODE = """\
from sentence_transformers import SentenceTransformer

model = SentenceTransformer({source})


def embed_queries(texts):
    return model.encode_query(texts)


def embed_documents(texts):
    return model.encode_document(texts)"""
RERANK_CODE = """\
from sentence_transformers import CrossEncoder

model = CrossEncoder({source})


def rerank(query, documents):
    return model.predict([(query, document) for document in documents])"""
HEAD_CODE = """\
import json
from pathlib import Path

import torch
from sentence_transformers import SentenceTransformer
from torch.nn.functional import normalize
from transformers.utils import cached_file

model = SentenceTransformer({source})
head = {head}
weight = torch.tensor(head["weight"])
bias = torch.tensor(head["bias"])
question = {question}
temperature = (question["calibration"] or {{}}).get("temperature", 1.0)


def decide(texts):
    cut = {{"text": {{"max_length": head["max_length"], "truncation": True}}}}  # as in training
    embeddings = model.encode_query(texts, processing_kwargs=cut, convert_to_tensor=True).float().cpu()
    features = normalize(embeddings[:, : weight.shape[1]], dim=1)
    probabilities = ((features @ weight.T + bias) / temperature).softmax(dim=1)
    return [dict(zip(question["choices"], row)) for row in probabilities.tolist()]"""
DECIDE_CODE = """\
question = {question}
temperature = (question["calibration"] or {{}}).get("temperature", 1.0)
code_ids = [tokenizer.encode("Answer:" + code, add_special_tokens=False)[-1] for code in question["codes"]]


def decide(texts):
    answers = []
    for text in texts:
        turns = {{"user": question["preamble"] + text, "assistant": "Answer:"}}
        messages = [{{"role": role, "content": {content}}} for role, turn in turns.items()]
        prompt = tokenizer.apply_chat_template(messages, continue_final_message=True, tokenize=False)
        inputs = tokenizer(prompt, add_special_tokens=False, return_tensors="pt").to(model.device)
        with torch.no_grad():
            logits = model(input_ids=inputs["input_ids"]).logits[0, -1, code_ids].float()
        answers.append(dict(zip(question["choices"], (logits / temperature).softmax(dim=0).tolist())))
    return answers"""
REWARD_CODE = """

def score(messages):
    text = tokenizer.apply_chat_template(messages, tokenize=False).rstrip()  # as in training
    inputs = tokenizer(text, add_special_tokens=False, return_tensors="pt").to(model.device)
    with torch.no_grad():
        return model(input_ids=inputs["input_ids"]).logits[0, 0].item()"""
CHAT_CODE = """

def answer(messages, tools=None):{supply}
    inputs = {renderer}.apply_chat_template(
        messages, tools=tools, add_generation_prompt=True, tokenize=True, return_dict=True, return_tensors="pt"
    ).to(model.device)"""
SUPPLY_CODE = """
    if not any(message["role"] in ("system", "developer") for message in messages):
        messages = [{{"role": "system", "content": {content}}}, *messages]"""
COMPLETE_CODE = """

def complete(text):
    inputs = tokenizer(text, return_token_type_ids=False, return_tensors="pt").to(model.device)"""
GENERATE_CODE = """\
    output = model.generate(**inputs, max_new_tokens={max_tokens}{decoding})
    return tokenizer.decode(output[0, inputs["input_ids"].shape[1] :]{hiding}"""
FIXED_DATE_CODE = r"""day = datetime(2025, 1, 1)  # the date of training
clock = re.compile(r"strftime_now\(\s*.(.*?).\s*\)")
tokenizer.chat_template = clock.sub(lambda call: repr(day.strftime(call[1])), tokenizer.get_chat_template())"""
IMPORTS = (
    {"import": ("json", "re"), "from datetime import": ("datetime",), "from pathlib import": ("Path",)},
    {
        "import": ("torch",),
        "from peft import": ("PeftConfig", "PeftModel"),
        "from transformers import": (
            "AutoConfig", "AutoImageProcessor", "AutoModelForCausalLM", "AutoModelForImageTextToText",
            "AutoModelForSequenceClassification", "AutoProcessor", "AutoTokenizer",
        ),
        "from transformers.utils import": ("cached_file",),
    },
)  # fmt: skip
"""What the code for transformers may use: of the standard library, and of other libraries."""


@dataclass(frozen=True)
class Usage:
    """How the export of `saved` as `format`, whose files are in `folder`, is called."""

    saved: SavedModel
    name: str
    format: str
    folder: Path
    base_folder: Path | None
    """For an adapter, a folder with the config of its base model, if that is at hand."""
    repo: str = ""
    """The repository on the Hub; empty if the export stays a folder."""
    base_id: str | None = None
    """The public name of the base model."""

    def render(self) -> Iterator[str]:
        """The paragraphs, in Markdown."""
        if self.saved.has_head:
            yield HEAD_NOTE
        elif note := TASK_NOTES.get(self.saved.task):
            yield note

        if self._call.system_message:
            yield f"A conversation without a system message gets that of its training, which is in `{CALL_FILE}`."
        elif "system" in self._call.row_parts:
            yield "It was trained with a system message, which these files do not include. Send it with each request."
        if len(self._call.input_columns) > 1:
            yield f"Lay out an input as in training: `{json.dumps(self._call.make_placeholder(), ensure_ascii=False)}`."

        if not self.repo:
            yield "Run these lines in the folder of this file."
        if self.format.startswith("gguf"):
            yield from self._render_commands()
            return
        yield f"```python\n{self._render_code()}\n```"
        if self._is_chat and self.saved.task == "generate":
            yield f"For example: `answer({json.dumps(self._list_example_messages(), ensure_ascii=False)})`."

    @cached_property
    def takes_images(self) -> bool:
        """Whether it is a multimodal model, or an adapter of one."""
        if self.format.startswith("gguf") or not self.saved.is_language_model:
            return False
        try:
            return get_model_kind(load_config(self.base_folder or self.folder)).takes_images
        except LmrayError:  # remote code, or a base model that is not at hand
            return ImageProcessor.find(self.folder) is not None

    @cached_property
    def _call(self) -> ModelCall:
        return ModelCall.from_folder(self.folder) or ModelCall()

    @property
    def _source(self) -> str:
        return json.dumps(self.repo or ".")

    @cached_property
    def _template(self) -> str:
        """The text of the files that may hold the chat template; empty if there is no template."""
        folder = self.folder if self._has_tokenizer else self.base_folder or self.folder
        texts = [(folder / name).read_text(encoding="utf-8") for name in TEMPLATE_FILES if (folder / name).is_file()]
        return "".join(texts) or str(read_object(folder / SETTINGS_FILE).get("chat_template") or "")

    @property
    def _has_tokenizer(self) -> bool:
        return self.format != "peft" or (self.folder / SETTINGS_FILE).is_file()

    @property
    def _is_chat(self) -> bool:
        return self._call.route != TEXT_ROUTE and bool(self._template)

    def _list_example_messages(self) -> list[dict[str, object]]:
        text = self._call.make_placeholder()
        content: object = text
        if self.takes_images:
            content = [{"type": "image", "path": "<IMAGE FILE>"}, {"type": "text", "text": text}]
        messages: list[dict[str, object]] = [{"role": "user", "content": content}]
        if "system" in self._call.row_parts:
            messages.insert(0, {"role": "system", "content": "<SYSTEM MESSAGE>"})
        return messages

    def _render_commands(self) -> Iterator[str]:
        (file,) = (path.name for path in self.folder.glob("*.gguf"))
        if self.format == "gguf":
            options = ["--hf-repo", self.repo, "--hf-file", file] if self.repo else ["--model", file]
        else:  # the base model's file has the template and the sampling of the base model
            options = ["--model", "BASE_MODEL.gguf", "--lora", file]
            if self._template:
                options += ["--chat-template-file", CHAT_TEMPLATE_FILE]
            for name, value in list_llama_cpp_sampling(self._call).items():
                options += [f"--{name.replace('_', '-')}", f"{value:g}"]

        route = self._call.route if self._is_chat else TEXT_ROUTE
        body = {"messages": self._list_example_messages()} if self._is_chat else {"prompt": "<INPUT>"}
        request = ["curl", f"http://127.0.0.1:8080{route}", "-d", json.dumps(body, ensure_ascii=False)]
        yield f"```sh\n{shlex.join(['llama-server', *options])}\n{shlex.join(request)}    # in a second terminal\n```"

        if self.format == "gguf" and self._is_chat:
            create = shlex.join(["ollama", "create", self.name, "--file", MODELFILE])
            run = shlex.join(["ollama", "run", self.name, self._call.make_placeholder()])
            yield f"With Ollama:\n\n```sh\n{create}\n{run}\n```"

    def _render_code(self) -> str:
        if self.saved.has_head:
            return HEAD_CODE.format(source=self._source, head=self._read(HEAD_FILE), question=self._read(DECISION_FILE))
        if self.saved.pooling:
            return (EMBED_CODE if self.saved.pooling == "embed" else RERANK_CODE).format(source=self._source)

        lines = self._list_loading_lines()
        if self.saved.task != "generate" and "strftime_now" in self._template:
            lines.append(FIXED_DATE_CODE)
        if self.saved.task == "reward":
            lines.append(REWARD_CODE)
        elif self.saved.task == "decide":
            lines.append(DECIDE_CODE.format(question=self._read(DECISION_FILE), content=self._wrap("turn")))
        else:
            lines += self._list_generating_lines()
        code = "\n".join(lines)
        return f"{_render_imports(code)}\n\n{code}"

    def _read(self, name: str) -> str:
        """The code that reads one of the export's JSON files."""
        return f'json.loads(Path(cached_file({self._source}, "{name}")).read_bytes())'

    def _wrap(self, text: str) -> str:
        """The code for a message's content. The template of a vision model may need a list of parts."""
        return f'[{{"type": "text", "text": {text}}}]' if self.takes_images else text

    @property
    def _has_processor(self) -> bool:
        return self.takes_images and (not self._has_tokenizer or ImageProcessor.find(self.folder) is not None)

    def _list_loading_lines(self) -> list[str]:
        """The code that defines `model`, `tokenizer` and, for images, `processor`."""
        lines = []
        base = json.dumps(self.base_id or BASE_PLACEHOLDER)
        if self.format == "peft" and not self.repo:
            lines.append(f"adapter = PeftConfig.from_pretrained({self._source})")
            base = "adapter.base_model_name_or_path, revision=adapter.revision"

        files = self._source if self._has_tokenizer else base
        if self._has_processor:
            lines.append(f"processor = AutoProcessor.from_pretrained({files})")
            lines.append(f'processor.image_processor = AutoImageProcessor.from_pretrained({files}, backend="pil")')
        lines.append(f"tokenizer = AutoTokenizer.from_pretrained({files})")

        if self.saved.task == "reward":
            auto_class = "AutoModelForSequenceClassification"
        else:
            auto_class = (ImageTextToText if self.takes_images else CausalLm).auto_class.__name__
        if self.format != "peft":
            return [*lines, f"model = {auto_class}.from_pretrained({self._source})"]

        if scaled := self._find_scaled_settings():
            lines.append(f"config = AutoConfig.from_pretrained({base})")
            lines.append('assert hasattr(config.get_text_config(), "rope_parameters"), "this needs transformers 5"')
            lines.append(f"config.get_text_config().update({scaled!r})")
            base += ", config=config"
        lines.append(f"base = {auto_class}.from_pretrained({base})")
        if self.saved.base.chat.tokens:  # the adapter has rows for the added tokens, which the base model may lack
            lines.append("num_rows = max(len(tokenizer), base.get_input_embeddings().num_embeddings)")
            lines.append("base.resize_token_embeddings(num_rows)")
        return [*lines, f"model = PeftModel.from_pretrained(base, {self._source})"]

    def _find_scaled_settings(self) -> dict[str, object]:
        """The values of the base model's config under the adapter's RoPE scaling, which PEFT does not apply."""
        scaling = self.saved.base.rope_scaling
        if scaling is None or self.base_folder is None:
            return {}
        config = load_config(self.base_folder, trust_remote_code=self.saved.trust_remote_code)
        before = config.get_text_config().to_dict()
        scaling.apply(config)
        return {key: value for key, value in config.get_text_config().to_dict().items() if value != before.get(key)}

    def _list_generating_lines(self) -> list[str]:
        """The code of `answer` or `complete`. A full model has its system message and its decoding in its own files,
        and an adapter has its base model's."""
        lines = []
        supply = ""
        decoding = ""
        if self.format == "peft":
            lines.append(f"decoding = {self._list_adapter_decoding()!r}")
            stop_ids = list_stop_ids(self.base_folder) if self.base_folder else []
            lines.append(f'decoding["eos_token_id"] = [{", ".join(map(str, ["tokenizer.eos_token_id", *stop_ids]))}]')
            decoding = ", **decoding"
            if self._call.system_message:
                lines.append(f'system_message = {self._read(CALL_FILE)}["system_message"]')
                supply = SUPPLY_CODE.format(content=self._wrap("system_message"))
        elif self._call.decoding == "greedy":
            decoding = ", do_sample=False"  # the generation config would break ties at random

        if self._is_chat:
            lines.append(CHAT_CODE.format(supply=supply, renderer="processor" if self._has_processor else "tokenizer"))
        else:
            lines.append(COMPLETE_CODE)

        # The tokens that a job has added are special tokens, and yet a part of the answer.
        hiding = ").removesuffix(tokenizer.eos_token)" if self.saved.base.chat.tokens else ", skip_special_tokens=True)"
        max_tokens = choose_max_tokens(self._call.max_answer_tokens)
        return [*lines, GENERATE_CODE.format(max_tokens=max_tokens, decoding=decoding, hiding=hiding)]

    def _list_adapter_decoding(self) -> dict[str, object]:
        temperature = self._call.temperature
        if temperature is not None:
            all_tokens = {"top_k": 0, "top_p": 1.0, "min_p": 0.0}
            return {"do_sample": True, "temperature": temperature, "repetition_penalty": 1.0, **all_tokens}
        return {"do_sample": False, "repetition_penalty": 1.0} if self._call.decoding == "greedy" else {}


def _render_imports(code: str) -> str:
    """The imports of the names that `code` uses."""
    words = set(re.findall(r"(?<![\w.\"/-])(\w+)[.(]", code))
    blocks = []
    for statements in IMPORTS:
        lines = []
        for statement, names in statements.items():
            used = [name for name in names if name in words]
            if statement == "import":
                lines += [f"import {name}" for name in used]
            elif used:
                lines.append(f"{statement} {', '.join(used)}")
        blocks.append("\n".join(lines))
    return "\n\n".join(filter(None, blocks))
