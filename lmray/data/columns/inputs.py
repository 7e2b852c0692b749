"""Finds the columns that a model is given, once the answer is known."""

from __future__ import annotations

from collections.abc import Sequence

from lmray.data.columns.kinds import MIN_PROSE_WIDTH, Column, choose_by_name, sort_by_name
from lmray.data.columns.names import (
    PROMPT_WORDS,
    find_meaning,
)
from lmray.data.columns.table import (
    UNWANTED_WORDS,
    Table,
    has_words,
    is_content,
    is_named_input,
    is_version_of,
)

MAX_REFERENCE_WIDTH = 100
"""A shorter text that is no sentence may be only the name of a source."""
MATERIAL_WORDS = """
    article document text paragraph para story table code html history dialogue conversation transcript tweet post
"""
"""These name what a question or an instruction is about."""
RECORD_WORDS = "note memo support file html page section"
"""These usually describe a row, but a long text of such a name before the answer may be what is asked about."""
MANNER_WORDS = "task style tone audience target tgt"
"""A label of such a name, like `target_language`, may say what is to be made of a text."""


def take_system(table: Table) -> Column | None:
    """In a help desk's table, `system` names a product."""
    for column in table.free:
        is_message = len(column.words) > 1 or column.has_sentences or column.width >= MIN_PROSE_WIDTH
        if column.meaning == "system" and has_words(column) and is_message:
            return table.take(column)
    return None


def take_inputs(table: Table, answer: Column) -> list[Column]:
    _drop_references(table, answer)
    _drop_asides(table, answer)
    named = [column for column in table.free if is_named_input(column)]
    if answer.kind == "label":  # a summary or code is judged too
        named += [column for column in table.free if column.meaning == "derived" and column.kind == "text"]
    if not any(column.meaning in ("question", "body") for column in named):
        named += [column for column in table.free if column.meaning == "asker" and column.kind == "text"]
    elif answer.meaning == "answerer":
        named += [column for column in table.free if column.meaning == "asker" and column.has_sentences]
    if turns := [column for column in table.free if column.kind == "messages"]:
        named = list(dict.fromkeys([*turns, *named]))
    inputs = _drop_side_texts(table, _drop_repeated(named, answer), answer)

    unknown = [column for column in table.free if column not in named and is_content(column)]
    if not inputs:
        inputs = _find_unnamed_inputs(table, unknown)
    if inputs and all(column.meaning == "title" or not (column.meaning or column.is_prose) for column in inputs):
        # The text below a title may have any name, such as `notes`.
        unknown += [column for column in table.free if column.meaning == "remark" and column.is_prose]
    unknown += _list_records(table, inputs, answer)
    for column in unknown:
        if column not in inputs and _may_be_missed_input(column, inputs, answer):
            table.doubts.append(f"`{column.name}` may be part of the input")
            inputs.append(column)

    if turns and len(inputs) > 1:
        other = next(column for column in inputs if column is not turns[0])
        table.doubts.append(f"`{other.name}` may be part of the input, and would not be read")
        return turns[:1]
    _check_inputs(table, inputs, answer)
    if all(column.meaning == "body" for column in inputs):  # a form may offer a few subjects to choose from
        for column in [one for one in table.free if one.kind == "label" and one.meaning == "title"]:
            table.leave_out(column)
    for column in _list_manners(table, inputs, answer):
        table.leave_out(column)
    if answer.meaning in ("class", "attribute") and any(column.meaning == "question" for column in inputs):
        for column in table.free:
            if column.is_prose and column.meaning in ("remark", "body") and not answer.has_word("label"):
                table.add_rival(column, answer)
    return sorted([*inputs, *table.judged], key=table.columns.index)


def is_material(column: Column) -> bool:
    return column.is_prose and column.is_named(MATERIAL_WORDS, "source input full chat")


def _list_records(table: Table, inputs: Sequence[Column], answer: Column) -> list[Column]:
    """The long notes or files before the answer to a question that has no other context."""
    if [column.meaning for column in inputs] != ["question"]:
        return []
    later = table.list_later(answer)
    records = [one for one in table.free if one.meaning in ("remark", "origin") and one.has_word(RECORD_WORDS)]
    return [one for one in records if one.is_prose and one not in later and one.width > 4 * inputs[0].width]


def _list_manners(table: Table, inputs: Sequence[Column], answer: Column) -> list[Column]:
    """The labels that may choose among several ways to answer, where no input asks for one."""
    if answer.kind != "text" or any(column.has_word("question instruction prompt query") for column in inputs):
        return []
    labels = [column for column in table.free if column.kind == "label" and column.num_distinct > 1]
    return [column for column in labels if column.has_word(MANNER_WORDS) and column not in inputs]


def _drop_references(table: Table, answer: Column) -> None:
    """After its question and answer, an FAQ may name a document, a product or a contact."""
    later = table.list_later(answer)
    has_question = any(column.has_word("question") and column.is_prose for column in table.free if column not in later)
    if not (has_question and answer.meaning == "answer" and answer.is_prose):
        return
    for column in later:
        is_name = _holds_names(column)
        if is_name and column in table.free and (column.meaning is None or column.has_word("document article email")):
            table.take(column)


def _drop_asides(table: Table, answer: Column) -> None:
    """Where names tell the input and the answer, leaves out the texts that the answer hardly depends on."""
    lead = _find_lead(table, answer)
    if lead is None or answer.meaning is None:
        return

    for column in list(table.free):
        if column is lead or column.kind not in ("text", "JSON") or not is_content(column):
            continue
        if lead.is_part_of(column) or is_version_of(column, lead):  # `_drop_repeated` sees to these
            continue
        may_be_read = is_named_input(column) or column.meaning == "derived"
        may_be_read = may_be_read or _may_be_missed_input(column, [lead], answer)
        if may_be_read and _is_aside(table, column, lead, answer) and not _is_needed(column, lead, answer):
            table.leave_out(column)


def _find_lead(table: Table, answer: Column) -> Column | None:
    """The column that is most plainly called the input. Only a label may stand before its input."""
    leads = []
    for column in table.free:
        is_plain = column.kind == "text" and column.is_named("question query prompt text utterance sentence", "")
        is_input = column.meaning in ("question", "body", "asker") and column.is_prose
        if (is_plain or is_input) and (answer.kind == "label" or column not in table.list_later(answer)):
            leads.append(column)
    return choose_by_name(leads, PROMPT_WORDS)


def _is_aside(table: Table, column: Column, lead: Column, answer: Column) -> bool:
    """Whether the place or the name of `column` says that it was added to a complete example."""
    is_last = column in table.list_later(answer) and column in table.list_later(lead)
    if column.meaning == "title":  # beside its text, a title belongs to it
        is_apart = is_last and answer in table.list_later(lead)
        return is_apart and answer.kind == "label" and choose_by_name([lead, column], PROMPT_WORDS) is lead
    if is_last:
        return True

    if column.words[:-1] == lead.words:  # `text_en` and `text_stemmed`, unlike `question_body`
        return find_meaning(column.words[-1:]) is None
    if column.words[1:] == lead.words:
        return column.has_word("selected translated")
    if column.has_word("cause"):  # it is not known when a fault is reported
        return answer.has_word("resolution")
    is_faq = lead.meaning == "question" and answer.meaning == "answer" and answer.has_sentences
    is_review = lead.meaning == "body" and answer.meaning == "class" and column.width < lead.width
    is_about_product = is_review and column.has_word("product item name")
    return (is_faq or is_about_product) and column.meaning is None and _holds_names(column)


def _holds_names(column: Column) -> bool:
    return column.kind == "text" and not column.has_sentences and column.width < MAX_REFERENCE_WIDTH


def _is_needed(column: Column, lead: Column, answer: Column) -> bool:
    """Whether the answer to `lead` may depend on `column`, wherever that column stands."""
    is_source = lead.has_word("question") and column.is_named("source", "text document article paragraph")
    if is_source and answer.has_sentences:
        return False
    if column.has_word("evidence"):  # after a written answer, it says where the answer is from
        return not answer.has_sentences
    if column.meaning in ("context", "detail", "choices", "system") or _are_numbered(lead, column):
        return True
    if answer.kind == "label" and (column.words == lead.words or column.has_word("pair b second parent")):
        return True
    if column.meaning == "question":
        return not set(lead.words) <= set(column.words)
    if 2 * lead.num_distinct <= column.num_distinct and 2 * lead.num_distinct <= answer.num_distinct:
        return True  # the same question has other answers
    is_long = column.width > 2 * max(lead.width, answer.width)
    may_hold_answer = is_long or (column.has_sentences and not answer.is_prose)
    if lead.meaning == "question" and is_material(column) and (may_hold_answer or lead.has_word("instruction")):
        return True
    if answer.is_flag and (lead.has_word("query") or column.has_word("paraphrase")):  # the label judges a pair
        return True
    if answer.meaning == "attribute" and len(lead.words) > 1 and column.words[1:] == lead.words[1:]:
        return True  # `formal_text` and `casual_text` are a pair, which a topic may only file
    if answer.kind == "label":
        return (lead.meaning == "question" and column.meaning == "body") or column.width > 4 * lead.width
    return not answer.has_sentences and (column.width > 2 * lead.width or answer.is_part_of(column))


def _drop_side_texts(table: Table, inputs: list[Column], answer: Column) -> list[Column]:
    """Leaves out a title or a comment where it only describes the row."""
    later = table.list_later(answer)
    if any(column not in later and column.meaning != "title" for column in inputs):
        inputs = [column for column in inputs if not (column in later and column.has_word("comment feedback"))]

    has_question = any(column.meaning == "question" for column in inputs)
    has_context = any(column.meaning == "context" for column in inputs)
    is_answered = has_question and (has_context or answer.meaning == "answer")
    is_rewritten = answer.meaning == "derived" and answer.kind == "text"  # a title would give a summary away
    if not is_answered and not is_rewritten:
        return inputs
    kept = []
    for column in inputs:
        is_side = column.meaning in ("title", "detail") or column.has_word("comment feedback")
        if not is_side or column.has_word("question") or _is_subject_line(table, column, inputs):
            kept.append(column)
    if not kept:
        return inputs

    for column in inputs:
        may_matter = column.meaning == "detail" or (not has_context and column.kind == "text" and column not in later)
        if may_matter and column not in kept:
            table.leave_out(column)
    return kept


def _is_subject_line(table: Table, column: Column, inputs: Sequence[Column]) -> bool:
    """A subject above the body of an inquiry is part of it. Above a plain `question` it may be a school subject."""
    bodies = [one for one in inputs if one.meaning == "question" and one.has_word("text body content description")]
    return (
        column.has_word("subject") and column.kind == "text" and any(one in table.list_later(column) for one in bodies)
    )


def _find_unnamed_inputs(table: Table, unknown: list[Column]) -> list[Column]:
    if unknown:
        longest = max(unknown, key=lambda column: column.width)
        return [column for column in unknown if column is longest or column.words == longest.words]
    rest = [column for column in table.free if has_words(column)]
    if any(column.is_prose for column in rest):
        rest = [column for column in rest if column.meaning != "origin" or column.is_prose]
    if len(rest) == 1 and rest[0].kind == "text" and rest[0].has_word("topic"):
        return rest
    has_amounts = any(column.kind == "number" for column in table.free)
    if len(rest) != 1 or has_amounts or rest[0].meaning in ("origin", "property", "class", "attribute"):
        table.doubts.append("no column is known to hold the input")
    return sorted(rest, key=lambda column: -column.width)[:1]


def _check_inputs(table: Table, inputs: Sequence[Column], answer: Column) -> None:
    """Several inputs may be versions of one text, or one may be the answer to another."""
    if answer.words == ["label"]:  # it may judge a pair, but not one that it stands between
        later = table.list_later(answer)
        if any(column.meaning == "body" and column not in later for column in inputs):
            for column in inputs:
                if column in later and column.meaning in ("body", "derived"):
                    table.doubts.append(f"`{column.name}` may be part of the input, or may be made from it")
        return
    bodies = [column for column in inputs if column.meaning == "body"]
    questions = [column for column in inputs if column.meaning == "question" and not column.has_word("input")]
    for group in (bodies, questions):
        if len(group) < 2 or any(column.has_word("instruction") for column in group):
            continue
        if answer.kind == "text" or not _are_numbered(group[0], group[1]):
            table.doubts.append(f"`{group[0].name}` and `{group[1].name}` may both be the input, or only one of them")
    if questions and bodies and answer in table.columns:
        between = table.columns[table.columns.index(questions[0]) : table.columns.index(bodies[0])]
        if answer in between:
            table.doubts.append(f"`{bodies[0].name}` may be part of the input, or may explain the answer")


def _may_be_missed_input(column: Column, inputs: Sequence[Column], answer: Column) -> bool:
    if column.has_word(UNWANTED_WORDS) or any(column.is_part_of(other) for other in inputs):
        return False
    if column.num_distinct == 1 or (column.has_word("source reference") and column.width < MAX_REFERENCE_WIDTH):
        return False
    if column.kind == "JSON":
        return column.width >= MIN_PROSE_WIDTH and inputs[0].kind != "messages"
    is_comparable = 2 * column.width >= max(other.width for other in inputs)
    return column.is_prose or (is_comparable and answer.meaning != "answer")


def _drop_repeated(inputs: Sequence[Column], answer: Column) -> list[Column]:
    """Leaves out what another input repeats, and a text in which a template has joined the input and the answer."""
    kept = sort_by_name(inputs, PROMPT_WORDS)
    for column in list(kept):
        is_joined = answer.is_part_of(column) and any(one.is_part_of(column) for one in kept if one is not column)
        if is_joined and column.words in (["text"], ["prompt"]) and len(kept) > 1:
            kept.remove(column)
    for column in kept[::-1]:
        others = [other for other in kept if other is not column]
        is_repeated = any(column.is_part_of(other) for other in others)
        is_pointer = column.meaning in ("detail", "question") and all(column.texts != one.texts for one in others)
        if (is_repeated and not is_pointer) or any(is_version_of(column, other) for other in others):
            kept.remove(column)
    return kept


def _are_numbered(first: Column, second: Column) -> bool:
    """`sentence1` and `sentence2`, or `text_a` and `text_b`."""
    return first.name[:-1] == second.name[:-1]
