"""A run records how its model is called, and whatever is made from that model or prompts it follows the record."""

from __future__ import annotations

import html
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from transformers import GenerationConfig

import lmray
from lmray.cli.chat_backends import open_local_backend
from lmray.config import Document, dump
from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.completions import read_completions
from lmray.evaluate.prepare import prepare_evaluation
from lmray.generate.plan import output_folder, plan_generation, prepare_generation
from lmray.generate.worker import GenerateWorker
from lmray.inference.protocol.sampling_defaults import read_sampling_defaults
from lmray.job import SweepJob, decode_job
from lmray.models.call import TEXT_ROUTE, ModelCall
from lmray.models.exporting.call_defaults import write_decoding
from lmray.models.importing.add import import_artifact
from lmray.models.importing.folder import ImportRequest
from lmray.models.loading.adapter_folder import read_adapter_folder
from lmray.models.loading.source import find_model
from lmray.models.saved import SavedModel
from lmray.programs import open_local_context, run_program
from lmray.serve.prepare import plan_promotion
from lmray.serve.tokenizer_files import check_out_tokenizer
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.runs.layout import list_foreign_files
from lmray.store.storage.store import open_store
from lmray.testing.jobs import run_here, tiny_generate_job, tiny_job, write_jsonl
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer
from lmray.train.ending.call import describe_call
from lmray.train.planning.prepare import prepare_training
from tests.support.serving import prepare_endpoint
from tests.support.sweeps import SerialEngine

pytestmark = pytest.mark.integration
SYSTEM = "Name the <team>"
ROWS = [{"rules": SYSTEM, "text": f"ticket {n}", "team": ("net", "hr")[n % 2], "topic": f"t{n}"} for n in range(12)]
MAPPING = {"prompt": "text", "completion": "team", "system": "rules"}


class Workspace:
    def __init__(self, root):
        self.root = root
        self.model = tiny_model_folder(root / "model", max_position_embeddings=8192)
        # Like some published templates, this one drops system messages, so training extends it.
        template = self.model / "chat_template.jinja"
        drop = "{% set messages = messages | rejectattr('role', 'eq', 'system') | list %}"
        template.write_text(drop + template.read_text())
        self.store = str(root / "store")
        self.registry = Artifacts(open_store(self.store))

    def make_job(self, name, rows=ROWS, mapping=MAPPING, **changes):
        data = write_jsonl(self.root / f"{name}.jsonl", rows)
        fields = {"name": name, "data__train": [{"source": str(data), "mapping": mapping}], "train__max_steps": 1}
        return tiny_job(self.model, data, self.store, output={"artifact": name}, **fields | changes)

    def train(self, name, **changes):
        return run_here(self.make_job(name, **changes), self.root / "scratch")

    def describe(self, name, **changes):
        job = self.make_job(name, **changes)
        return describe_call(job, prepare_training(job))

    def read_call(self, name):
        return SavedModel.from_artifact(self.registry, self.registry.find(name)).call

    def make_serve_job(self, **fields):
        tree = {"kind": "serve", "name": "endpoint", "storage": self.store, "engine": "best_available"}
        return decode_job(Document("serve.yaml", tree | fields))


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    return Workspace(tmp_path_factory.mktemp("calls"))


@pytest.fixture(scope="module")
def run(workspace):
    return Path(workspace.train("app", evaluate={"tasks": ["accuracy"], "max_new_tokens": 8, "base": False}).run)


def test_a_run_records_and_reports_its_call(workspace, run):
    call = workspace.read_call("app")
    assert (call.decoding, call.system_message, call.labels) == ("greedy", SYSTEM, ("hr", "net"))
    assert call.input_columns == ("text",) and 0 < call.max_answer_tokens < call.max_row_tokens < 256

    report = (run / "report.html").read_text()
    assert json.dumps(call.make_request("app"), indent=2) in html.unescape(report) and "<team>" not in report
    assert "does not repeat" not in report

    written = [path.relative_to(run).as_posix() for path in run.rglob("*") if path.is_file()]
    assert list_foreign_files(written) == [], "a removal of the run must take the system message with it"


def test_a_report_does_not_promise_to_repeat_a_likelihood(workspace):
    rows = [row | {"choices": ["net", "hr"]} for row in ROWS]
    result = workspace.train("choice", rows=rows, evaluate={"tasks": ["multiple_choice"], "base": False})
    assert "does not repeat the multiple_choice scores" in Path(result.run, "report.html").read_text()


def test_the_rows_and_the_tasks_decide_the_call(workspace):
    assert workspace.describe("by-loss").decoding == "greedy"
    assert workspace.describe("open", evaluate__tasks=["rouge"]).decoding == "greedy"
    plain = workspace.describe("plain", mapping="text")
    assert (plain.route, plain.decoding) == (TEXT_ROUTE, "sampling")
    assert workspace.describe("unknown", mapping="text", method={"name": "prune", "remaining": 0.75}) is None

    mixed = workspace.describe("mixed", rows=[*ROWS[:-1], ROWS[-1] | {"rules": "Other"}])
    assert (mixed.system_message, mixed.row_parts) == (None, ("system",))

    long = write_jsonl(workspace.root / "held-out.jsonl", [ROWS[0] | {"text": "new"}, ROWS[1] | {"text": "x" * 400}])
    validation = {"split": None, "by": None, "sources": [{"source": str(long), "mapping": MAPPING}]}
    call = workspace.describe("long", data__eval=validation, data__over_long="drop", evaluate__tasks=["exact_match"])
    assert call.max_row_tokens > 400


@pytest.mark.parametrize(
    ("mapping", "columns", "layout"),
    [
        (None, ("instruction", "input", "output"), "<INSTRUCTION>\n<INPUT>"),
        (None, ("instruction", "unused", "output"), "<INPUT>"),
        (
            {"name": "alpaca", "input": "body", "separator": " - "},
            ("instruction", "body", "output"),
            "<INSTRUCTION> - <BODY>",
        ),
        ({"name": "preference", "input": "body", "use": "chosen"}, ("prompt", "body", "chosen"), "<PROMPT>\n<BODY>"),
    ],
)
def test_the_published_turn_has_the_layout_of_the_trained_turn(workspace, mapping, columns, layout):
    first, second, answer = columns
    rows = [row | {first: "Classify it.", second: row["text"], answer: row["team"], "rejected": "no"} for row in ROWS]
    call = workspace.describe("joined", rows=rows, mapping=mapping, data__score_seen_rows=True)
    assert call.make_request("joined")["messages"] == [{"role": "user", "content": layout}]


def test_the_winner_of_a_sweep_by_loss_has_the_decoding_of_the_sweeps_job(workspace):
    job = workspace.make_job("swept", evaluate__tasks=["rouge"], evaluate__temperature=0.7)
    fields = {"name": "swept", "storage": job.storage, "job": job, "objectives": {"eval.loss": "min"}}
    space = {"train.learning_rate": {"choice": [0.01]}}
    result = SerialEngine(SweepJob.model_validate(fields | {"space": space, "scheduler": "none"})).run()

    assert not any(name.startswith("eval.rouge") for name in result.metrics)
    assert workspace.read_call("swept").temperature == 0.7


def run_evaluation(job):
    with open_local_context(job) as context:
        return run_program(job, context)


def test_a_job_chooses_sampling_for_its_score_and_for_all_that_prompts_its_version(workspace, run, monkeypatch):
    evaluate = {"tasks": ["rouge"], "max_new_tokens": 8, "base": False, "temperature": 1.5}
    scored = read_completions(Path(workspace.train("poet", evaluate=evaluate).run))["tuned"]
    prompts = [record.prompt for record in scored]
    monkeypatch.setenv("LMRAY_STORE", workspace.store)
    model = lmray.open_model("poet")
    greedy = model.generate(prompts, max_tokens=8, temperature=0)
    assert [record.answer for record in scored] != greedy

    # An evaluation that names no temperature repeats the score, also in batches of another size.
    job = workspace.make_job("poet")
    tree = {"kind": "evaluate", "name": "poems", "storage": workspace.store, "model": dump(job.model)}
    tree |= {"data": dump(job.data), "targets": [{"label": "a", "adapter": "poet"}]}
    tree["evaluate"] = {"tasks": ["rouge"], "max_new_tokens": 8, "batch_size": 1}
    again = run_evaluation(decode_job(Document("evaluate.yaml", tree)))
    assert [record.answer for record in read_completions(Path(again.run))["a"]] == [one.answer for one in scored]

    sampled = model.generate(prompts, max_tokens=8, seed=1)
    assert sampled == model.generate(prompts, max_tokens=8, seed=1, temperature=1.5) != greedy

    rows = write_jsonl(workspace.root / "poems.jsonl", [{"prompt": "a", "by": "poet"}, {"prompt": "b", "by": "app"}])
    tree = {"kind": "generate", "name": "verses", "storage": workspace.store, "model": {"source": str(workspace.model)}}
    batch = decode_job(Document("batch.yaml", tree | {"data": {"sources": [{"source": str(rows)}]}}))
    assert prepare_generation(batch.changed({"adapter": "poet"})).limits.values["sampling.temperature"] == 1.5
    with pytest.raises(ConfigError, match=r"`poet` at 1\.5"):
        prepare_generation(batch.changed({"data.adapter": "by"}))


@pytest.mark.parametrize(("temperature", "expected"), [(0, {"top_k": 20}), (0.7, {"top_k": 0})])
def test_an_export_decodes_as_it_was_scored(tmp_path, temperature, expected):
    GenerationConfig(do_sample=True, temperature=0.9, top_k=20, repetition_penalty=1.1).save_pretrained(tmp_path)
    ModelCall().with_temperature(temperature).save(tmp_path)
    tiny_tokenizer().save_pretrained(tmp_path)
    write_decoding(tmp_path)

    assert read_sampling_defaults(tmp_path) == {"temperature": temperature or 1e-6} | expected  # what vLLM reads
    config = GenerationConfig.from_pretrained(tmp_path)
    assert config.eos_token_id == tiny_tokenizer().eos_token_id
    config.validate(strict=True)  # as transformers does before it saves a changed config


def test_merging_pruning_and_quantizing_keep_the_call(workspace, run):
    call = workspace.read_call("app")
    assert ModelCall.from_folder(find_model("artifact:app", storage=workspace.store).folder) == call
    plan = prepare_endpoint(workspace.make_serve_job(model={"source": "artifact:app"}, adapters=[]), is_running=True)
    assert ModelCall.from_folder(check_out_tokenizer(plan)) == call

    method = {"name": "prune", "remaining": 0.75, "multiple_of": 8}
    workspace.train("small", mapping="text", model__source="artifact:app", method=method, output__quantize="f32")
    assert workspace.read_call("small") == call
    assert ModelCall.from_folder(find_model("artifact:small", storage=workspace.store).folder) == call

    chats = [row | {"rules": "Only for calibration"} for row in ROWS]
    workspace.train("untrained", rows=chats, model__source="artifact:app", method=method, train__max_steps=0)
    assert workspace.read_call("untrained") == call


def test_a_corrupt_record_is_not_imported(workspace, run, tmp_path):
    folder = shutil.copytree(run / "adapter", tmp_path / "adapter")
    (folder / "call.json").write_text('{"decoding": "beam"}')
    request = ImportRequest(str(folder), "imported", str(workspace.model))
    with pytest.raises(ArtifactError, match="decoding"):
        import_artifact(workspace.registry, request, check_served=read_adapter_folder)
    assert "imported" not in workspace.registry.names()


def test_a_decision_model_that_is_pruned_on_text_still_decides(workspace):
    workspace.train("router", mapping={"name": "decision", "label": "team", "choices": ["net", "hr"]})
    method = {"name": "prune", "remaining": 0.75, "multiple_of": 8}
    workspace.train("small-router", mapping="text", model__source="artifact:router", method=method)

    saved = SavedModel.from_artifact(workspace.registry, workspace.registry.find("small-router"))
    assert (saved.task, saved.call.route, saved.call.labels) == ("decide", "/v1/decisions", ("net", "hr"))

    prompts = write_jsonl(workspace.root / "tickets.jsonl", [{"prompt": "ticket"}])
    with pytest.raises(ConfigError, match="`router` is a decision model"):
        plan_generation(tiny_generate_job(workspace.model, prompts, workspace.store, adapter="router"))


def test_python_and_the_chat_supply_the_system_message(workspace, run, monkeypatch):
    monkeypatch.setenv("LMRAY_STORE", workspace.store)
    scored = read_completions(run)["tuned"][0]
    turn = {"role": "user", "content": scored.prompt}

    model = lmray.open_model("app")
    for prompt in (scored.prompt, [turn], {"text": scored.prompt}):
        assert model.generate([prompt], max_tokens=8) == [scored.answer]
    assert model.generate([[{"role": "system", "content": "Other"}, turn]], max_tokens=8) != [scored.answer]

    with open_local_backend(f"{workspace.model}:app", max_tokens=1, temperature=0) as chat:
        supplied = list(chat.stream("app", [turn]))
        assert supplied == list(chat.stream("app", [{"role": "system", "content": SYSTEM}, turn]))
        assert supplied[-1].usage != list(chat.stream(str(workspace.model), [turn]))[-1].usage


def test_an_evaluation_gives_rows_the_trained_message(workspace, run, caplog):
    def prepare(mapping, **fields):
        data = {"train": [{"source": str(workspace.root / "app.jsonl"), "mapping": mapping}], "eval": {"split": 0.5}}
        tree = {"kind": "evaluate", "name": "test", "storage": workspace.store, "evaluate": {"tasks": ["loss"]}}
        tree |= {"model": {"source": str(workspace.model)}, "data": data, "targets": [{"label": "a", "adapter": "app"}]}
        examples = prepare_evaluation(decode_job(Document("evaluate.yaml", tree)).changed(fields)).held_out.examples
        return {example.messages[0]["content"] for example in examples}

    assert prepare(MAPPING) == prepare(MAPPING | {"system": None}) == {SYSTEM}
    assert "system message" not in caplog.text
    prepare(MAPPING | {"system": None}, targets=[{"label": "a", "adapter": "app", "num_fewshot": 1}])
    assert "3 of the 3" in caplog.text and SYSTEM not in caplog.text


def test_batches_supply_the_system_message(workspace, run):
    scored = read_completions(run)["tuned"][0]
    body = {"model": "app", "messages": [{"role": "user", "content": scored.prompt}], "max_tokens": 8}
    prompts = write_jsonl(workspace.root / "prompts.jsonl", [{"messages": body["messages"]}])
    line = {"custom_id": "a", "method": "POST", "url": "/v1/chat/completions", "body": body}
    requests = {"source": str(write_jsonl(workspace.root / "requests.jsonl", [line]))}

    def generate(**changes):
        tree = {"kind": "generate", "storage": workspace.store, "model": {"source": str(workspace.model)}}
        job = decode_job(Document("batch.yaml", tree | {"adapter": "app"} | changes))
        worker = GenerateWorker(job, plan_generation(job))
        worker.generate_shard(0)
        worker.close()
        [path] = output_folder(job).glob("*.jsonl")
        return json.loads(path.read_text())

    output = generate(name="prompts", data={"sources": [{"source": str(prompts)}]}, sampling={"max_tokens": 8})
    assert output["choices"][0]["text"].strip() == scored.answer.strip()
    reply = generate(name="requests", requests=requests)["response"]["body"]
    assert reply["choices"][0]["message"]["content"].strip() == scored.answer.strip()


def test_an_endpoint_takes_the_longest_row_also_after_a_promotion(workspace, run, tmp_path, caplog):
    registry = workspace.registry
    base = registry.find("app").base
    folder = shutil.copytree(run / "adapter", tmp_path / "adapter")
    registry.promote(registry.register("reader", folder, base=base).ref, "production")
    adapters = [{"artifact": "reader", "stage": "production"}]
    job = workspace.make_serve_job(model={"source": "artifact:reader@production"}, adapters=adapters)
    plan = prepare_endpoint(job, is_running=True)
    assert plan.max_length == 4096

    replace(workspace.read_call("app"), max_row_tokens=4300).save(folder)
    longer = registry.promote(registry.register("reader", folder, base=base).ref, "production")
    assert plan_promotion(job, {"": plan}, plan.model_name, f"artifact:{longer.ref}")[""].max_length == 5120

    limited = job.changed({"engine.max_length": 4096, "http.defaults.temperature": 0.5})
    plan = prepare_endpoint(limited, is_running=True)
    assert plan.max_length == 4096 and "4,300" in caplog.text
    assert plan.request_defaults.temperature == 0.5
