"""Builds the manual into `build/site` with Zensical; `make docs` runs it.

The pages are written for the repository's host, where they link to files outside `docs/`. The generator sees one folder
only, so this copies the pages to `build/pages`, with everything that they link to below `repository/`: a source file or
a folder becomes a page that shows it. Headings get GitHub's anchors. A broken link or anchor fails the build.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import yaml

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
CONFIG = ROOT / "mkdocs.yml"
OUTSIDE = "repository"
"""The site's folder for what is not in `docs/`."""
ASSETS = (".png", ".svg", ".jpg", ".gif", ".css")
"""Copied as they are."""
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"

FENCE = re.compile(r"^( *(`{3,}).*?^ *\2$)", re.DOTALL | re.MULTILINE)
CODE_OR_LINK = re.compile(r"`[^`]+`|\]\((?P<path>[^)#\s]*)(?P<anchor>#[^)\s]*)?\)")
HEADING = re.compile(r"^#{1,6} (.+)$", re.MULTILINE)
TABLE_ROW = re.compile(r"^ *\|.*$", re.MULTILINE)


def find_place(source: Path) -> Path:
    """Where a file or folder of the repository goes among the pages. The generator skips names with a leading dot."""
    if source.is_relative_to(DOCS):
        place = source.relative_to(DOCS)
    else:
        place = Path(OUTSIDE, *(part.lstrip(".") for part in source.relative_to(ROOT).parts))
    if source.is_dir():
        return place / "README.md"
    return place if source.suffix in (".md", *ASSETS) else place.with_name(f"{place.name}.md")


def find_source(place: str) -> Path:
    """The page of the repository behind an entry of the navigation."""
    return ROOT / place.removeprefix(f"{OUTSIDE}/") if place.startswith(f"{OUTSIDE}/") else DOCS / place


def list_entries(navigation: Any) -> Iterator[str]:
    if isinstance(navigation, str):
        yield navigation
        return
    for inner in navigation.values() if isinstance(navigation, dict) else navigation:
        yield from list_entries(inner)


def to_anchor(heading: str) -> str:
    """As GitHub makes it, from the heading's visible text."""
    text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
    return re.sub(r"[^\w\- ]", "", text.strip().lower()).replace(" ", "-")


def unescape_pipes(row: re.Match[str]) -> str:
    r"""In a table's code, GitHub needs `\|` and Python-Markdown shows the backslash."""
    return re.sub(r"`[^`]+`", lambda code: code[0].replace("\\|", "|"), row[0])


class Page:
    """Converts the Markdown of one file. `targets` collects what it links to, `broken` what is not there."""

    def __init__(self, source: Path):
        self.source = source
        self.folder = source if source.is_dir() else source.parent
        self.targets: list[Path] = []
        self.broken: list[str] = []
        self._anchors: Counter[str] = Counter()

    def convert(self, text: str) -> str:
        parts = FENCE.split(text)  # prose, a fenced block, its backticks, prose, ...
        parts[::3] = map(self._convert_prose, parts[::3])
        del parts[2::3]
        return "".join(parts)

    def _convert_prose(self, text: str) -> str:
        text = HEADING.sub(self._add_anchor, text)
        text = CODE_OR_LINK.sub(self._relink, text)
        return TABLE_ROW.sub(unescape_pipes, text)

    def _add_anchor(self, heading: re.Match[str]) -> str:
        anchor = to_anchor(heading[1])
        num_earlier = self._anchors[anchor]
        self._anchors[anchor] += 1
        suffix = f"-{num_earlier}" if num_earlier else ""
        return f"{heading[0]} {{#{anchor}{suffix}}}"

    def _relink(self, link: re.Match[str]) -> str:
        if not link["path"] or ":" in link["path"]:
            return link[0]
        target = Path(os.path.normpath(self.folder / unquote(link["path"])))
        if not target.exists() or not target.is_relative_to(ROOT):
            self.broken.append(link["path"])
            return link[0]
        if (target / "README.md").is_file():
            target /= "README.md"
        self.targets.append(target)
        path = os.path.relpath(find_place(target), find_place(self.source).parent)
        return f"]({path.replace(' ', '%20')}{link['anchor'] or ''})"


def read_as_markdown(source: Path) -> str:
    name = source.relative_to(ROOT).as_posix()
    if source.is_dir():
        names = sorted(path.name for path in source.iterdir() if path.name != "__pycache__")
        return f"# `{name}/`\n\n" + "".join(f"- [`{one}`]({one})\n" for one in names)
    try:
        text = source.read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return f"# `{name}`\n\nThis file is not text. It is in the repository.\n"
    if source.suffix == ".md":
        return text
    language = source.suffix[1:] or source.name.lower()
    return f"# `{name}`\n\n``````{language}\n{text.rstrip()}\n``````\n"


def copy_pages(config: dict[str, Any]) -> list[str]:
    """Fills `docs_dir`, and returns the problems."""
    folder = ROOT / config["docs_dir"]
    shutil.rmtree(folder, ignore_errors=True)
    listed = [find_source(entry) for entry in list_entries(config["nav"])]
    problems = [f"{CONFIG.name}: not there: {path.relative_to(ROOT)}" for path in listed if not path.is_file()]
    unlisted = sorted(set(DOCS.rglob("*.md")) - set(listed))
    problems += [f"{path.relative_to(ROOT)}: not in the `nav` of {CONFIG.name}" for path in unlisted]
    pending = [path for path in (*listed, *(DOCS / name for name in config["extra_css"])) if path.is_file()]
    while pending:
        source = pending.pop()
        copy = folder / find_place(source)
        if copy.exists():
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix in ASSETS:
            shutil.copyfile(source, copy)
            continue
        page = Page(source)
        is_searched = source in listed and source.name != "CHANGELOG.md"
        copy.write_text(("" if is_searched else UNSEARCHED) + page.convert(read_as_markdown(source)), encoding="utf-8")
        problems += [f"{source.relative_to(ROOT)}: broken link: {link}" for link in page.broken]
        pending += page.targets
    return problems


def rank_guides_first(index: Path) -> None:
    """The search has no boosts. It ranks a match in a heading first, the earlier there the higher, and equal matches by
    their order in the index."""
    content = json.loads(index.read_text(encoding="utf-8"))
    for item in content["items"]:
        if item["location"].startswith("reference/#") and item["level"] == 3:
            item["title"] = f"The fields of {item['title']}"
    content["items"].sort(key=lambda item: [group in item["path"] for group in ("Reference", "Tutorials")])
    index.write_text(json.dumps(content, ensure_ascii=False), encoding="utf-8")


def main() -> None:
    config = yaml.safe_load(CONFIG.read_text(encoding="utf-8"))
    if problems := copy_pages(config):
        sys.exit("\n".join(problems))
    command = [sys.executable, "-m", "zensical", "build", "--strict", "--clean", "--config-file", str(CONFIG)]
    if code := subprocess.call(command, cwd=ROOT):
        sys.exit(code)
    rank_guides_first(ROOT / config["site_dir"] / "search.json")
    print(f"docs: to read them, run `python3 -m http.server --bind 127.0.0.1 --directory {config['site_dir']} 8080`")


if __name__ == "__main__":
    main()
