"""`lmray new`: generates a job file. The file goes to stdout, notes about the input to stderr."""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lmray.cli.output import CLIENT, clean_stdout, print_stderr
from lmray.cli.remote import JOB_PATH_VARIABLE, Paths, add_address, find_path_from_stdout
from lmray.cli.stdout_file import find_stdout_path
from lmray.errors import ConfigError
from lmray.new.command import (
    DEFAULT_EMBEDDER,
    DEFAULT_MODEL,
    DEFAULT_TEACHER,
    DEFAULT_VISION_MODEL,
    scaffold_training,
)
from lmray.new.hints import check_data_argument, is_override, reword_errors, to_command_line
from lmray.store.storage.target import format_local_option

if TYPE_CHECKING:
    from lmray.config.writer import Scaffold


DATA_HELP = (
    "Labeled rows: files, folders, URLs or hf:OWNER/NAME. Also overrides of the job's fields, like data.bad_rows=skip."
)
MODEL_HELP = (
    "Base model: a Hub id, or a folder. Default: that of the artifact, if it exists; else a Qwen3 that suits the GPUs; "
    f"on CPUs, {DEFAULT_MODEL}, or {DEFAULT_VISION_MODEL} for images, or for short texts with labels an embedder "
    f"like {DEFAULT_EMBEDDER}, which gets a linear head."
)
EMBED_HELP = f"Train an embedder for search, by default {DEFAULT_EMBEDDER}, or the reranker that --model names."
MAPPING_HELP = (
    "The columns of DATA, as in a job: '{prompt: COLUMN, completion: COLUMN}', or with --embed "
    "'{name: retrieval, query: COLUMN, document: COLUMN}'. Default: guessed."
)
EVAL_HELP = (
    "Rows to validate on, read like DATA. Default: those that DATA marks by a file's name or in a column, else a "
    "fraction of DATA."
)
GENERATE_HELP = "For a column of labels: train the model to write them in a chat, instead of for /v1/decisions."
TEACHER_HELP = (
    f"The model that writes new rows. Default: that of --model; else one that suits the GPUs, or {DEFAULT_TEACHER}."
)
app = typer.Typer(
    no_args_is_help=True, help="Generate a job file for your own data or artifacts, or from another tool's config."
)
NameOption = Annotated[
    str | None, typer.Option("--name", help="Name of the run and its artifact. Default: derived from the data.")
]
TRAIN_PATHS = Paths(sent=("data", "documents", "unlabeled", "eval"), models=("model", "teacher"), writes_job=True)


@app.command()
@partial(add_address, paths=TRAIN_PATHS)
def train(
    data: Annotated[
        list[str] | None,
        typer.Argument(metavar="[DATA...]", help=DATA_HELP),
    ] = None,
    model: Annotated[str | None, typer.Option(help=MODEL_HELP)] = None,
    name: NameOption = None,
    *,
    embed: Annotated[bool, typer.Option("--embed", help=EMBED_HELP)] = False,
    mapping: Annotated[str | None, typer.Option(help=MAPPING_HELP)] = None,
    generate: Annotated[bool, typer.Option("--generate", help=GENERATE_HELP)] = False,
    documents: Annotated[
        list[str] | None,
        typer.Option(metavar="FOLDER", help="Documents that a teacher writes questions and answers about."),
    ] = None,
    unlabeled: Annotated[
        list[str] | None,
        typer.Option("--unlabeled", metavar="FILE", help="Prompts that a teacher completes."),
    ] = None,
    teacher: Annotated[str | None, typer.Option(help=TEACHER_HELP)] = None,
    sheet: Annotated[str | None, typer.Option(help="Sheet of DATA. Default: the first visible one.")] = None,
    header_row: Annotated[
        int | None, typer.Option(min=1, help="Row of DATA with the column names. Default: found below titles.")
    ] = None,
    encoding: Annotated[str | None, typer.Option(help="Encoding of DATA, if not UTF-8: cp1252, gb18030, ...")] = None,
    quoting: Annotated[
        str | None,
        typer.Option(help="csv if quotes enclose the cells of DATA, none if they are text. Default: detected."),
    ] = None,
    eval: Annotated[list[str] | None, typer.Option(metavar="FILE", help=EVAL_HELP)] = None,
) -> None:
    """Generate a training job for your data; with --documents or --unlabeled, a pipeline from synthesis to promotion.

    Example: lmray new train faq.csv > job.yaml
    """
    from lmray.config.reader import parse_value

    arguments = data or []
    for argument in arguments:
        check_data_argument(argument)
    with clean_stdout(True), reword_errors(to_command_line):
        scaffold = scaffold_training(
            [argument for argument in arguments if not is_override(argument)],
            model=model,
            name=name,
            embed=embed,
            mapping=mapping and parse_value(mapping, "--mapping"),
            generate=generate,
            documents=documents or [],
            unlabeled=unlabeled or [],
            teacher=teacher,
            reading={"sheet": sheet, "header_row": header_row, "encoding": encoding, "quoting": quoting},
            on_cluster=CLIENT.get() is not None,
            eval=eval or [],
            overrides=list(filter(is_override, arguments)),
        )
    _print_scaffold(replace(scaffold, findings=tuple(map(to_command_line, scaffold.findings))), "job.yaml")


@app.command()
@add_address
def serve(
    artifacts: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[ARTIFACT...]", help="NAME or NAME@STAGE. Default: all artifacts of the last trained base model."
        ),
    ] = None,
    name: Annotated[str, typer.Option("--name", help="Name of the endpoint.")] = "endpoint",
) -> None:
    """Generate a serving job for your artifacts.

    Example: lmray new serve faq > serve.yaml
    """
    with clean_stdout(True):
        from lmray.new.serve import scaffold_serve_job

        if CLIENT.get() is None:
            scaffold = scaffold_serve_job(artifacts or (), name=name)
        else:
            from lmray.on_ray.jobs.command import find_serve_address

            address = find_serve_address(name)
            scaffold = scaffold_serve_job(artifacts or (), name=name, address=address)
    _print_scaffold(scaffold, "serve.yaml", has_data=False)


@app.command()
@partial(add_address, paths=Paths(job="file", models=("base",)))
def sweep(
    file: Annotated[Path, typer.Argument(metavar="JOB", help="A training job.")],
    name: Annotated[str | None, typer.Option("--name", help="Name of the sweep. Default: after the job.")] = None,
    *,
    prune: Annotated[bool, typer.Option("--prune", help="Also search the pruning ratio, for a Pareto front.")] = False,
    compress: Annotated[
        bool, typer.Option("--compress", help="Search for the smallest model instead: quantization, base and pruning.")
    ] = False,
    base: Annotated[
        list[str] | None, typer.Option(help="Another base model to compare with the job's own, by the task's score.")
    ] = None,
    budget: Annotated[
        str | None,
        typer.Option(help="A number of trials, or a time on this machine or at --address, such as 90m or 2h."),
    ] = None,
    sample: Annotated[
        bool, typer.Option("--sample", help="For long jobs: search only the learning rate, on a sample of the rows.")
    ] = False,
) -> None:
    """Generate a sweep over the learning rate, rank and alpha of a training job, or over base models.

    Example: lmray new sweep job.yaml > sweep.yaml
    """
    with clean_stdout(True):
        from lmray.api.runner.checks import check_train
        from lmray.job import TrainJob, load
        from lmray.new.sweep import (
            scaffold_base_models,
            scaffold_compression,
            scaffold_sample_search,
            scaffold_sweep,
        )
        from lmray.on_ray.capacity.auto_gpus import resolve_auto_gpus
        from lmray.on_ray.preflight import find_cluster_nodes

        on_cluster = CLIENT.get() is not None

        def estimate_seconds(job: TrainJob) -> float:
            """Two trials on a CPU share its cores."""
            report = check_train(job, cluster=on_cluster, examples=0, trial=True)
            seconds = report.value["preflight"]["total_seconds"][1]
            return seconds if job.resources.num_gpus else 2 * seconds

        if not isinstance(job := load(file), TrainJob):
            raise ConfigError(str(file), f"is of kind `{job.kind}`", allowed="a job of kind `train`")
        path = os.environ[JOB_PATH_VARIABLE] if on_cluster else find_path_from_stdout(file)
        if sample and (prune or compress or base or budget):
            found = "tries five learning rates, so it takes none of `--prune`, `--compress`, `--base` and `--budget`"
            raise ConfigError("--sample", found, hint="leave out `--sample`, or the other option")
        if compress and budget:
            raise ConfigError("--budget", "does not apply to the grid of `--compress`", hint="leave it out")
        if base and prune and not compress:
            hint = "leave out `--prune`, or replace it with `--compress`, which also prunes each base model"
            raise ConfigError("--base", "does not apply with `--prune`, which prunes one tuned model", hint=hint)

        job = resolve_auto_gpus(job, on_cluster=on_cluster)
        nodes = find_cluster_nodes() if on_cluster else ()
        if compress:
            scaffold = scaffold_compression(job, path, name=name, bases=base or ())
        elif sample:
            scaffold = scaffold_sample_search(job, path, name=name)
        elif base:
            scaffold = scaffold_base_models(
                job, path, name=name, bases=base, budget=budget, time=estimate_seconds, nodes=nodes
            )
        else:
            scaffold = scaffold_sweep(
                job, path, name=name, prune=prune, budget=budget, time=estimate_seconds, nodes=nodes
            )
    _print_scaffold(scaffold, "sweep.yaml")


@app.command("from")
def from_config(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="A config or shell script; `-` for stdin; or a command line in quotes. It is never run.",
        ),
    ],
    name: Annotated[
        str | None, typer.Option("--name", help="Name of the run and its artifact. Default: that of the file.")
    ] = None,
    *,
    workers: Annotated[
        int | None,
        typer.Option(min=1, help="Number of GPUs that the config is run on. Default: what it says, else 1."),
    ] = None,
    method: Annotated[
        str | None, typer.Option(help="The TRL command that the config is for: sft, dpo, kto, reward or grpo.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Write the job even with unsupported keys, which become comments.")
    ] = False,
) -> None:
    """Convert a config of LLaMA-Factory, axolotl or TRL, or an LMFlow script, into a training job.

    Example: lmray new from llama3_lora_sft.yaml > job.yaml
    """
    with clean_stdout(True):
        from lmray.cli.convert.program import convert_file

        scaffold = convert_file(file, name=name, workers=workers, method=method, force=force)
    _print_scaffold(scaffold, "job.yaml")


def _print_scaffold(scaffold: Scaffold, default_file: str, *, has_data: bool = True) -> None:
    for line in scaffold.findings:
        print_stderr(line)
    if CLIENT.get() is None:
        file = find_stdout_file()
        first = "" if file else f"write this to a file with `> {default_file}`, then "
        check = f"lmray check {file or default_file}{format_local_option()}"
        print_stderr(f"next       {first}{check}, then lmray run {file or default_file}")
    else:
        command = f"lmray submit {default_file} --upload" if has_data else f"lmray submit {default_file}"
        print_stderr(f"next       with this in {default_file}: {command}, with the same --address if you gave one")
    print(scaffold.text, end="", flush=True)


def find_stdout_file() -> str | None:
    """Shell-quoted path of the file that stdout is redirected to. None for a terminal or pipe."""
    path = find_stdout_path()
    return shlex.quote(os.path.relpath(path)) if path else None
