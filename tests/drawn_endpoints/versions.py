"""Trains and registers the models that a draw serves. Files are written to the working directory."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

import lmray
from lmray.models.saved import SavedBase
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.jobs import write_jsonl
from tests.drawn.running import train
from tests.drawn_endpoints.draw import Draw
from tests.drawn_endpoints.options import EMBEDDED_TOKENS, FORMS, SCORED_TOKENS
from tests.drawn_endpoints.oracle import EmbedderOracle, Oracle
from tests.drawn_endpoints.tickets import TASKS, Json, Task, Ticket, make_tickets
from tests.pooling_models import save_model

ARTIFACT = "desk"
NUM_TRAINED = 16
NUM_SCORED = 5
"""With fewer than ten rows a decision is not calibrated, so its probabilities are the model's own."""


@dataclass(frozen=True, eq=False)
class Version:
    ref: str
    oracle: Oracle
    tickets: list[Ticket]
    """The validation rows of a trained version."""
    reported: dict[str, str] = field(default_factory=dict)
    """The answers that its run has scored, by the ticket's text."""

    @property
    def id(self) -> str:
        """What the header of its replies says."""
        return self.ref.partition("@")[2]


def train_version(draw: Draw, base: Path, run: str, task: Task, form: str) -> Version:
    tickets = make_tickets(task, NUM_SCORED + NUM_TRAINED, draw.make_generator(run))
    scored = tickets[:NUM_SCORED]
    job: Json = {
        "kind": "train",
        "name": run,
        "model": {"source": str(base), "dtype": "float32"},
        "data": {
            "train": [_write_source(f"{run}-train.jsonl", tickets[NUM_SCORED:])],
            "eval": {"sources": [_write_source(f"{run}-eval.jsonl", scored)]},
            "max_length": 384,
        },
        "train": {"max_steps": 4, "global_batch_size": 4, "per_device_train_batch_size": 4, "learning_rate": 0.002},
        "evaluate": {"tasks": [task.metric], "max_new_tokens": SCORED_TOKENS[draw["scoring"]], "base": False},
        "output": {"artifact": ARTIFACT},
    }
    if draw["template"] == "none":
        job["model"]["chat_template"] = "chatml_eos"
    if task.has_long_inputs:
        job["data"] |= {"max_length": 72, "over_long": "truncate"}
    ref, folder, reported = _run(job, FORMS[form])
    return Version(ref, Oracle(draw, base, folder, task), scored, reported)


def train_embedder(draw: Draw, run: str, task: Task) -> Version:
    """An embedder with a head. It cuts the inputs of two columns, at fewer tokens than it could take."""
    tickets = make_tickets(task, NUM_SCORED + NUM_TRAINED, draw.make_generator(run))
    scored = tickets[:NUM_SCORED]
    job: Json = {
        "kind": "train",
        "name": run,
        "method": "embed",
        "model": {"source": str(save_model(Path(f"{run}-base").absolute(), "encoder")), "dtype": "float32"},
        "data": {
            "train": [_write_source(f"{run}-train.jsonl", tickets[NUM_SCORED:])],
            "eval": {"sources": [_write_source(f"{run}-eval.jsonl", scored)]},
            "max_length": EMBEDDED_TOKENS,
            "over_long": "truncate",
        },
        "train": {"max_steps": 4, "global_batch_size": 8, "per_device_train_batch_size": 8, "learning_rate": 0.002},
        "evaluate": {"tasks": [task.metric], "base": False},
        "output": {"artifact": ARTIFACT},
    }
    ref, folder, reported = _run(job, ())
    return Version(ref, EmbedderOracle(draw, folder, task), scored, reported)


def _run(job: Json, overrides: tuple[str, ...]) -> tuple[str, Path, dict[str, str]]:
    """Returns the version that `job` registers, its folder, and the answers that the run has scored."""
    path = Path(f"{job['name']}.yaml")
    path.write_text(json.dumps(job), encoding="utf-8")
    result = train(lmray.load(path, *overrides))

    lines = Path(result.run, "answers-tuned.jsonl").read_bytes().splitlines()
    reported = {record["prompt"]: record["answer"] for record in map(json.loads, lines)}
    registry = Artifacts(open_store())
    return result.artifact, registry.checkout(registry.find(result.artifact)), reported


def register_neighbor(draw: Draw, base: Path, name: str, sibling: Version) -> Version:
    """Puts a random adapter into production. It has the base model of `sibling`, and no record of a call."""
    generator = draw.make_generator(name)
    torch.manual_seed(generator.getrandbits(32))
    config = LoraConfig(r=generator.randint(2, 8), target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), config)
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.05)
    folder = Path(name)
    model.save_pretrained(name)
    (folder / "README.md").unlink(missing_ok=True)

    registry = Artifacts(open_store())
    artifact = registry.register(name, folder, base=registry.find(sibling.ref).base)
    registry.promote(artifact.ref, "production")
    return _open_untrained(draw, base, folder, artifact.ref)


def open_base_model(draw: Draw, base: Path, adapter: Version) -> Version:
    """The version of a base model is the digest of its weights, which `adapter` names too."""
    artifact = Artifacts(open_store()).find(adapter.ref)
    digest = SavedBase.from_artifact(artifact).digest
    return _open_untrained(draw, base, base, f"{base.name}@{digest[:12]}")


def _open_untrained(draw: Draw, base: Path, folder: Path, ref: str) -> Version:
    # All untrained models get the same tickets, so a prefix cache that confuses two of them is noticed.
    tickets = make_tickets(TASKS["plain"], 2, draw.make_generator("untrained"))
    return Version(ref, Oracle(draw, base, folder, task=None), tickets)


def _write_source(name: str, tickets: list[Ticket]) -> Json:
    path = write_jsonl(Path(name).absolute(), [ticket.row for ticket in tickets])
    return {"source": str(path), "mapping": tickets[0].task.mapping}
