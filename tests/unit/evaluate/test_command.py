"""Building an evaluation job from command-line arguments."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest

from lmray.errors import ArtifactError, ConfigError
from lmray.evaluate.command import EvaluateCommand, make_job
from lmray.store.artifacts.artifact import Artifacts
from lmray.store.storage.store import open_store
from lmray.testing.tiny import tiny_adapter_folder


@pytest.fixture
def adapter(tiny_model, tmp_path):
    return tiny_adapter_folder(tiny_model, tmp_path / "run-7" / "adapter", seed=1)


def build(arguments: EvaluateCommand) -> Any:
    """The job, untyped so that any component's fields can be read."""
    return make_job(arguments)


def command(*targets, tasks="f1", data=("rows.jsonl",), **changes) -> EvaluateCommand:
    return EvaluateCommand(targets, tasks, data, **changes)


def test_all_data_is_evaluated_without_a_split():
    job = build(command("base", model="smollm2-135m", data=["a.jsonl", "b.jsonl"], max_examples=60, max_new_tokens=96))
    assert job.name == "evaluate-base" and job.model.source == "smollm2-135m"
    assert [one.label for one in job.targets] == ["base"] and job.targets[0].adapter is None
    assert [one.source for one in job.data.eval.sources] == ["a.jsonl", "b.jsonl"] and job.data.eval.split is None
    assert (job.evaluate.max_examples, job.evaluate.max_new_tokens) == (60, 96)


def test_grouped_split_and_column_mapping():
    job = build(
        command("base", model="m", split=0.2, by="topic", mapping="prompt=question,completion=答え", name="質問")
    )
    assert (job.data.eval.split, job.data.eval.by, job.name) == (0.2, "topic", "質問")
    mapping = job.data.train[0].mapping
    assert (mapping.prompt, mapping.completion) == ("question", "答え")
    assert build(command("base", model="m", mapping="bfcl")).data.train[0].mapping.name == "bfcl"


def test_tasks_with_fields():
    job = build(command("base", model="m", tasks="loss, bleu:tokenize=char:lowercase=true"))
    loss, bleu = job.evaluate.tasks
    assert loss.name == "loss" and (bleu.tokenize, bleu.lowercase) == ("char", True)


def test_benchmarks_need_no_data_and_accept_bracketed_lists():
    job = build(command("base", model="m", data=(), tasks="lm_eval:tasks=[arc_easy,hellaswag]:limit=10"))
    assert job.data is None
    (benchmarks,) = job.evaluate.tasks
    assert (benchmarks.tasks, benchmarks.limit) == (("arc_easy", "hellaswag"), 10)
    both = build(command("base", model="m", tasks="loss,lm_eval:tasks=arc_easy"))
    assert [task.name for task in both.evaluate.tasks] == ["loss", "lm_eval"] and both.data is not None


def test_base_model_comes_from_the_artifact(adapter, tiny_model):
    kept = Artifacts(open_store()).register(
        "関数", adapter, base={"source": str(tiny_model), "revision": "r1", "digest": "d"}
    )
    job = build(command("base", "関数", kept.ref))
    assert (job.model.source, job.model.revision) == (str(tiny_model), "r1")
    assert [one.label for one in job.targets] == ["base", "関数", kept.ref.replace("@", "-")]
    assert [one.adapter for one in job.targets] == [None, "関数", kept.ref]
    assert build(command("関数", model="other")).model.source == "other"


def test_adapter_folder_gives_the_base_model_and_its_run_gives_the_label(adapter, tiny_model):
    job = build(command(str(adapter), str(adapter)))
    assert job.model.source == str(tiny_model)
    assert [one.label for one in job.targets] == ["run-7", "run-7-again-1"]
    assert job.targets[0].adapter == str(adapter)


def test_folder_target_gets_a_label_and_an_absolute_path(tiny_model, tmp_path, monkeypatch):
    folder = tiny_adapter_folder(tiny_model, tmp_path / "私の adapter (2)", seed=1)
    monkeypatch.chdir(tmp_path)
    (target,) = build(command(folder.name)).targets
    assert (target.label, target.adapter) == ("私の-adapter-2", str(folder))


def test_full_models_are_targets_with_or_without_their_base(tiny_model):
    base = {"source": "smollm2-135m", "revision": None, "digest": "d"}
    Artifacts(open_store()).register("whole", tiny_model, base=base, kind="model")
    job = build(command("base", "artifact:whole"))
    assert job.model.source == "smollm2-135m"
    assert [(one.label, one.model) for one in job.targets] == [("base", None), ("whole", "artifact:whole")]
    assert build(command("whole")).model.source == "artifact:whole"
    (target,) = build(command(str(tiny_model))).targets
    assert (target.model, target.adapter) == (str(tiny_model), None)
    assert build(command(str(tiny_model))).model.source == str(tiny_model)
    with pytest.raises(ConfigError, match="--model: none given"):
        make_job(command("base", str(tiny_model)))


def test_adapter_without_a_base_model_is_rejected(adapter):
    path = adapter / "adapter_config.json"
    config = json.loads(path.read_text(encoding="utf-8")) | {"base_model_name_or_path": None}
    path.write_text(json.dumps(config), encoding="utf-8")
    with pytest.raises(ArtifactError, match="its base model"):
        make_job(command(str(adapter)))
    path.write_text("[]", encoding="utf-8")
    with pytest.raises(ArtifactError, match="its base model"):
        make_job(command(str(adapter)))
    path.write_text("{", encoding="utf-8")
    with pytest.raises(ArtifactError, match=r"adapter_config.json: .*corrupt"):
        make_job(command(str(adapter)))


@pytest.mark.parametrize(
    ("said", "found"),
    [
        (command(), "TARGET: none given"),
        (command("base"), "--model: none given"),
        (command("base", model="m", by="topic"), "--by: `topic` groups a split"),
        (command("base", model="m", tasks=" ,", data=()), "--data: none given"),
        (command("base", model="m", tasks="f2"), "unknown evaluation task `f2`"),
        (command("base", model="m", tasks="bleu:tokenize"), "`tokenize` is not `field=value`"),
        (command("base", model="m", mapping="prompt=q,completion"), "`completion` is not `field=value`"),
        (command("base", model="m", mapping="prompt=[,completion=a"), "--mapping: malformed YAML"),
        (command("base", model="m", data=()), "no `data`"),
        (command("base", model="m", data=(), tasks="lm_eval:tasks=[]"), "evaluate.tasks"),
        (command("base", model="m", split=1.5), "data.eval.split"),
        (command("base", "base", model="m", tasks="f1,f1"), "lists `f1` more than once"),
    ],
)
def test_invalid_arguments_are_rejected(said, found):
    with pytest.raises(ConfigError, match=found):
        make_job(said)


def test_unknown_artifact_is_reported():
    with pytest.raises(ArtifactError, match="artifact `nothing`"):
        make_job(command("nothing"))


def test_full_model_of_unknown_origin_gives_no_base(tiny_model):
    Artifacts(open_store()).register("whole", tiny_model, base={}, kind="model")
    with pytest.raises(ConfigError, match="no target names one") as caught:
        build(command("base", "whole"))
    assert caught.value.hint == "add `--model MODEL`"
    assert build(command("whole")).model.source == "artifact:whole"


def test_an_engine_that_splits_the_model_gets_this_machines_gpus(monkeypatch):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 4)
    job = build(command("base", model="m", engine="vllm:max_length=4096:arguments=[--enforce-eager]"))
    assert (job.engine.max_length, job.engine.arguments) == (4096, ("--enforce-eager",))
    assert job.resources.gpus_per_worker == 4 and job.engine.max_adapters == 0
    assert build(command("base", model="m", engine="vllm", gpus=2)).resources.gpus_per_worker == 2
    assert build(command("base", model="m", gpus=1)).resources.gpus_per_worker == 1
    assert build(command("base", model="m")).resources.gpus_per_worker == 0
    with pytest.raises(ConfigError, match="--engine vllm"):
        build(command("base", model="m", engine="vllm:4096"))


def test_a_file_is_read_like_the_training_data_if_its_columns_fit(adapter, tiny_model, tmp_path):
    artifacts, base = Artifacts(open_store()), {"source": str(tiny_model), "digest": "d"}
    origin = {"mappings": [{"name": "columns", "prompt": "text", "completion": "intent"}]}
    trained = artifacts.register("intents", adapter, kind="adapter", base=base, origin=origin)
    artifacts.register("derived", adapter, kind="adapter", base=base, parents=(trained.ref,))
    (fitting := tmp_path / "test.csv").write_text("text,intent\nwhere is it,track\n")
    (other := tmp_path / "other.csv").write_text("prompt,completion\nwhere is it,track\n")
    for target in ("intents", "derived"):
        first, second = build(command("base", target, data=[str(fitting), str(other)])).data.eval.sources
        assert (first.mapping.prompt, first.mapping.completion, second.mapping) == ("text", "intent", None)
    assert build(command("intents", data=[str(fitting)], mapping="text")).data.eval.sources[0].mapping.name == "text"


def test_the_order_of_targets_chooses_no_mapping(adapter, tmp_path):
    def register(name, /, **mapping):
        Artifacts(open_store()).register(name, adapter, base={"source": "m"}, origin={"mappings": [mapping]})

    file = tmp_path / "test.csv"
    file.write_text("text,label,rules\nwhere is it,a,be brief\n")
    register("old", name="decision", choices=["a", "b"], instructions="Which?")
    register("new", name="decision", choices=["c", "a"], instructions="Which one?")
    data = build(command("old", "new", data=[str(file)])).data
    assert data == build(command("new", "old", data=[str(file)])).data
    assert set(data.question.choices) == {"a", "b", "c"}

    register("plain", name="columns", prompt="text", completion="label")
    register("ruled", name="columns", prompt="text", completion="label", system="rules")
    with pytest.raises(ConfigError, match="different mappings") as caught:
        build(command("ruled", "plain", data=[str(file)]))
    _, pasted = shlex.split(str(caught.value.hint).split("`")[-2])
    assert build(command("ruled", "plain", data=[str(file)], mapping=pasted)).data.train[0].mapping.system == "rules"


def test_the_order_of_targets_chooses_no_base_model(adapter, tiny_model):
    for name in ("one", "two"):
        Artifacts(open_store()).register(name, tiny_model, base={"source": name, "digest": name}, kind="model")
    assert build(command("one", str(adapter))).model.source == str(tiny_model)
    assert build(command("one", "two")).model == build(command("two", "one")).model
    with pytest.raises(ConfigError, match="`--model one` or `--model two`"):
        build(command("base", "two", "one"))
    assert build(command("base", "one", "two", model="two")).model.source == "two"

    for name in ("three", "four"):
        Artifacts(open_store()).register(name, adapter, base={"source": name, "digest": name})
    with pytest.raises(ConfigError, match="different base models"):
        build(command("base", "three", "four"))
    both = build(command("three", "four"))
    assert [target.model or both.model.source for target in both.targets] == ["three", "four"]


@pytest.mark.parametrize("named", [None, "/another/machine/model"])
def test_a_folder_without_its_base_model_gets_that_of_the_other_target(adapter, tiny_model, tmp_path, named):
    copied = tiny_adapter_folder(tiny_model, tmp_path / "copied", seed=2)
    config = copied / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"base_model_name_or_path": named}))
    assert build(command(str(adapter), str(copied))).model.source == str(tiny_model)


def test_mappings_that_read_every_row_alike_are_not_refused(adapter, tmp_path):
    columns = {"name": "columns", "prompt": "instruction", "completion": "output"}
    for name, mapping in {"one": {"name": "alpaca"}, "two": columns}.items():
        Artifacts(open_store()).register(name, adapter, base={"source": "m"}, origin={"mappings": [mapping]})

    file = tmp_path / "test.csv"
    file.write_text("instruction,input,output\n" + "where is it,,here\n" * 300)
    assert build(command("one", "two", data=[str(file)])).data == build(command("two", "one", data=[str(file)])).data

    file.write_text(file.read_text() + "where is it,the key,here\n")
    with pytest.raises(ConfigError, match="different mappings"):
        build(command("one", "two", data=[str(file)]))


def list_warnings(job) -> list[str]:
    return [line for line in job.choices.lines if line.startswith("warning")]


def test_a_split_goes_by_label_if_that_of_the_training_did(adapter):
    artifacts = Artifacts(open_store())
    trained = artifacts.register("router", adapter, base={"source": "m"}, origin={"stratify": True})
    artifacts.register("derived", adapter, base={"source": "m"}, parents=(trained.ref,))
    artifacts.register("earlier", adapter, base={"source": "m"})

    for target in ("router", "derived"):
        assert build(command("base", target, split=0.2)).data.eval.stratify
    assert not build(command("router")).data.eval.stratify
    assert not build(command("earlier", split=0.2)).data.eval.stratify
    assert not list_warnings(build(command("base", "router", split=0.2)))

    assert "earlier" in list_warnings(build(command("earlier", "router", split=0.2)))[0]


def test_a_split_keeps_the_groups_of_the_training_together(adapter, tmp_path):
    Artifacts(open_store()).register("chat", adapter, base={"source": "m"}, origin={"by": "thread"})
    grouped = tmp_path / "grouped.csv"
    grouped.write_text("prompt,completion,thread,topic\nq,a,1,x\n")
    plain = tmp_path / "plain.csv"
    plain.write_text("prompt,completion\nq,a\n")

    assert build(command("chat", data=[str(grouped)], split=0.2)).data.eval.by == "thread"
    assert build(command("chat", data=[str(grouped)], split=0.2, by="topic")).data.eval.by == "topic"
    assert not list_warnings(build(command("chat", data=[str(grouped)], split=0.2)))

    job = build(command("chat", data=[str(plain)], split=0.2))
    assert job.data.eval.by is None and "`thread`" in list_warnings(job)[0]
