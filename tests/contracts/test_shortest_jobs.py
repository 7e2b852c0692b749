"""The shortest job gets what 0.5.0's `lmray new train` wrote for the same model and rows. `CASES` has those values."""

from __future__ import annotations

import pytest

from lmray.config import dump, dump_written
from lmray.config.reader import parse_value
from lmray.config.tree import get_value
from lmray.errors import ConfigError, DataError, RunChangedError
from lmray.job import PipelineJob, SweepJob, TrainJob
from lmray.job.stored import write_stored_job
from lmray.scheduling.queue import Cluster, NodeSpec
from lmray.store.storage.files import write_json
from lmray.store.storage.store import run_folder
from lmray.testing.jobs import write_jsonl
from lmray.testing.tiny import tiny_model_folder, tiny_tokenizer
from lmray.train.choices import choose_values, complete_job
from lmray.train.planning.identity import load_stored_plan
from lmray.train.planning.plan import make_plan
from lmray.train.planning.prepare import prepare_training
from tests.pooling_models import make_decisions, make_rows, save_model
from tests.support.base_model import untrained_model_folder
from tests.unit.components.pruning.test_keep_heads import qwen2  # noqa: F401  a fixture
from tests.unit.models.loading.test_prequantized import write_bnb_model

FIELDS = (
    *("data.eval.split", "data.max_length", "train.global_batch_size", "train.learning_rate"),
    *("train.num_train_epochs", "train.eval_steps", "train.early_stopping_patience", "train.load_best_model_at_end"),
)
NO_THINKING = {"enable_thinking": False}
THINKING_TEMPLATE = (
    "{% for turn in messages %}{{ '<|im_start|>' + turn.role + '\\n' + turn.content + '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}"
    "{% if enable_thinking is false %}{{ '<think>\\n\\n</think>\\n\\n' }}{% endif %}{% endif %}"
)
ODD_TOOLS_TEMPLATE = (
    "{% for turn in messages %}{{ '<|im_start|>' + turn.role + '\\n' + turn.content }}"
    "{% for call in turn.tool_calls or [] %}{{ 'do ' + call.function.name + (call.function.arguments | tojson) }}"
    "{% endfor %}{{ '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
PRUNE = {"name": "prune", "multiple_of": 8}
GRPO = {"name": "grpo", "rewards": ["exact_match"], "max_completion_length": 16}


def make_sums(count):
    return [{"prompt": f"{number} + 1?", "completion": str(number + 1)} for number in range(count)]


def make_pairs(count):
    return [{"prompt": f"{n} + 1?", "chosen": str(n + 1), "rejected": str(n)} for n in range(count)]


ROWS = {
    "30 sums": make_sums(30),
    "200 sums": make_sums(200),
    "1200 sums": make_sums(1200),
    "sentences": [{"prompt": f"Room {n}?", "completion": f"Room {n} is free " + "and clean " * 6} for n in range(150)],
    "json": [{"prompt": f"Room {n}?", "completion": f'{{"room": {n}}}'} for n in range(150)],
    "labels": make_decisions(150),
    "text": [{"text": f"Room {n} is free. " * 20} for n in range(150)],
    "pairs": make_pairs(200),
    "votes": [row | {"label": index % 3 > 0} for index, row in enumerate(make_sums(200))],
    "queries": make_rows(80),
}
SHORT = ["loss", "exact_match"]
CASES = {
    # The model, the rows and the written fields; then the values of FIELDS, the tasks, and other values.
    "few": ("chat", "30 sums", {}, (0.2, 64, 8, 1e-3, 10, None, None, False), SHORT, {}),
    "short": ("chat", "200 sums", {}, (0.1, 64, 8, 1e-3, 5.37, 12, 3, True), SHORT, {"evaluate.max_new_tokens": 32}),
    "many": ("chat", "1200 sums", {}, (0.1, 64, 8, 1e-3, 3, 34, 3, True), SHORT, {"data.packing": True}),
    "long": (
        *("chat", "sentences", {}, (0.2, 128, 8, 1e-3, 7.94, 8, 3, True), ["loss", "rouge"]),
        {"evaluate.max_new_tokens": 96, "evaluate.max_examples": 100},
    ),
    "json": ("chat", "json", {}, (0.2, 64, 8, 1e-3, 7.94, 8, 3, True), ["loss", "json_match"], {}),
    "labels": (
        *("chat", "labels", {}, (0.2, 192, 8, 1e-3, 7.81, 8, 3, True), ["loss", "decision"]),
        {"train.metric_for_best_model": "eval.log_loss", "data.eval.stratify": True},
    ),
    "text": ("chat", "text", {}, (0.2, 512, 8, 1e-3, 10, 5, 3, True), ["loss"], {"method.name": "pretrain"}),
    "full": ("chat", "200 sums", {"adapter": "full"}, (0.1, 64, 8, 2e-5, 5.37, 12, 3, True), SHORT, {}),
    "dpo": ("chat", "pairs", {"method": "dpo"}, (0.1, 64, 8, 1e-4, 2, 5, None, True), ["loss"], {}),
    "kto": ("chat", "votes", {"method": "kto"}, (0.1, 64, 8, 1e-4, 2, 5, None, True), ["loss"], {}),
    "reward": ("chat", "pairs", {"method": "reward"}, (0.1, 64, 8, 5e-4, 2, 5, None, True), [], {}),
    "grpo": ("chat", "200 sums", {"method": GRPO}, (0.1, 80, 32, 1e-5, 3, 14, None, False), SHORT, {}),
    "prune": ("chat", "200 sums", {"method": PRUNE}, (0.1, 64, 8, 1e-3, 5.37, 12, 3, True), SHORT, {}),
    "distill": ("chat", "200 sums", {"method": "distill"}, (0.1, 64, 8, 1e-3, 5.37, 12, 3, True), SHORT, {}),
    "embedder on labels": (
        *("embedder", "labels", {}, (0.2, 1024, 32, 3e-5, 10, None, None, False), ["decision"]),
        {"method.name": "embed", "adapter.name": "full", "data.train.0.mapping.name": "decision"},
    ),
    "embedder": (
        *("embedder", "queries", {}, (0.2, 1024, 64, 5e-5, 10, None, None, False), ["retrieval"]),
        {"method.name": "embed", "adapter.name": "full", "data.over_long": "truncate"},
    ),
}


@pytest.fixture
def make_job(tiny_model, tmp_path):
    def make(rows, *, model=tiny_model, data=None, **fields):
        source = str(write_jsonl(tmp_path / "rows.jsonl", rows))
        return TrainJob(name="own", model=str(model), data={"train": source, **(data or {})}, **fields)

    return make


def read(job, *keys):
    return tuple(get_value(dump(job), key.split(".")) for key in keys)


@pytest.mark.parametrize("case", CASES)
def test_the_shortest_job_gets_the_generated_values(make_job, tiny_model, tmp_path, case):
    kind, rows, written, values, tasks, others = CASES[case]
    model = save_model(tmp_path / "embedder", "encoder") if kind == "embedder" else tiny_model
    if case == "distill":
        written = {"method": {"name": "distill", "teacher": str(tiny_model)}}
    job = choose_values(make_job(ROWS[rows], model=model, **written))

    assert read(job, *FIELDS) == values
    assert [task.name for task in job.evaluate.tasks] == tasks
    assert read(job, *others) == tuple(others.values())
    assert (job.output.artifact, job.preemptible, job.resources.on_oom) == ("own", True, "halve")
    assert any(line.startswith("chosen     train.num_train_epochs") for line in job.choices.lines)


def test_the_hardware_changes_no_choice(make_job):
    one = choose_values(make_job(ROWS["200 sums"], resources={"gpus_per_worker": 0}))
    many = choose_values(make_job(ROWS["200 sums"], resources={"workers": 4, "gpus_per_worker": 1}))
    assert dump(many) | {"resources": None} == dump(one) | {"resources": None}


def test_the_shortest_job_takes_a_gpu_if_there_is_one(make_job):
    job = make_job(ROWS["30 sums"])
    request = job.request_resources()
    assert (request.gpus, request.is_gpu_optional) == (1, True)
    for count in (0, 1):
        assert job.resolve_gpus(Cluster((NodeSpec(8, 4 * count),))).resources.num_gpus == count


def test_written_values_win_and_the_others_follow_them(make_job):
    rows = ROWS["200 sums"]
    job = choose_values(make_job(rows, train={"num_train_epochs": 4, "learning_rate": 3e-4}, output=None))
    assert read(job, "train.num_train_epochs", "train.learning_rate", "output") == (4, 3e-4, None)
    assert not job.train.early_stopping_patience and not job.train.load_best_model_at_end

    job = choose_values(make_job(rows, data={"eval": None}, train={"per_device_train_batch_size": 32}))
    assert (job.data.eval, job.evaluate.tasks, job.global_batch_size, job.micro_batch_size) == (None, (), 32, 32)

    for others, batch_size in (({}, 8), ({"learning_rate": 1e-3}, 2)):
        job = choose_values(make_job(rows, train={"per_device_train_batch_size": 2, **others}))
        assert (job.global_batch_size, job.micro_batch_size) == (batch_size, 2)

    accumulating = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3}
    assert choose_values(make_job(rows, train=accumulating)).global_batch_size == 6


def test_a_written_value_is_checked_against_the_choices(make_job):
    job = choose_values(make_job(ROWS["labels"], train={"metric_for_best_model": "macro_f1"}))
    assert job.validation_task.name == "decision"
    assert choose_values(make_job(ROWS["30 sums"], train={"early_stopping_patience": 2})).train.eval_steps == 5

    with pytest.raises(ConfigError, match="macro_f1"):
        choose_values(make_job(ROWS["sentences"], train={"metric_for_best_model": "macro_f1"}))


def test_rows_that_cannot_be_split_are_all_trained(make_job):
    job = choose_values(make_job(make_sums(1)).changed({"data.train.0.weight": 12}))
    assert job.data.eval is None and any("no split is possible" in line for line in job.choices.lines)


def test_an_embedder_learns_only_from_relevant_documents(make_job, tmp_path):
    rows = [{"query": f"room {n // 2}", "document": f"page {n}", "label": n % 2} for n in range(40)]
    job = choose_values(make_job(rows, model=save_model(tmp_path / "embedder", "encoder")))
    assert not job.fits_head and job.data.train[0].mapping.min_relevance


def test_the_rule_and_the_run_tokenize_the_rows_once(make_job, monkeypatch):
    job = choose_values(make_job([{"prompt": f"{n} - 1?", "completion": str(n - 1)} for n in range(30)]))
    monkeypatch.setattr("lmray.data.tokenization.cache.tokenize_shards", None)
    assert len(prepare_training(job).train.examples) > 0
    monkeypatch.undo()

    with pytest.raises(DataError, match="at most 16"):
        prepare_training(job.changed({"data.max_length": 16}))


def test_no_row_that_fits_the_model_is_dropped(make_job, tmp_path):
    model = tiny_model_folder(tmp_path / "model", max_position_embeddings=2048)
    long_row = {"prompt": "x" * 1500, "completion": "long"}
    job = choose_values(make_job([*ROWS["1200 sums"], long_row], model=model))
    prepared = prepare_training(job)
    assert job.data.max_length == 1536 and not prepared.train.num_dropped + prepared.eval.num_dropped
    assert not job.data.packing, "an epoch would have three steps"

    rows = [*ROWS["30 sums"], {"prompt": "x" * 3000, "completion": "too long"}]
    with pytest.raises(DataError, match=r"rows.jsonl:31(?s:.*)at most 2048(?s:.*)data.over_long=drop"):
        choose_values(make_job(rows, model=model))
    for data in ({"over_long": "drop"}, {"max_length": 64}):
        prepared = prepare_training(choose_values(make_job(rows, model=model, data=data)))
        assert prepared.train.num_dropped + prepared.eval.num_dropped == 1


def test_a_model_gets_what_it_needs(make_job, tmp_path):
    base = untrained_model_folder(tmp_path / "base", template=tiny_tokenizer().chat_template)
    assert choose_values(make_job(ROWS["30 sums"], model=base)).model.chat_template == "chatml_eos"

    thinker = tiny_model_folder(tmp_path / "thinker")
    (thinker / "chat_template.jinja").write_text(THINKING_TEMPLATE)
    assert choose_values(make_job(ROWS["30 sums"], model=thinker)).model.chat_template_kwargs == NO_THINKING
    reasoned = [row | {"completion": f"<think>\nAdd one.\n</think>\n\n{row['completion']}"} for row in ROWS["30 sums"]]
    assert choose_values(make_job(reasoned, model=thinker)).model.chat_template_kwargs == {}


def test_a_plan_takes_the_value_that_its_warning_would_name(make_job, qwen2):  # noqa: F811
    method = {"name": "atp", "remaining": 0.6, "multiple_of": 8}
    job = make_job(ROWS["30 sums"], model=qwen2, method=method, train={"optim": "schedule_free_adamw"})
    keys = ("method.keep_heads", "method.schedule", "method.search_fraction", "train.lr_scheduler_type.name")
    chosen = choose_values(job)
    assert read(chosen, *keys) == (True, "progressive", 1, "constant")
    assert not [warning for warning in make_plan(chosen).warnings if "set `" in warning]

    written = choose_values(job.changed({"method.keep_heads": False, "method.schedule": "at once"}))
    assert read(written, *keys[:2]) == (False, "at once")


def test_an_embedder_reads_as_much_as_it_can_and_trains_the_dimensions_that_it_keeps(make_job, tmp_path):
    model = save_model(tmp_path / "embedder", "decoder")
    write_json(model / "sentence_bert_config.json", {"max_seq_length": 2048})
    write_json(model / "config_sentence_transformers.json", {"truncate_dim": 8})
    rows = [{"query": f"room {n}", "document": f"page {n} " * (1 if n else 200)} for n in range(20)]
    job = choose_values(make_job(rows, model=model))
    assert read(job, "data.max_length", "method.matryoshka_dims") == (2048, [8])


def test_lora_keeps_weights_that_are_stored_in_4_bits(make_job, wide_model, tmp_path):
    job = make_job(ROWS["30 sums"], model=write_bnb_model(wide_model, tmp_path / "packed"))
    assert choose_values(job).model.quantization == "nf4"
    assert choose_values(job.changed({"adapter": "full"})).model.quantization is None


def test_every_label_is_scored(make_job, tmp_path):
    rows = [{"prompt": f"Room {n}?", "completion": ("free", "taken")[n % 2]} for n in range(1100)]
    rows[1]["completion"] = "closed"
    data = {"eval": str(write_jsonl(tmp_path / "held.jsonl", rows))}
    job = choose_values(make_job([row | {"prompt": row["prompt"][1:]} for row in rows[:40]], data=data))
    assert job.evaluate.max_examples == 1000 and not any("no scored row" in one for one in make_plan(job).warnings)


def test_a_sweep_gets_its_jobs_values_but_for_what_its_space_decides(make_job):
    job = make_job(ROWS["200 sums"])
    sweep = choose_values(SweepJob(name="rates", job=job, space={"adapter.r": [4, 8]}))
    assert sweep.job == choose_values(job)
    assert sweep.scheduler.grace_steps == 30, "a quarter of 121 steps"
    assert choose_values(SweepJob(name="short", job=job.changed({"train.max_steps": 16}))).scheduler.grace_steps == 4

    space = {"train.per_device_train_batch_size": [2, 4], "train.num_train_epochs": [1, 2]}
    sweep = choose_values(SweepJob(name="sizes", job=job, space=space, objectives={"eval.exact_match": "max"}))
    assert sweep.job.train.global_batch_size is None and not sweep.job.train.early_stopping_patience

    with pytest.raises(ConfigError, match="no trial reports"):
        choose_values(SweepJob(name="labels", job=job, space=space, objectives={"eval.accuracy": "max"}))


def test_a_run_keeps_its_choices_and_chooses_again_what_is_no_longer_written(make_job, monkeypatch):
    job = make_job(ROWS["sentences"])
    first = complete_job(job.changed({"evaluate.tasks": ["loss"]}))
    run_folder(job).mkdir(parents=True)
    write_stored_job(run_folder(job), first)

    monkeypatch.setattr("lmray.job.hyperparameters.MAX_RATE", 1e-5)
    again = complete_job(job)
    assert again.train == first.train and again.data == first.data
    assert [task.name for task in again.evaluate.tasks] == ["loss", "rouge"] and again.evaluate.max_new_tokens == 96


def test_a_fraction_of_the_rows_is_scored_on_the_same_split(make_job):
    assert choose_values(make_job(ROWS["200 sums"], data={"train_fraction": 0.25})).data.eval.split == 0.1


def test_a_run_is_compared_only_in_what_changes_its_steps(make_job):
    job = make_job(ROWS["labels"])
    first = complete_job(job)
    run_folder(job).mkdir(parents=True)
    write_stored_job(run_folder(job), first)
    write_json(run_folder(job) / "plan.json", make_plan(first).to_json())

    smaller = complete_job(job.changed({"train.per_device_train_batch_size": 2}))
    assert load_stored_plan(smaller, prepare_training(smaller), run_folder(job))

    unscored = complete_job(job.changed({"evaluate.tasks": ["loss"]}))
    with pytest.raises(RunChangedError, match="metric_for_best_model") as caught:
        load_stored_plan(unscored, prepare_training(unscored), run_folder(job))
    assert "learning_rate" not in str(caught.value)


def test_a_step_registers_under_its_jobs_own_name(make_job):
    job = make_job(ROWS["30 sums"])
    unnamed = {key: value for key, value in dump_written(job).items() if key != "name"}
    promotion = {"promote": {"artifact": "${steps.tree.artifact}", "stage": "production"}}
    steps = {"object": {"job": job}, "tree": {"job": dump_written(job)}, "unnamed": {"job": unnamed}}

    pipeline = PipelineJob(name="release", steps=steps | {"promote": promotion}).changed({"priority": 1})

    assert [pipeline.steps[name].job.output.artifact for name in steps] == ["own", "own", "release.unnamed"]


def test_a_sweep_stops_at_different_rates_and_gives_each_model_what_it_needs(make_job, tiny_model, tmp_path):
    job = make_job(ROWS["1200 sums"])
    adapters = {"adapter": ["lora", "full"]}
    with pytest.raises(ConfigError, match="rates from 2e-05") as caught:
        choose_values(SweepJob(name="adapters", job=job, space=adapters))
    rates = parse_value(caught.value.hint.split("`")[1], "the hint")
    assert not choose_values(SweepJob(name="adapters", job=job, space=adapters | rates)).job.data.packing

    thinker = tiny_model_folder(tmp_path / "thinker")
    (thinker / "chat_template.jinja").write_text(THINKING_TEMPLATE)
    job = make_job(ROWS["30 sums"])
    sweep = SweepJob(name="bases", job=job, space={"model.source": [str(tiny_model), str(thinker)]})
    first = complete_job(sweep)
    assert [one.get("chat_template_kwargs") for one in first.space["model"].choice] == [None, NO_THINKING]

    run_folder(sweep).mkdir(parents=True)
    write_stored_job(run_folder(sweep), first)
    assert dump(complete_job(sweep)) == dump(first)


def test_tool_calls_that_no_endpoint_parses_stop_the_plan(make_job, tiny_model, tmp_path):
    model = tiny_model_folder(tmp_path / "model")
    (model / "chat_template.jinja").write_text(ODD_TOOLS_TEMPLATE)
    call = {"type": "function", "function": {"name": "book", "arguments": {"room": 1}}}
    answer = {"role": "assistant", "content": "", "tool_calls": [call]}
    job = make_job([{"messages": [{"role": "user", "content": f"Room {n}"}, answer]} for n in range(20)], model=model)
    with pytest.raises(ConfigError, match="cannot parse"):
        choose_values(job)

    bases = {"model.source": [str(tiny_model), str(model)]}
    with pytest.raises(ConfigError, match=r"job\.model\.chat_template=chatml"):
        choose_values(SweepJob(name="bases", job=job.changed({"model": str(tiny_model)}), space=bases))

    for template, is_warned in (("chatml", False), (None, True)):
        warnings = make_plan(choose_values(job.changed({"model.chat_template": template}))).warnings
        assert any("cannot parse" in warning for warning in warnings) == is_warned
