"""Sites for the federation benchmark, which stand in for `SiteWorker` at a fraction of its cost.

`SiteWorker` sets up a training run in every round, which takes longer than these few steps. Here the model stays
loaded, and the frozen layers below the adapter run once for each text. Planning, weighting, aggregation and the
acceptance of rounds are lmray's own.

Shapes: B rows, T tokens, D hidden size, V vocabulary, L labels.
"""

from __future__ import annotations

import copy
import random
import shutil
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import torch
from safetensors.torch import load, load_file, save
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from lmray.components.schedules.base import compute_learning_rate
from lmray.federate.aggregation import make_aggregation_mode
from lmray.federate.messages import EvalRequest, TrainRequest, TrainResult
from lmray.federate.record import ADAPTER_FOLDER, get_round_folder, read_rounds
from lmray.job import FederateJob, Site
from lmray.models.loading.load import load_model
from lmray.models.lora_delta import LoraDeltas, apply_deltas, parse_factors, scale_factors
from lmray.store.runs.storage import open_run_storage
from lmray.store.storage.files import sha256_json, write_atomic

Row = dict[str, str]
ADAPTED_LAYERS = range(24, 30)
CUE = "\nTopic:"
BASE_DIGEST = "base"
SCORE_BATCH_SIZE = 16


class Skipped(torch.nn.Module):
    """Takes the place of a layer that has already run, so that the others keep their names."""

    def forward(self, hidden_BTD: torch.Tensor, **_: Any) -> torch.Tensor:
        return hidden_BTD


class Classifier:
    """A language model that predicts a label as the token after a text and `CUE`."""

    def __init__(self, folder: Path, tokenizer: Any, labels: Iterable[str], texts: Iterable[str], cache: Path):
        self.model: Any = load_model(folder, "float32").eval().requires_grad_(False)
        self.label_ids = {}
        for label in labels:
            (self.label_ids[label],) = tokenizer.encode(f" {label}", add_special_tokens=False)

        prompts = {text: tokenizer.encode(text + CUE, add_special_tokens=False) for text in sorted(texts)}
        path = cache / f"{sha256_json([prompts, ADAPTED_LAYERS.start])}.safetensors"
        if not path.is_file():
            write_atomic(path, save(self._run_lower_layers(prompts)))
        self.hidden_by_text = load_file(path)
        for index in range(ADAPTED_LAYERS.start):
            self.model.model.layers[index] = Skipped()

    def _run_lower_layers(self, prompts: Mapping[str, list[int]]) -> dict[str, torch.Tensor]:
        lower = copy.deepcopy(self.model.model)
        del lower.layers[ADAPTED_LAYERS.start :]
        lower.norm = torch.nn.Identity()
        hidden_by_text = {}
        for length in {len(prompt) for prompt in prompts.values()}:
            texts = [text for text, prompt in prompts.items() if len(prompt) == length]
            hidden_BTD = lower(torch.tensor([prompts[text] for text in texts]), use_cache=False).last_hidden_state
            hidden_by_text |= {text: hidden_TD.clone() for text, hidden_TD in zip(texts, hidden_BTD, strict=True)}
        return hidden_by_text

    def make_model(self, deltas: LoraDeltas) -> Any:
        """A copy of the model with `deltas` added. It shares the weights that no adapter changes."""
        shared = {id(weight): weight for name, weight in self.model.named_parameters() if "self_attn" not in name}
        model = copy.deepcopy(self.model, shared)
        apply_deltas(model, deltas)
        return model

    def predict(self, model: Any, rows: Sequence[Row]) -> tuple[torch.Tensor, torch.Tensor]:
        """Each row's loss, and whether its label is the likeliest of the labels."""
        inputs = [self.hidden_by_text[row["prompt"]] for row in rows]
        inputs_BTD = pad_sequence(inputs, batch_first=True)  # no token attends to the padding after it
        hidden_BTD = model.model(inputs_embeds=inputs_BTD, use_cache=False).last_hidden_state
        logits_BV = model.lm_head(hidden_BTD[torch.arange(len(rows)), [len(one) - 1 for one in inputs]])

        targets_B = torch.tensor([self.label_ids[row["completion"]] for row in rows])
        choices_L = torch.tensor(list(self.label_ids.values()))
        hits_B = choices_L[logits_BV[:, choices_L].argmax(1)] == targets_B
        return cross_entropy(logits_BV, targets_B, reduction="none"), hits_B

    @torch.no_grad()
    def score(self, request: EvalRequest, rows: Sequence[Row]) -> list[tuple[Row, float, bool]]:
        """Each row with its loss and hit, under the request's adapter."""
        factors = parse_factors(load(request.adapter), "adapter") if request.adapter else {}
        model = self.make_model(scale_factors(factors, request.config))
        ordered = sorted(rows, key=lambda row: len(self.hidden_by_text[row["prompt"]]))
        scores = []
        for start in range(0, len(ordered), SCORE_BATCH_SIZE):
            batch = ordered[start : start + SCORE_BATCH_SIZE]
            losses_B, hits_B = self.predict(model, batch)
            scores += zip(batch, losses_B.tolist(), hits_B.tolist(), strict=True)
        return scores


class CountedSites:
    """Implements `lmray.federate.program.Sites`, with counted times. Keeps the result at half time in `half/`."""

    def __init__(
        self, job: FederateJob, classifier: Classifier, rows: Mapping[str, Sequence[Row]], validation: Sequence[Row]
    ):
        self.job = job
        self.classifier = classifier
        self.rows = rows
        self.validation = validation
        self.folder = open_run_storage(job).folder
        self.mode = make_aggregation_mode(job)
        self.optimizer_states: dict[str, dict[str, Any]] = {}
        self.lock = threading.Lock()

    def train(self, site: Site, request: TrainRequest) -> TrainResult:
        with self.lock:
            if request.round == self.job.rounds // 2 + 1 and (best := read_rounds(self.folder)[-1].good):
                adapter = get_round_folder(self.folder, best) / ADAPTER_FOLDER
                shutil.copytree(adapter, self.folder / "half", dirs_exist_ok=True)
            return self._train_round(site.name, request)

    def _train_round(self, site: str, request: TrainRequest) -> TrainResult:
        job = self.job.job.changed(dict(request.changes))
        folder = self.folder / "sites" / site
        own = folder / "own"
        inputs = self.mode.make_round_inputs(request, own if request.own else None, folder / "given")
        model = self.classifier.make_model(inputs.get("base_deltas", {}))
        adapted = job.adapter.attach(model, seed=job.train.seed)
        weights = [weight for weight in adapted.parameters() if weight.requires_grad]
        optimizer = torch.optim.AdamW(weights, weight_decay=job.train.weight_decay)
        if request.own:
            job.adapter.load(adapted, inputs.get("adapter") or own)
            optimizer.load_state_dict(self.optimizer_states[site])

        losses = []
        for step in range(request.begins, request.ends):
            optimizer.param_groups[0]["lr"] = compute_learning_rate(
                job.train.lr_scheduler_type,
                step + 1,
                steps=job.train.max_steps,
                peak=job.train.learning_rate,
                warmup_ratio=job.train.get_warmup_ratio(job.train.max_steps),
            )
            loss = self.classifier.predict(model, self._get_batch(site, job.train, step))[0].mean()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(weights, job.train.max_grad_norm)
            optimizer.step()
            optimizer.zero_grad()
            losses.append(loss.item())

        shutil.rmtree(own, ignore_errors=True)
        job.adapter.save(adapted, own)
        self.optimizer_states[site] = optimizer.state_dict()
        samples = len(losses) * job.train.per_device_train_batch_size
        numbers = {"rows": len(self.rows[site]), "steps": len(losses), "samples": samples, "train.loss": mean(losses)}
        # A full batch takes 1, which the coordinator divides by the site's `cpus`.
        seconds = samples / self.job.job.train.per_device_train_batch_size
        times = dict.fromkeys(("seconds", "step_seconds", "cpu_seconds"), seconds)
        return TrainResult(self.mode.serialize(own), BASE_DIGEST, numbers | times)

    def _get_batch(self, site: str, args: Any, step: int) -> list[Row]:
        rows = self.rows[site]
        size = args.per_device_train_batch_size
        epoch, index = divmod(step, len(rows) // size)
        return random.Random(f"{args.seed} {site} {epoch}").sample(rows, len(rows))[index * size :][:size]

    def evaluate(self, request: EvalRequest, busy: Collection[str]) -> dict[str, dict[str, float]]:
        losses = [loss for _, loss, _ in self.classifier.score(request, self.validation)]
        return {"": {"eval.loss": mean(losses), "rows": len(losses)}}

    def stop(self) -> None:
        """Does nothing: an unfinished federation starts again."""
