"""Puts the images of a row into its turns.

A mapping leaves a reference for each image part in the turn's `images`: a path, bytes, or None for the next image of
the row's image column. Without such parts, the column's images replace the `<image>` marks in the text; without marks,
they go before the first user turn. `<img>PATH</img>` in the text is an image part.
"""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from lmray.data.base import ChatMapping, DataRow, Example, Mapping, Prompt
from lmray.data.chat.contents import IMAGE_MARK, IMAGE_ROLES, VISION_HINT, check_text_only, list_images, remove_marks
from lmray.data.chat.turn_weights import Turn
from lmray.data.chat.turns import read_column
from lmray.data.images.columns import (
    IMAGE_COLUMNS,
    PATH_TAG,
    find_image_columns,
    find_named_columns,
    find_numbered_columns,
    get_data_folders,
    guess_image_column,
    is_description,
    is_image_like,
    links_to_image,
    list_references,
)
from lmray.data.images.files import ImageFiles, is_data_url, unwrap_reference
from lmray.data.mappings.messages import Messages
from lmray.data.mappings.sharegpt import Sharegpt
from lmray.data.readers.downloads import is_url
from lmray.data.readers.sources import OpenedSource
from lmray.data.spec import DataSource, PromptSource
from lmray.errors import DataError
from lmray.models.vision.processor import ImageProcessor

TEXT_MARK = "<image>"
_LLAVA_SEPARATOR = re.compile(rf"(?<=\A{TEXT_MARK})\n|\n(?={TEXT_MARK}\Z)")
"""LLaVA's data has a line break between image and text, which a chat template writes itself if its model needs it."""
_Item = TypeVar("_Item", Example, Prompt)
Turns = tuple[Turn, ...]
TakesImages = ImageProcessor | bool | None
"""Whether a model takes images; as its processor, an image that this rejects is a bad row."""


def make_image_files(takes_images: TakesImages) -> ImageFiles | None:
    if not takes_images:
        return None
    return ImageFiles(takes_images if isinstance(takes_images, ImageProcessor) else None)


def has_image_processor(folder: Path) -> bool:
    """Whether the model in `folder` takes images."""
    return ImageProcessor.find(folder) is not None


def list_key_inputs(sources: Sequence[DataSource | PromptSource], *, takes_images: TakesImages) -> list[str]:
    """The part of a cache key that depends on whether images are read: what their relative paths start from."""
    paths = (path for source in sources for path in (source.source, source.image_folder) if path)
    settings = [takes_images.digest] if isinstance(takes_images, ImageProcessor) else []
    return [*map(os.path.abspath, paths), *settings] if takes_images else []


class ImageReader:
    """Reads the images of one source, whose first rows are `head`. `files` is None if the model takes only text."""

    def __init__(
        self,
        mapping: Mapping,
        head: Sequence[DataRow],
        *,
        source: DataSource | PromptSource,
        opened: OpenedSource,
        files: ImageFiles | None,
    ):
        self.mapping = mapping
        self.files = files
        self.num_images = 0
        self.used_columns = dict[str, None]()
        self._column = mapping.image if isinstance(mapping, ChatMapping) else False
        self._folder = Path(source.image_folder).expanduser().absolute() if source.image_folder else None
        self._reads_files = isinstance(source, PromptSource) or source.image_files
        self._roots = [opened.folder.absolute()] if opened.folder else []
        self._fallbacks = [Path.cwd()] if opened.folder else []  # as in LLaMA-Factory
        self._mapped = [value for name, value in mapping if name != "image"]
        named = [column for row in head for column in find_named_columns(row) if column not in self._mapped]
        self._unrelated = {column for column in set(named) if _holds_descriptions(head, column)}
        """Columns with a usual name that hold something else, such as captions."""
        self._usual = next((column for column in named if column not in self._unrelated), None)
        may_guess = files is not None and self._column is None and not named
        is_on = self._reads_files and not (self._column is False and isinstance(mapping, ChatMapping))
        self._image_columns = find_image_columns(head, exclude=self._mapped) if is_on else []
        self._joins_columns = may_guess and any(
            column in self._image_columns for row in head for column in find_numbered_columns(row)
        )
        if may_guess and not self._joins_columns and opened.mapping is None:
            self._column = guess_image_column(head, exclude=self._mapped)
        self._checks_links = is_on
        self.num_linking_rows = 0
        self._has_parts = files is not None and {_find_style(mapping, row) for row in head} - {None} == {"parts"}
        """The source places images by parts alone, so `<image>` in a text-only row is no mark."""
        self._first = head[0]
        self._is_column_seen = any(self._column in row.value for row in head)

    def fork(self) -> ImageReader:
        """A reader for a shard of the same source, which has read nothing yet."""
        fork = copy.copy(self)
        fork.files = None if self.files is None else ImageFiles(self.files.processor)
        fork.num_images = fork.num_linking_rows = 0
        fork.used_columns = {}
        return fork

    def export(self) -> dict[str, Any]:
        """What a fork has read, as JSON."""
        counts = {"num_images": self.num_images, "columns": self.used_columns, "is_column_seen": self._is_column_seen}
        counts["num_linking_rows"] = self.num_linking_rows
        return counts | {"files": {} if self.files is None else self.files.export()}

    def merge(self, exported: dict[str, Any]) -> bool:
        """Adds what a fork has read. False, and nothing is added, if its image files are not those of this process."""
        if self.files is not None and not self.files.merge(exported["files"]):
            return False
        self.num_images += exported["num_images"]
        self.num_linking_rows += exported["num_linking_rows"]
        self.used_columns |= exported["columns"]
        self._is_column_seen = self._is_column_seen or exported["is_column_seen"]
        return True

    def describe(self) -> str:
        """Where the images were, as part of the source's line in the plan."""
        if not self.num_images:
            return ""
        columns = ", ".join(f"`{column}`" for column in self.used_columns)
        return f", images in column {columns}" if columns else ", images in turns"

    def describe_unseen(self) -> list[str]:
        """Warnings of images that the rows point at and the model does not get, but for columns of a usual name."""
        unused = [name for name in self._image_columns if name not in self.used_columns]
        columns = ", ".join(f"`{name}`" for name in unused if name.casefold() not in IMAGE_COLUMNS)
        hint = "`image: COLUMN` in the `mapping` reads a column, and `image: false` ends this warning"
        places = [f"in the column {columns}"] if columns else []
        places += [f"that the text of {self.num_linking_rows} rows links to"] if self.num_linking_rows else []
        return [f"the model does not see the images {place}; {hint if self.files else VISION_HINT}" for place in places]

    def check_column_seen(self) -> None:
        """Raises DataError if no row had the column that the mapping names."""
        if isinstance(self._column, str) and not self._is_column_seen:
            read_column(self._first, self._column)

    def attach(self, row: DataRow, item: _Item) -> _Item:
        """`item` with the images of `row`. Raises DataError for a bad image, for unequal numbers of marks and images,
        for video and audio, and for an image if the model takes only text."""
        self._is_column_seen = self._is_column_seen or self._column in row.value
        if self.files is None or item.text is not None:
            self._check_no_images(row, item)
        else:
            item = self._attach_images(row, item)
        if self._checks_links:
            texts = (item.text or "", *(turn.get("content") or "" for turn in item.messages))
            self.num_linking_rows += any(links_to_image(text, row) for text in texts)
        return item

    def _attach_images(self, row: DataRow, item: _Item) -> _Item:
        column = self._find_column(row, item.messages)
        sources = [] if column is None else [column]
        if self._joins_columns and column is None and (sources := find_numbered_columns(row)):
            column = "`, `".join(sources)
            references = [image for name in sources for image in list_references(row.value[name])]
            row = DataRow(row.where, row.value | {column: references}, row.class_names)
        media = {name: value for name, value in row.value.items() if name in ("video", "videos", "audio", "audios")}
        check_text_only(media, item.messages, row.where)
        changes = {"messages": self._load(row, item.messages, column)}
        if isinstance(item, Example) and item.rejected is not None:
            changes["rejected"] = self._load(row, item.rejected, column)
        self.num_images += len(list_images(changes["messages"]))
        self.used_columns |= {name: None for name in sources if list_references(row.value.get(name))}
        return replace(item, **changes)

    def _check_no_images(self, row: DataRow, item: Example | Prompt) -> None:
        """A column that is not named in the mapping, and that no turn refers to, is left to be reported as unused."""
        check_text_only(row.value, item.messages, row.where)
        is_named = isinstance(self._column, str) and bool(list_references(row.value.get(self._column)))
        if is_named and item.text is not None:
            raise DataError(row.where, "is plain text with an image", allowed="images in conversations")
        if is_named or list_images(item.messages) or list_images(getattr(item, "rejected", None) or ()):
            raise DataError(row.where, "has an image, but the model takes only text", hint=VISION_HINT)

    def _find_column(self, row: DataRow, messages: Turns) -> str | None:
        if self._column is not None:
            return self._column if isinstance(self._column, str) and self._column else None
        is_marked = None in list_images(messages) or any(TEXT_MARK in turn["content"] for turn in messages)
        named = [name for name in find_named_columns(row) if name not in self._mapped]
        columns = [name for name in named if is_marked or name not in self._unrelated]
        return next(
            (name for name in columns if list_references(row.value[name])), self._usual or next(iter(columns), None)
        )

    def _read_tail(self, row: DataRow, messages: Turns) -> Turns:
        """The turns that the mapping dropped after the last supervised one. Their marks count too."""
        if not isinstance(self.mapping, Messages | Sharegpt) or len(messages) < 2:
            return ()
        return self.mapping.to_prompt(row).messages[len(messages) :]

    def _load(self, row: DataRow, messages: Turns, column: str | None) -> Turns:
        assert self.files is not None
        where = row.where if column is None else row.locate(column)
        if self._column is not False and not list_images(messages) and not list_references(row.value.get(column or "")):
            messages = tuple(map(_replace_path_tags, messages))
        if column is not None:
            if (references := list_references(row.value.get(column))) or list_images(messages) or not self._has_parts:
                messages = _place((*messages, *self._read_tail(row, messages)), references, where)[: len(messages)]
        elif num_parts := list_images(messages).count(None):
            hint = "list them in a column `images`, or name their column: `image: COLUMN` in the `mapping`"
            raise DataError(where, f"has {num_parts} image mark(s) but no image", hint=hint)
        if not list_images(messages):
            return messages
        if not self._reads_files and not all(map(_is_embedded, list_images(messages))):
            raise DataError(where, "names an image by a path or URL", allowed="`data:image/png;base64,...` in the row")
        folders = [self._folder] if self._folder else [*self._roots, *get_data_folders(row), *self._fallbacks]
        load = self.files.load
        return tuple(
            turn | {"images": tuple(load(image, folders, where) for image in turn["images"])}
            if "images" in turn
            else turn
            for turn in messages
        )


def _is_embedded(reference: object) -> bool:
    source = unwrap_reference(reference)
    return isinstance(source, bytes) or (isinstance(source, str) and is_data_url(source))


def _find_style(mapping: Mapping, row: DataRow) -> str | None:
    """How `row` places its images: by `parts`, by `marks` in the text, or not at all."""
    try:
        prompt = mapping.to_prompt(row)
    except DataError:
        return None
    if prompt.images:
        return "parts"
    has_images = any(list_references(row.value[column]) for column in find_named_columns(row))
    return "marks" if has_images and any(TEXT_MARK in turn["content"] for turn in prompt.messages) else None


def _holds_descriptions(head: Sequence[DataRow], column: str) -> bool:
    checks = [is_description(item, row) for row in head for item in list_references(row.value.get(column))]
    return bool(checks) and all(checks)


def _place(messages: Turns, references: list[Any], where: str) -> Turns:
    """`messages` with the column's `references` in their turns."""
    if not list_images(messages):
        messages = _mark(messages, len(references), where)
    num_marks = list_images(messages).count(None)
    remaining = iter(references)
    if num_marks != len(references):
        hint = f'write one `{TEXT_MARK}` or one `{{"type": "image"}}` part for each image'
        raise DataError(where, f"has {len(references)} image(s) for {num_marks} image mark(s)", hint=hint)
    return tuple(
        turn | {"images": tuple(next(remaining) if image is None else image for image in turn["images"])}
        if "images" in turn
        else turn
        for turn in messages
    )


def _mark(messages: Turns, num_images: int, where: str) -> Turns:
    """`messages`, which have no image parts, with an IMAGE_MARK wherever an image belongs."""
    texts = [turn["content"] for turn in messages if turn["role"] in IMAGE_ROLES]
    if not num_images and not any(text.startswith(TEXT_MARK) or text.endswith(TEXT_MARK) for text in texts):
        return messages  # within a sentence of a text-only row, the mark is a word
    num_marks = sum(text.count(TEXT_MARK) for text in texts)
    for number, turn in enumerate(messages if num_marks < num_images else (), start=1):
        if turn["role"] not in IMAGE_ROLES and TEXT_MARK in turn["content"]:
            found = f"turn {number} of `{turn['role']}` has an image"
            raise DataError(where, found, allowed="images in turns of `user`", hint="move the mark to the prompt")
    if num_marks:
        return tuple(_replace_marks(turn) if turn["role"] in IMAGE_ROLES else turn for turn in messages)
    first = next((index for index, turn in enumerate(messages) if turn["role"] == "user"), None)
    if first is None:
        raise DataError(where, "has an image, but no turn of `user`", allowed="images in turns of `user`")
    marked = {"content": IMAGE_MARK * num_images + remove_marks(messages[first]["content"])}
    return (*messages[:first], messages[first] | marked | {"images": (None,) * num_images}, *messages[first + 1 :])


def _replace_marks(turn: Turn) -> Turn:
    if not (count := turn["content"].count(TEXT_MARK)):
        return turn
    text = _LLAVA_SEPARATOR.sub("", remove_marks(turn["content"]))
    return turn | {"content": text.replace(TEXT_MARK, IMAGE_MARK), "images": (None,) * count}


def _replace_path_tags(turn: Turn) -> Turn:
    if turn["role"] not in IMAGE_ROLES or "<img>" not in turn["content"]:
        return turn
    paths = tuple(path.strip() for path in PATH_TAG.findall(turn["content"]))
    if not paths or not all(is_image_like(path) or is_url(path) for path in paths):
        return turn
    return turn | {"content": PATH_TAG.sub(IMAGE_MARK, remove_marks(turn["content"])), "images": paths}
