"""Leads from the per-example scores of a task back to the rows that they were measured on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from lmray.components.tasks.base import ScoredExample, Task
from lmray.data.base import Example
from lmray.data.batching.batch import PackedDataset
from lmray.data.caching.examples import get_locations
from lmray.evaluate.completions import sample_evenly
from lmray.evaluate.evaluator import EvalData
from lmray.job import EvaluateArgs


def list_scored_examples(
    task: Task, scored: Sequence[ScoredExample], held_out: EvalData, args: EvaluateArgs
) -> Sequence[Example] | None:
    """The example behind each of `scored`. None if the task does not score the validation rows one by one.

    An example occurs several times if it has several losses, as a conversation may whose turns are tokenized apart.
    """
    if task.needs in ("model", "own_loss", "pooling"):  # these bring their own rows, or merge rows into queries
        return None

    if task.needs == "loss":
        indices = list_tokenized_indices(held_out)
        if indices is None:
            return None
        examples = [held_out.examples[index] for index in indices]
    else:
        examples = sample_evenly(held_out.examples, args.max_examples)
    return examples if len(examples) == len(scored) else None


def list_tokenized_indices(held_out: EvalData) -> list[int] | None:
    """For each tokenized example of `held_out.rows`, in the order of the losses, its index in `held_out.examples`.

    Packing changes the order, and a row that is too long is missing. None if the rows cannot be told apart.
    """
    rows = held_out.rows
    places = list(get_locations(held_out.examples))
    if isinstance(rows, PackedDataset):
        table = rows.table
        sources: list[int] = table.sources[rows.example_indices].tolist()
        tokenized_places = [table.locations[source] for source in sources]

        # Indices come first, because two rows may share a location, as those of two sheets of one workbook do.
        for num_sides in (1, 2):  # a preference row is tokenized as two conversations
            if len(table.locations) == num_sides * len(places):
                indices = [source // num_sides for source in sources]
                if [places[index] for index in indices] == tokenized_places:
                    return indices
    else:
        tokenized_places = [item.where for row in rows for item in row]

    # The examples are a selection of those that were tokenized, such as the rows that have a reference answer.
    counts = Counter(places)
    if any(counts[place] != 1 for place in tokenized_places):
        return None
    index_by_place = {place: index for index, place in enumerate(places)}
    return [index_by_place[place] for place in tokenized_places]
