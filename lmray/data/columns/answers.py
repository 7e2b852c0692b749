"""Finds the column that a model should learn to write: an answer, a label, or the second of two texts."""

from __future__ import annotations

import re

from lmray.data.cells.retrieval_cells import parse_labels
from lmray.data.columns.kinds import GUESS_ROWS, MIN_PROSE_WIDTH, MIN_SHARE, Column, sort_by_name
from lmray.data.columns.marks import is_rating
from lmray.data.columns.names import (
    COMPLETION_WORDS,
    LANGUAGE_WORDS,
    find_meaning,
)
from lmray.data.columns.table import (
    INPUT_MEANINGS,
    MIN_DOCUMENT_WIDTH,
    UNWANTED_WORDS,
    Table,
    find_document,
    has_words,
    is_content,
    is_named_answer,
    is_named_input,
    is_version_of,
)

MIN_ROWS_PER_STOCK_PHRASE = 5
REFERENCE_WORDS = """
    best gold golden true truth expected correct corrected correction reference ideal revised edited approved final
"""
"""Of two answers, the one with such a word in its name is more likely the right one."""
OWNER_WORDS = "product item user customer author"
"""A label with such a word in its name describes something else than the text."""
_VERDICT = re.compile(
    r"(un|in|ir|non?|not|partially)?[ _-]?(safe|correct|relevant|helpful|valid|toxic|faithful|acceptable|supported)"
    r"|good|bad|wrong|pass|fail|ok|ng|positive|negative|chosen|(accept|reject|hallucinat|harm|entail|refus)\w*"
    r"|不?(正解|適切|合格)|[良悪]い?|[正誤○×]",
    re.IGNORECASE,
)
_WRONG = re.compile("incorrect|wrong|hallucinated|不正解|誤り?", re.IGNORECASE)
_JAPANESE_REFERENCE = re.compile("模範|修正|訂正|正しい|(?<!不)正解")
_SQL = re.compile(r"\s*select\b.*\bfrom\b", re.IGNORECASE | re.DOTALL)


def take_answer(table: Table) -> Column | None:
    if len(table.free) < 2:
        return None
    found = _list_answers(table) or _list_translations(table) or _list_named_targets(table)
    found = found or _list_labels(table) or _list_second_texts(table)
    if not found:
        return None
    found = sort_by_name(found, COMPLETION_WORDS)
    found += [column for column in table.free if column not in found and _is_correction(column, found[0])]
    found = [*_list_unnamed_replies(table, found[0]), *found]
    first = next((one for one in found[1:] if _overrules(table, one, found[0])), found[0])

    # Of a label and its name, the name is trained. In a CSV file both are text, and the plainer name wins.
    alike = [one for one in found if one.texts == first.texts or _is_same_label(one, first)]
    answer = min(alike, key=lambda column: not isinstance(column.cells[0], str))
    for other in found:
        is_action = other.has_word("resolution") and answer.words == ["answer"] and answer.is_prose
        if other not in alike and not is_action and not is_version_of(other, answer):
            table.add_rival(other, answer)
        if answer.meaning == "rating" and other.has_word("summary"):
            table.judged.append(other)
        table.take(other)
    if answer.has_word(UNWANTED_WORDS):
        table.doubts.append(f"by its name, `{answer.name}` may not hold the right answers")
    return answer


def may_correct(column: Column, answer: Column) -> bool:
    """Whether `column` says that some cells of `answer` are wrong, by a verdict or by a better answer."""
    if column.kind == "label" and column.has_word("correct safe") and _holds_verdicts(column):
        return True
    return _marks_wrong_answers(column, answer) or _is_correction(column, answer)


def _marks_wrong_answers(column: Column, answer: Column) -> bool:
    """Whether `column` holds verdicts, and its name or its cells say that they are about being right."""
    if column.kind != "label" or not _holds_verdicts(column):
        return False
    if column.is_part_of(answer):  # the answer itself gives that verdict
        return False
    is_called_so = column.has_word("verdict correctness hallucination hallucinated 正誤")
    return is_called_so or any(map(_WRONG.fullmatch, column.texts))


def _is_correction(column: Column, answer: Column) -> bool:
    """`true_label` beside `label`, or `expected` beside `response`."""
    if not _is_reference(column) or _is_reference(answer) or column.kind != answer.kind or column.texts == answer.texts:
        return False
    if column.kind == "label":
        return column.meaning == answer.meaning or (column.meaning == "derived" and not _holds_verdicts(column))
    is_answer = column.meaning == "answer" or (column.meaning == "derived" and len(column.words) == 1)
    return is_answer and 4 * column.width > answer.width and not column.is_part_of(answer)


def _is_reference(column: Column) -> bool:
    return column.has_word(REFERENCE_WORDS) or _JAPANESE_REFERENCE.search(column.name) is not None


def _list_unnamed_replies(table: Table, label: Column) -> list[Column]:
    """A help desk files a request under a category, and writes its reply after that, under any name."""
    later = table.list_later(label)
    has_request = any(one.meaning in ("question", "body") and one.is_prose for one in table.free if one not in later)
    if not (has_request and label.kind == "label" and (label.has_word("category") or label.meaning == "attribute")):
        return []
    unnamed = [column for column in table.free if column in later and column.meaning is None]
    return [column for column in unnamed if column.kind == "text" and column.has_sentences]


def _overrules(table: Table, column: Column, named: Column) -> bool:
    """Whether `column` is the likelier answer, although the name of `named` comes first."""
    if _is_correction(column, named):
        return True
    later = table.list_later(named)
    if named.kind == column.kind == "label":
        return named.has_word(OWNER_WORDS) and not column.has_word(OWNER_WORDS) and column.meaning is not None
    if named.kind == column.kind == "JSON" and named.meaning == "attribute":  # each layer of tags builds on the last
        return column is table.free[-1]
    if column.meaning == "rating":  # a review's summary above its text is a title
        return named.has_word("summary") and any(one.meaning == "body" and one.is_prose for one in later)
    if named.meaning == "class":  # a label follows its text directly; elsewhere it may only file the row
        follows_text = any(is_content(one) and one not in later for one in table.free)
        return column.meaning == "derived" and column.kind == "text" and not (follows_text and column in later)
    if column.has_word(REFERENCE_WORDS) and not named.has_word(REFERENCE_WORDS):
        return 4 * column.width > named.width  # else it is only the result of a long answer
    return column.has_word("solution") and column.is_prose and not named.is_prose and column not in later


def select_answer(table: Table, answer: Column) -> Column:
    """The field with the answer, where a cell lists accepted answers as SQuAD's do; else the whole cell."""
    if answer.kind != "JSON":
        return answer
    for start, text in (("answer_start", "text.0"), ("0.answer_start", "0.text"), ("0.message", "0.message")):
        if answer.select(start).cells and answer.select(text).cells:
            return answer.select(text)

    first = answer.select("0")
    if first.is_numeric and isinstance(answer.cells[0], list):
        table.doubts.append(f"`{answer.name}` holds lists of numbers, which would be trained as JSON")
    elif answer.has_word("answer response solution correction") and first.kind not in ("empty", "JSON"):
        if answer.select("1").cells:
            table.doubts.append(f"`{first.name}` is the first of several answers; `{answer.name}` is all, as JSON")
        return first
    elif answer.words == ["answers"] and not first.cells:
        table.doubts.append(f"`{answer.name}` would be trained as JSON; name one answer as `{answer.name}.FIELD`")
    return answer


def _list_answers(table: Table) -> list[Column]:
    """The columns that are called an answer; beside a question, also one of SQL, which is called a query."""
    answers = _drop_unwanted([column for column in table.free if is_named_answer(column)])
    if any(column.kind in ("text", "JSON", "messages") for column in answers):  # unlike `response_format`
        answers = [one for one in answers if one.kind in ("text", "JSON", "messages") or len(one.words) == 1]
    answers = _drop_statuses(table, answers)
    if not answers:
        if any(column.has_word("question") and column.kind == "text" for column in table.free):
            return [column for column in table.free if column.measure_share(_is_sql) >= MIN_SHARE]
        return []

    first = answers[0]
    others = [column for column in table.free if column not in answers and _may_be_rival(column, first)]
    for column in others:
        if _is_likely_rival(column, first):
            table.add_rival(first, column)
            for answer in answers:
                table.take(answer)
            if first.has_word("target") or (first.kind == "text" and not column.has_word("decision")):
                table.judged += answers
            return [column]

    # An FAQ files its rows under categories, which is too usual for a doubt.
    has_question = any(column.meaning == "question" for column in table.free)
    is_weak = first.rank(COMPLETION_WORDS) is None or (first.repeats and not has_question)
    for column in others:
        if is_rating(column):  # the job then asks which ratings are good
            continue
        is_class = _has_class_indices(column) or (column.meaning == "class" and is_weak)
        if is_class or column.has_word("label is correct decision") or column.meaning == "rating":
            table.add_rival(column, first)
        elif column.meaning != "class" and all(_VERDICT.fullmatch(text) for text in column.texts if text):
            table.doubts.append(f"`{column.name}` may mark bad answers")
    return answers


def _list_translations(table: Table) -> list[Column]:
    """The second of two texts that are named after their languages, unless a label may judge the pair."""
    texts = [column for column in table.free if column.kind == "text" and is_content(column)]
    if len(texts) != 2 or not all(column.has_word(LANGUAGE_WORDS) for column in texts):
        return []
    if any(len(column.words) > 1 for column in texts):  # `text_en` and `text_ja` may be one input in two languages
        has_class = any(column.meaning == "class" for column in table.free)
        has_later_label = any(_may_be_unnamed_label(column) for column in table.list_later(texts[0]))
        if has_class or has_later_label or not _are_siblings(texts[0], texts[1]):
            return []
    if any(column.has_word("label sentiment intent emotion") for column in table.free):
        return []
    if any(column.kind == "label" and _holds_verdicts(column) for column in table.free):
        return []
    return _doubt_direction(table, texts[0], texts[1])


def _doubt_direction(table: Table, first: Column, second: Column) -> list[Column]:
    """Either of two texts can be written from the other, unless one is called a question."""
    if first.meaning == "question":
        return _assume_answer(table, second)
    table.rivals.append(first)
    table.doubts.append(f"no name says whether `{second.name}` or `{first.name}` is the answer")
    return [second]


def _assume_answer(table: Table, column: Column) -> list[Column]:
    table.assumptions.append(f"no name says which column is the answer, so `{column.name}` is taken for it")
    return [column]


def _drop_statuses(table: Table, answers: list[Column]) -> list[Column]:
    """An export also says when, how often and how a row was answered. Such columns give way to its labels."""
    statuses = [column for column in answers if _may_be_status(column)]
    labels = [column for column in table.free if _may_be_unnamed_label(column) or column.meaning == "class"]
    has_question = any(column.meaning == "question" for column in table.free)
    kept = [column for column in answers if column not in statuses]
    if not kept and not labels and (has_question or any(map(has_words, statuses))):
        return answers

    for column in statuses:
        is_measure = column.kind in ("date", "number") or (column.is_numeric and column.num_distinct > 2)
        may_be_asked = has_question and column.is_numeric
        if column.is_prose or (not kept and (may_be_asked or not is_measure)):
            table.doubts.append(f"`{column.name}` may be the answer, or may only say how a row was handled")
            table.rivals.append(column)
        if kept or labels:
            table.take(column)
    return kept


def _list_named_targets(table: Table) -> list[Column]:
    """The columns that are called a label, or something that is made from a text, like its summary."""
    classes = _drop_unwanted([one for one in table.free if one.meaning == "class" and _may_be_class(one)])
    plain = [column for column in classes if column.words in (["label"], ["labels"], ["gold", "label"])]
    if plain:
        found = [column for column in classes if column in plain or _is_same_label(column, plain[0])]
        for column in classes:  # `human_label` is a second opinion
            has_same_labels = column.kind == "label" and set(column.texts) == set(plain[0].texts)
            if has_same_labels and column not in found and not _is_correction(column, plain[0]):
                table.add_rival(column, plain[0])
        return found

    texts = [column for column in table.free if column.kind in ("text", "JSON") or is_named_input(column)]
    derived = [column for column in texts if column.meaning == "derived" and not _is_title(table, column)]
    if all(column in derived or column.meaning in ("title", "origin", "property", "class") for column in texts):
        derived = derived[1:]  # nothing else is there that they could be made from
    if len(derived) == 1 and derived[0].has_word("code"):  # code is as often explained or judged as it is written
        before = texts[: texts.index(derived[0])]
        if not any(column.is_prose or is_named_input(column) for column in before):
            derived = []
    varying = [column for column in table.free if column.kind == "label" and column.num_distinct > 1]
    scores = [column for column in table.free if column.kind == "number" and derived]
    rivals = [column for column in (*varying, *scores) if column.meaning == "rating"]
    if not derived:
        if any(column.has_word("sentiment intent emotion polarity") for column in classes):
            return classes
        for column in varying:
            is_flag = column.meaning is None and column.num_distinct == 2 and column.is_numeric
            if is_flag or column.has_word("team queue department dept spam is"):
                rivals.append(column)
    return list(dict.fromkeys([*derived, *classes, *rivals])) if derived or classes else []


def _is_title(table: Table, column: Column) -> bool:
    """In an issue tracker, the summary is the title above the description."""
    later = table.list_later(column)
    return column.has_word("summary") and any(other.has_word("description") for other in later)


def _list_labels(table: Table) -> list[Column]:
    """The columns whose cells are labels, whatever their names."""
    texts = [column for column in table.free if column.kind == "text"]
    is_corpus = any(column.width >= MIN_DOCUMENT_WIDTH for column in texts)
    has_addresses = any(column.has_word("url") for column in table.free)
    lacks_labels = all(column.kind != "label" or column.meaning in ("origin", "property") for column in table.free)
    if (is_corpus or lacks_labels) and has_addresses and any(column.name == "text" for column in texts):
        return []

    labels = [column for column in table.free if _may_be_unnamed_label(column)]
    if len(texts) == 2 and texts[0].words == ["topic"] and texts[1].name != "text":  # a text is written about it
        labels = [column for column in labels if column is not texts[0]]
    if any(column.meaning is not None for column in labels):
        labels = [column for column in labels if column.meaning is not None or not column.has_word("name")]
    if all(column.meaning is None for column in labels):  # a reason that is chosen from a list is no remark
        labels += [column for column in table.free if column.kind == "label" and column.has_word("reason")]
    if not labels:
        return _list_only_property(table)
    later = table.list_later(texts[-1]) if texts else ()  # a table is filled in from left to right
    labels.sort(key=lambda column: (column.meaning is None, column not in later))
    if labels[0].meaning not in (None, "remark"):
        return labels

    phrases = [column for column in labels if column in later and column.width >= MIN_PROSE_WIDTH]
    if len(phrases) == len(texts) == 1 and texts[0].name != "text":  # stock answers
        return _assume_answer(table, phrases[0])

    label = labels[0]
    if [column.meaning for column in texts] == ["question", None] and texts[1].is_prose and not label.is_numeric:
        return []  # an FAQ with its categories
    others = [column for column in table.free if column is not label and column.kind != "text"]
    is_final_flag = label.is_flag and label is table.free[-1] and all(column.name != "text" for column in texts)
    if label.has_word("role sender from"):
        table.doubts.append("each row may be one turn; a conversation needs all its `messages` in one row")
    elif label.num_distinct == 1:
        table.doubts.append(f"`{label.name}` may be a label by which the rows are sorted")
    elif (is_corpus or len(others) > 2) and not is_final_flag:
        table.doubts.append(f"`{label.name}` may be a label, or may only describe a text")
    table.assumptions.append(f"no name says which column is the answer, so `{label.name}` is taken for it")
    return labels


def _list_only_property(table: Table) -> list[Column]:
    """A status or an author is the label where a table has nothing else beside its text."""
    columns = [column for column in table.free if column.kind != "id"]
    if [column.kind for column in columns] != ["text", "label"]:
        return []
    text, label = columns
    is_corpus = text.name == "text" or (text.width >= MIN_DOCUMENT_WIDTH and label.has_word("language lang"))
    if is_corpus or label.meaning != "property" or label.num_distinct < 2:
        return []
    return _assume_answer(table, label)


def _list_second_texts(table: Table) -> list[Column]:
    """The answer among texts of which none is called one."""
    texts = [column for column in table.free if is_content(column) or is_named_input(column)]
    if len(texts) == 1 and texts[0].name != "text":  # a note or a topic is no side matter where nothing else is
        sides = [one for one in table.free if one.kind == "text" and (one.meaning == "remark" or one.has_word("topic"))]
        texts = [column for column in table.free if column in (*texts, *sides)]
    if len(texts) < 2 or find_document(texts):
        return []
    if len(texts) > 2:
        texts = [column for column in texts if column.is_prose or column.meaning is not None] or texts
    questions = [column for column in texts if column.meaning == "question"]
    first = (questions or texts)[0]
    others = [column for column in texts if column is not first]
    if not others:
        return []

    second = max(others, key=lambda column: column.width)
    is_dialogue = second.has_word("dialogue dialog conversation transcript") and second.width > first.width
    if (
        len(others) == 1 and first.meaning == "body" and is_dialogue
    ):  # a note is written from a talk, wherever it stands
        return _doubt_direction(table, second, first)
    has_labels = any(column.kind == "label" and column not in texts for column in table.free)
    if len(others) == 1 and first is texts[0] and _may_follow(second, first, has_labels=has_labels):
        return _doubt_direction(table, first, second)

    table.doubts.append("no column is known to hold the answer")
    table.rivals += [column for column in others if column is not second]
    is_summary = first.meaning == second.meaning == "body" and 4 * first.width < second.width
    return [first] if is_summary or (len(texts) == 2 and first is texts[1]) else [second]


def _may_be_status(column: Column) -> bool:
    """Whether a column that is called an answer may hold a count like `replies`, a time like `first_response`, a state
    like `resolution`, or a stock phrase."""
    if column.kind in ("JSON", "messages") or column.meaning != "answer":
        return False
    last = column.words[-1]
    is_reply = column.has_word("response reply resolution")
    if column.is_prose:
        is_qualified = any(find_meaning([word]) is None and len(word) > 2 for word in column.words)
        return is_reply and is_qualified and MIN_ROWS_PER_STOCK_PHRASE * column.num_distinct <= len(column.cells)
    if find_meaning([last]) is None:  # `reply_to`
        return is_reply or column.kind == "label"
    if column.kind == "text" or column.words in (["response"], ["reply"]):
        return False
    return is_reply or (column.is_numeric and last == "answers")


def _may_be_rival(column: Column, answer: Column) -> bool:
    if column.num_distinct < 2 or _is_same_label(column, answer):
        return False
    return column.kind == "label" or column.meaning in ("class", "derived", "rating")


def _is_likely_rival(column: Column, answer: Column) -> bool:
    """Whether the table seems meant for learning `column`, although `answer` is called its answer."""
    if answer.kind == "label" and len(answer.words) > 1 and column.meaning in ("class", "derived"):  # `response_code`
        return True
    if column.meaning == "rating":
        return answer.has_word(UNWANTED_WORDS)
    if column.kind != "label":
        return False
    if answer.has_word("target") and column.has_word("label sentiment polarity stance"):  # what an opinion is about
        return True
    if _marks_wrong_answers(column, answer):
        return True
    if column.has_word("label correct decision safe"):  # a verdict says that some of the answers are bad ones
        return _holds_verdicts(column) or (answer.kind == "label" and answer.meaning == "answerer")

    # An FAQ has categories too, but it calls its answers plainly, and seldom numbers its categories from 0.
    return _has_class_indices(column) and len(answer.words) > 1


def _has_class_indices(column: Column) -> bool:
    return column.meaning in ("class", "attribute") and len(column.words) == 1 and "0" in column.texts


def _holds_verdicts(column: Column) -> bool:
    """Whether its labels say yes or no, and perhaps something between."""
    share = column.measure_share(lambda cell: parse_labels(cell) or _VERDICT.fullmatch(str(cell).strip()))
    return share >= 0.5 and 2 <= column.num_distinct <= 3


def _may_follow(second: Column, first: Column, *, has_labels: bool) -> bool:
    """Whether the second of a table's two texts may be taken for the answer to the first."""
    if first.words and first.words == second.words:  # `sentence1` and `sentence2` lack their label
        return False
    if first.name == "text" and second.kind == "text":  # the table may be plain text
        return False
    if _are_siblings(first, second) or (first.meaning == "question" and second.meaning == "body"):
        return True
    if second.words == ["headline"] or (second.words == ["description"] and not (first.meaning or first.is_prose)):
        return True
    if second.meaning in ("body", "title", "remark"):  # beside labels, both may be the input
        return not has_labels and first.meaning != "context"
    return second.meaning not in (*INPUT_MEANINGS, "asker")


def _may_be_class(column: Column) -> bool:
    return column.kind not in ("date", "messages") and not column.has_id_name


def _may_be_unnamed_label(column: Column) -> bool:
    if column.meaning == "rating" and column.kind == "number":
        return True
    if column.meaning == "attribute" and column.kind in ("text", "JSON"):  # tags, or too few rows to repeat
        return not column.is_prose
    if column.kind != "label" or is_named_input(column):
        return False
    may_vary = column.num_distinct > 1 or len(column.values) >= GUESS_ROWS
    return may_vary and column.meaning in (None, "attribute", "rating", "derived", "body")


def _drop_unwanted(columns: list[Column]) -> list[Column]:
    return [column for column in columns if not column.has_word(UNWANTED_WORDS)] or columns


def _is_same_label(column: Column, other: Column) -> bool:
    """Two columns of names that happen to go together, like a team and its priority, are two labels."""
    is_related = column.is_numeric != other.is_numeric or not set(column.words).isdisjoint(other.words)
    return is_related and column.is_renaming_of(other)


def _are_siblings(first: Column, second: Column) -> bool:
    """`en_sentence` and `ja_sentence`."""
    return first.meaning == second.meaning and not set(first.words).isdisjoint(second.words)


def _is_sql(cell: object) -> bool:
    return isinstance(cell, str) and _SQL.match(cell) is not None and not cell.rstrip().endswith((".", "?"))
