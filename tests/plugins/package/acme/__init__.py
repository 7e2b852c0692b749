"""A plug-in of every type, and three entry points that are wrong. It reads its version and a data file, as many do."""

from importlib.metadata import version
from pathlib import Path

__version__ = version("acme-plugins")
MASK = (Path(__file__).parent / "mask.txt").read_text(encoding="utf-8").strip()
