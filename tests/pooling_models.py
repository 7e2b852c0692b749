"""Tiny embedders and a tiny reranker in the layout of sentence-transformers, and rows for them."""

from __future__ import annotations

import json
import shutil
import string
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np
import openai
import torch
from tokenizers.processors import TemplateProcessing
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    BertModel,
    BertTokenizer,
    Qwen3Config,
    Qwen3Model,
)

from lmray.data.question import NUM_FOLDS, Calibration, PosedQuestion, Question
from lmray.models.call import DECISION_ROUTE, ModelCall
from lmray.models.loading.hub_models import fetch_weights
from lmray.models.loading.source import find_model
from lmray.models.pooling.head import DecisionHead
from lmray.store.storage.files import write_json
from lmray.testing.jobs import tiny_job, write_jsonl
from lmray.testing.tiny import tiny_tokenizer

WIDTH, MAX_LENGTH = 32, 48
SIZES = {"hidden_size": WIDTH, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
WORDS = ["card", "fee", "rate", "cash", "bank", "loan", "pin", "app", "bill", "limit", "swap", "top"]
HUB_MODELS = {
    "minilm": "sentence-transformers/all-MiniLM-L6-v2",
    "e5": "intfloat/e5-small-v2",
    "reranker": "cross-encoder/ms-marco-MiniLM-L6-v2",
}
TEXTS = ["Where is my card?", "fee", "Überweisung nach 大阪 fehlgeschlagen 🙂", " The ATM kept  my card.\n" * 12]
"""For real models."""
PROMPTS = {"query": "find: ", "document": ""}


def save_model(folder: Path, kind: str, *, seed: int = 0) -> Path:
    """`encoder`: mean pooling. `decoder`: the last token's state, and a prompt for queries. `reranker`."""
    torch.manual_seed(seed)
    if kind == "decoder":
        tokenizer = tiny_tokenizer()
        end = TemplateProcessing(single="$A <|endoftext|>", special_tokens=[("<|endoftext|>", 0)])
        tokenizer.backend_tokenizer.post_processor, tokenizer.padding_side = end, "left"
        tokenizer.chat_template = None
        model = Qwen3Model(Qwen3Config(**SIZES, num_key_value_heads=2, head_dim=8, vocab_size=264))
    else:
        pieces = [*string.ascii_lowercase, *string.digits]
        tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS, *pieces, *(f"##{one}" for one in pieces)]
        tokenizer = BertTokenizer({token: index for index, token in enumerate(tokens)}, model_max_length=MAX_LENGTH)
        config = BertConfig(**SIZES, vocab_size=len(tokens), num_labels=1, initializer_range=0.2)
        model = (BertForSequenceClassification if kind == "reranker" else BertModel)(config)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    if kind != "reranker":
        paths = {"Transformer": "", "Pooling": "1_Pooling", "Normalize": "2_Normalize"}
        modules = [
            {"idx": index, "name": str(index), "path": path, "type": f"sentence_transformers.models.{name}"}
            for index, (name, path) in enumerate(paths.items())
        ]
        write_json(folder / "modules.json", modules)
        write_json(folder / "sentence_bert_config.json", {"max_seq_length": MAX_LENGTH, "do_lower_case": False})
        modes = {"pooling_mode_mean_tokens": kind == "encoder", "pooling_mode_lasttoken": kind == "decoder"}
        write_json(folder / "1_Pooling" / "config.json", {"word_embedding_dimension": WIDTH, **modes})
    if kind == "decoder":
        write_json(folder / "config_sentence_transformers.json", {"prompts": PROMPTS})
    return folder


def add_head(folder: Path, choices=("billing", "cards", "other"), *, max_length=MAX_LENGTH, seed=0) -> Path:
    """Makes the embedder in `folder` decide, with a random head and a temperature of 2."""
    rng = np.random.default_rng(seed)
    DecisionHead(4 * rng.normal(size=(len(choices), WIDTH)), rng.normal(size=len(choices)), max_length).save(folder)
    question = Question("Which team?", tuple(choices))
    replace(PosedQuestion.for_head(question), calibration=Calibration(2.0, [2.0] * NUM_FOLDS, 20)).save(folder)
    ModelCall(DECISION_ROUTE, "greedy", labels=question.labels).save(folder)
    return folder


def read_head(folder: Path) -> dict[str, np.ndarray]:
    """The head's file, read without lmray."""
    fields = json.loads((folder / "decision_head.json").read_text())
    return {name: np.array(value, np.float32) for name, value in fields.items()}


def copy_with(source: Path, target: Path, changes: dict[str, dict | list]) -> Path:
    """A copy of a model, with other keys in the JSON files that `changes` names. A list replaces its file."""
    shutil.copytree(source, target)
    for name, keys in changes.items():
        saved = json.loads((target / name).read_text()) if (target / name).is_file() else {}
        write_json(target / name, keys if isinstance(keys, list) else saved | keys)
    return target


def make_rows(count: int = 24) -> list[dict[str, str]]:
    """Triplets of different lengths, in which no text occurs twice."""
    return [
        {
            "query": f"{WORDS[index % 12]} {index} " + "app " * (index % 3),
            "positive": f"{WORDS[index % 12]} " * (1 + index % 5) + f"p{index}",
            "negative": f"{WORDS[(index + 5) % 12]} n{index}",
        }
        for index in range(count)
    ]


def make_job(model: Path, root: Path, rows: list[dict] | None = None, **changes):
    """Four steps of eight rows, in the store `root`."""
    root.mkdir(parents=True, exist_ok=True)
    method = "embed" if (model / "modules.json").exists() else "rerank"
    defaults = {"method": method, "data__eval": {"split": 0.25, "by": None}, "train__per_device_train_batch_size": 8}
    defaults |= {"train__max_steps": 4, "train__learning_rate": 3e-3}
    return tiny_job(model, write_jsonl(root / "rows.jsonl", rows or make_rows()), root / "store", **defaults | changes)


def make_decisions(count: int = 120, *, seed: int = 0, labels=("card", "fee", "rate")) -> list[dict[str, str]]:
    """Texts in which one word among others tells the label, which a model with random weights hardly notices."""
    rng = np.random.default_rng(seed)
    rows = []
    for index in range(count):
        label = labels[index % len(labels)]
        words = [label, *rng.choice(WORDS[4:], size=3 + index % 4).tolist()]
        rows.append({"text": " ".join(rng.permutation(words)), "label": label})
    return rows


def make_decision_job(model: Path, root: Path, rows: list[dict] | None = None, choices=None, **changes):
    """Tunes the embedder `model` for four steps, and fits its head."""
    rows = rows or make_decisions()
    choices = choices or sorted({row["label"] for row in rows})
    mapping = {"name": "decision", "instructions": "Which?", "choices": list(choices)}
    defaults = {"data__train": [{"source": str(root / "rows.jsonl"), "mapping": mapping}], "adapter": "full"}
    defaults |= {"data__over_long": "truncate", "evaluate": {"tasks": ["decision"]}}
    return make_job(model, root, rows, **defaults | changes)


def load_theirs(folder: Path):
    """The model as sentence-transformers loads it, without dropout."""
    library = import_module("sentence_transformers")  # takes seconds
    is_reranker = "SequenceClassification" in (folder / "config.json").read_text()
    return (library.CrossEncoder if is_reranker else library.SentenceTransformer)(str(folder), device="cpu").eval()


def decide_as_theirs(folder: Path, texts: list[str]) -> np.ndarray:
    """The probabilities of the head from `add_head` for each text, with the embeddings of sentence-transformers."""
    head = read_head(folder)
    model = load_theirs(folder)
    model.max_seq_length = int(head["max_length"])
    embeddings = model.encode_query(texts)
    features = embeddings / np.linalg.norm(embeddings, axis=1, keepdims=True)
    odds = np.exp((features @ head["weight"].T + head["bias"]) / 2)
    return odds / odds.sum(axis=1, keepdims=True)


def find_hub_folders() -> dict[str, Path]:
    return {name: fetch_weights(find_model(source).folder) for name, source in HUB_MODELS.items()}


def assert_serves_as_theirs(url: str, folders: dict[str, Path]) -> None:
    """Each text alone, and all in one request while other clients ask too."""
    client = openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0)
    texts = [*TEXTS, "card " * 600]

    def ask(name: str, texts: list[str]) -> list:
        cut = {"truncate_prompt_tokens": -1}
        if name != "reranker":
            return [one.embedding for one in client.embeddings.create(model=name, input=texts, extra_body=cut).data]
        body = {"model": name, "query": TEXTS[0], "documents": texts, **cut}
        results = client.post("/rerank", body=body, cast_to=object)["results"]
        return [one["relevance_score"] for one in sorted(results, key=lambda one: one["index"])]

    for name, folder in folders.items():
        theirs = load_theirs(folder)
        expected = theirs.predict([(TEXTS[0], one) for one in texts]) if name == "reranker" else theirs.encode(texts)
        np.testing.assert_allclose([ask(name, [text])[0] for text in texts], expected, atol=1e-5, rtol=0)
        with ThreadPoolExecutor(4) as pool:
            for found in pool.map(partial(ask, name), [texts] * 4):
                np.testing.assert_allclose(found, expected, atol=1e-5, rtol=0)
