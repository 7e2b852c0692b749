"""Walks a drawn job through a model's life. Every form of the model must compute what the trainer's model did."""

from __future__ import annotations

import asyncio
import base64
import os
import shutil
import time
import traceback
from collections.abc import Collection, Mapping
from contextlib import chdir
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal
from unittest import mock

import torch
import transformers
from peft import PeftConfig, PeftModel
from safetensors.torch import load_file, save_file

from lmray.config import dump
from lmray.context import Result
from lmray.data.question import PosedQuestion
from lmray.errors import LmrayError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.job import TrainJob
from lmray.models.exporting.export import export
from lmray.models.loading.quantization import (
    disable_cpu_repacking,
    disable_int8_autocast,
    flatten_int8_inputs,
    make_quantization_config,
)
from lmray.preflight import check_training
from lmray.store.artifacts.artifact import Artifact, Artifacts, name_unquantized
from lmray.store.metrics.events import read_attempts
from lmray.store.storage.store import open_store, run_folder
from lmray.train.planning.prepare import prepare_training
from tests.drawn.draw import Draw
from tests.drawn.files import NUM_STEPS, write_job, write_model, write_preferred_answers
from tests.drawn.options import EARLIER_JOBS
from tests.drawn.outputs import IMAGE, INPUTS_FILE, PROMPT, compute_outputs, encode_prompt, read_recorded
from tests.drawn.running import make_variables, post, train
from tests.pooling_models import load_theirs, read_head
from tests.support.decisions import compute_probabilities
from tests.support.in_process import run_in_process

NAME = "tuned"
EXPORTED = Path("exported")
EXACT = 1e-4
"""The relative error that is allowed in float32, whose rounding gives about 1e-6."""
ROUNDED = 0.05
"""Likewise with 16 or 8 bits: a dozen roundings by 2 ** -8."""
STAGES = ("prepare", "check", "train", "export", "resume", "end_again", "evaluate", "serve", "train_further")
PREREQUISITES = STAGES[:4]
"""The later stages build on these."""


@dataclass
class Outcome:
    verdict: Literal["passed", "refused", "failed"] = "passed"
    problems: dict[str, str] = field(default_factory=dict)
    """The error of each stage that raised one."""
    differences: dict[str, float] = field(default_factory=dict)
    """The relative error of each comparison."""
    cpu_s: float = 0.0
    """Of this process, without its ranks."""


def walk(draw: Draw, folder: Path, stages: Collection[str] = STAGES) -> Outcome:
    """Runs `stages` in the empty `folder`, with a store and a cache there. Prints the traceback of every failure."""
    started = time.process_time()
    outcome = Outcome()
    with chdir(folder), mock.patch.dict(os.environ, make_variables(folder)):
        job = DrawnJob(draw, outcome.differences)
        for stage in stages:
            try:
                getattr(job, stage)()
            except Exception as error:
                outcome.problems[stage] = f"{type(error).__name__}: {' '.join(str(error).split())[:600]}"
                if stage == "check" and isinstance(error, LmrayError):
                    outcome.verdict = "refused"
                else:
                    outcome.verdict = "failed"
                    traceback.print_exc()
                if stage in PREREQUISITES:
                    break
    outcome.cpu_s = round(time.process_time() - started, 1)
    return outcome


class DrawnJob:
    """A method for each of `STAGES`, which raises if the stage does not hold."""

    job: TrainJob
    result: Result
    resumed: Result
    trained: torch.Tensor
    """The outputs of the trainer's model."""
    exported: Any
    """The result as a full model in plain transformers."""

    def __init__(self, draw: Draw, differences: dict[str, float]):
        self.draw = draw
        self.differences = differences
        self.tolerance = ROUNDED if draw.has("rounded", "on_grid") else EXACT
        self.artifacts = Artifacts(open_store())
        self.start: list[str] = []

    def prepare(self) -> None:
        write_model(Path("base"), self.draw)
        if self.draw.has("distill"):
            write_model(Path("teacher"), self.draw, seed=1)

        if self.draw.has("start"):
            overrides = EARLIER_JOBS[self.draw.names["start"]]
            earlier = train(write_job("earlier", Draw({}), *overrides, "train.max_steps=2")).artifact
            if self.draw.has("continued"):
                self.start = [f"adapter.init_from={earlier}"]
            else:
                self.start = [f"model.source=artifact:{earlier}"]

    def check(self) -> None:
        self.job = write_job(NAME, self.draw, *self.start)
        check_training(self.job, cluster=None, examples=1)

    def train(self) -> None:
        base = prepare_training(self.job).model.folder  # with the job's chat format and added tokens
        self.inputs = encode_prompt(base, has_image=self.draw.has("images"))
        self.result, self.trained = self._train_and_record(NAME, self.draw, *self.start)
        if self.result.details.get("is_frozen"):  # tuning has not helped, so the result is the base model
            self.trained = compute_outputs(_load_in_transformers(base, dtype="float32"), self.inputs)

    def export(self) -> None:
        artifact = self._find_trained(NAME)
        expected = self.trained
        if artifact.kind == "adapter":
            export(self.artifacts, artifact, Path("adapter"), "peft")
            self._compare("adapter", self._run_adapter(self.job.model.quantization), expected)
            if self.job.model.quantization:  # an adapter is merged into the original weights, not the quantized ones
                expected = self._run_adapter(None)
        if self.draw.has("virtual"):  # virtual tokens are neither merged nor served
            return

        if self.draw.has("merged"):
            artifact = self.artifacts.find(NAME)
        export(self.artifacts, artifact, EXPORTED)
        self._check_encoding(EXPORTED)
        self.exported = _load_in_transformers(EXPORTED, dtype="float32")
        self._compare("exported", compute_outputs(self.exported, self.inputs), expected)

    def resume(self) -> None:
        """This run has no recording plug-in, so it also shows that recording changes nothing."""
        job = write_job("resumed", self.draw, *self.start)
        steps = {"first": 1, "middle": 2, "last": NUM_STEPS}
        stop_after = 1 if self.draw.has("early") else steps[self.draw.names.get("stop", "middle")]
        assert train(job, stop_after=stop_after).status == "stopped"
        self.resumed = train(job)
        assert self.resumed.status == "succeeded"
        self._compare("resumed", self._read_weights("resumed"), self._read_weights(NAME), EXACT)

    def end_again(self) -> None:
        """From its saved files alone, the resumed run gives the same files and the same scores under another name."""
        job = write_job("resumed", self.draw, *self.start, "output.artifact=again")
        for checkpoint in run_folder(job).glob("checkpoint-*"):
            shutil.rmtree(checkpoint)
        again = train(job)
        assert read_attempts(run_folder(job))[-1].after_step == self.resumed.metrics["train.steps"]
        assert again.metrics.keys() == self.resumed.metrics.keys(), again.metrics.keys() ^ self.resumed.metrics.keys()

        files = [dict(self.artifacts.find(name).files) for name in ("again", "resumed")]
        if self.tolerance != EXACT:  # rounding changes the temperature that is fitted
            files = [{path: entry for path, entry in one.items() if path != "decision.json"} for one in files]
        assert files[0] == files[1]
        self._compare_scores(again.metrics, self.resumed.metrics, prefix="ended again: ")

    def _compare_scores(self, scores: Mapping[str, float], expected: Mapping[str, float], prefix: str = "") -> None:
        for name in sorted(scores.keys() & expected.keys()):
            is_timed = name.endswith(("_s", "_ms", "seconds"))
            # Rounding can change a generated token or a rank, and such a score then jumps.
            if not is_timed and (name.endswith("loss") or self.tolerance == EXACT):
                self._compare(prefix + name, scores[name], expected[name])

    def evaluate(self) -> None:
        """`lmray evaluate` repeats the scores of the run."""
        if self.draw.has("scores"):  # no task takes a reward model
            return
        data = write_preferred_answers(self.draw) if self.draw.has("pairs", "votes") else f"{NAME}-validation.jsonl"
        task = "loss"
        if self.draw.has("pooling"):
            task = "decision" if self.draw.has("labels") else "retrieval"
        changes: dict[str, Any] = {"model.dtype": self.job.model.dtype}
        if self.job.evaluate.tasks:
            changes["evaluate"] = dump(self.job.evaluate)
        if self.draw.has("pooling"):  # the run has searched the documents of its training rows too
            changes["data"] = dump(self.job.data)
        job = make_job(EvaluateCommand([NAME], task, [str(data)])).changed(changes)

        scores = run_in_process(job).details["targets"][NAME]
        self._compare_scores(scores, self.result.metrics)

    def serve(self) -> None:
        if self.draw.has("virtual", "scores"):  # no endpoint takes these
            return
        if self.draw.has("rerank"):
            reply = asyncio.run(post(NAME, "rerank", {"query": "fee", "documents": [PROMPT]}))
            expected = load_theirs(EXPORTED.absolute()).float().predict([("fee", PROMPT)])
            self._compare("served", reply["results"][0]["relevance_score"], expected)
        elif self.draw.has("pooling"):
            reply = asyncio.run(post(NAME, "embeddings", {"input": PROMPT}))
            expected = load_theirs(EXPORTED.absolute()).float().encode(PROMPT)
            self._compare("served", reply["data"][0]["embedding"], expected)
        elif not self.draw.has("labels"):
            self._serve_chat()
        if self.draw.has("labels"):
            self._serve_decision()

    def train_further(self) -> None:
        """A job on `artifact:NAME` begins with the same model. A reward model is used as a reward instead."""
        if self.draw.has("virtual"):
            return
        idle = ("train.max_steps=1", "train.learning_rate=1e-12", "output=null")
        if self.draw.has("scores"):
            rewards = f"method.rewards=[{{name: model, source: 'artifact:{NAME}'}}]"
            assert train(write_job("further", Draw({"method": "raft"}), rewards, *idle)).status == "succeeded"
            return

        draw = Draw({"method": self.draw.names["method"] if self.draw.has("pooling") else "sft"})
        overrides = (f"model.source=artifact:{NAME}", *idle)
        self._check_encoding(prepare_training(write_job("further", draw, *overrides)).model.folder)
        _, outputs = self._train_and_record("further", draw, *overrides)
        self._compare("trained further", outputs, compute_outputs(self.exported, self.inputs))

    def _serve_chat(self) -> None:
        content: Any = PROMPT
        if self.draw.has("images"):
            url = f"data:image/png;base64,{base64.b64encode(IMAGE).decode()}"
            content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": PROMPT}]
        body = {"messages": [{"role": "user", "content": content}], "max_tokens": 2, "temperature": 0}
        reply = asyncio.run(post(NAME, "chat/completions", body | {"logprobs": True, "top_logprobs": 5}))
        assert reply["usage"]["prompt_tokens"] == self.inputs["input_ids"].shape[1], "the served prompt differs"

        tokens = reply["choices"][0]["logprobs"]["content"]
        if not tokens:  # the model has ended its turn at once
            assert reply["choices"][0]["finish_reason"] == "stop"
            return
        # The values are compared without their tokens, whose order rounding can change.
        expected = compute_outputs(self.exported, self.inputs)[-1].log_softmax(-1).topk(5).values
        self._compare("served", [item["logprob"] for item in tokens[0]["top_logprobs"]], expected)

    def _serve_decision(self) -> None:
        assert PosedQuestion.from_folder(EXPORTED) is not None, "the export has lost the question"
        question = PosedQuestion.from_folder(self.artifacts.checkout(self.artifacts.find(NAME)))
        assert question is not None, "the artifact has lost the question"
        reply = asyncio.run(post(NAME, "decisions", {"input": PROMPT, "questions": [question.to_request()]}))

        temperature = question.calibration.temperature if question.calibration else 1.0
        if self.draw.has("pooling"):
            head = read_head(EXPORTED)
            embedding = load_theirs(EXPORTED.absolute()).float().encode_query(PROMPT, normalize_embeddings=True)
            expected = torch.as_tensor((head["weight"] @ embedding + head["bias"]) / temperature).softmax(0)
        else:
            tokenizer = transformers.AutoTokenizer.from_pretrained(EXPORTED)
            expected = compute_probabilities(self.exported, tokenizer, question, PROMPT, temperature=temperature)
        self._compare("served", [item["probability"] for item in reply["answers"][0]["probabilities"]], expected)

    def _train_and_record(self, name: str, draw: Draw, *overrides: str) -> tuple[Result, torch.Tensor]:
        folder = Path(f"{name}-outputs").absolute()
        folder.mkdir()
        save_file(self.inputs, folder / INPUTS_FILE)
        plugin = f"callbacks=[{{name: 'tests.drawn.outputs:RecordOutputs', folder: '{folder}'}}]"
        result = train(write_job(name, draw, *overrides, plugin))
        assert result.status == "succeeded"

        if draw.has("best") and "train.best_step" in result.metrics:
            return result, read_recorded(folder, int(result.metrics["train.best_step"]))
        return result, read_recorded(folder)

    def _find_trained(self, name: str) -> Artifact:
        """The artifact as it was before `output.quantize`."""
        return self.artifacts.find(name_unquantized(name) if self.job.quantize else name)

    def _read_weights(self, name: str) -> torch.Tensor:
        weights: dict[str, torch.Tensor] = {}
        for path in self.artifacts.checkout(self._find_trained(name)).glob("*.safetensors"):
            weights |= load_file(path)
        return torch.cat([weight.flatten().float() for _, weight in sorted(weights.items())])

    def _run_adapter(self, quantization: str | None) -> torch.Tensor:
        """The outputs of the exported adapter in plain peft, on the base model that it names."""
        folder = Path(str(PeftConfig.from_pretrained("adapter").base_model_name_or_path))
        spec = self.job.model
        config = transformers.AutoConfig.from_pretrained(folder)
        if spec.rope_scaling:
            spec.rope_scaling.apply(config)
        if quantization:
            settings = make_quantization_config(quantization, spec.dtype, config)
            base = _load_in_transformers(folder, config=config, dtype=spec.dtype, quantization_config=settings)
            flatten_int8_inputs(base)  # else a base with latent attention fails, with or without an adapter
            disable_int8_autocast(base)  # plain transformers uses no autocast, but `compute_outputs` does
            disable_cpu_repacking(base)  # else 4-bit layers compute in bfloat16 on some CPUs
        else:
            base = _load_in_transformers(folder, config=config, dtype="float32")
        return compute_outputs(PeftModel.from_pretrained(base, "adapter").eval(), self.inputs)

    def _check_encoding(self, folder: Path) -> None:
        """The tokenizer, chat template and image settings in `folder` are those of the training."""
        torch.testing.assert_close(encode_prompt(folder, has_image=self.draw.has("images")), self.inputs)

    def _compare(self, what: str, found: Any, expected: Any, tolerance: float | None = None) -> None:
        """Compares numbers or rows of numbers, relative to a row's norm if that exceeds 1."""
        tolerance = tolerance or self.tolerance
        found = torch.atleast_2d(torch.as_tensor(found, dtype=torch.float64))
        expected = torch.atleast_2d(torch.as_tensor(expected, dtype=torch.float64))
        assert found.shape == expected.shape, f"{what}: has the shape {found.shape}, not {expected.shape}"

        errors = (found - expected).norm(dim=-1) / expected.norm(dim=-1).clamp(min=1.0)
        # With few bits, a router that is nearly undecided picks another expert for some token.
        error = float(errors.max() if tolerance == EXACT else errors.quantile(0.75))
        self.differences[what] = float(f"{error:.2g}")
        assert error <= tolerance, f"{what}: differs by {error:.2g}, and {tolerance:g} is allowed"


def _load_in_transformers(folder: Path, **options: Any) -> Any:
    (architecture,) = transformers.AutoConfig.from_pretrained(folder).architectures
    model, report = getattr(transformers, architecture).from_pretrained(folder, output_loading_info=True, **options)
    assert not report["missing_keys"], f"{folder} lacks {sorted(report['missing_keys'])}"
    return model
