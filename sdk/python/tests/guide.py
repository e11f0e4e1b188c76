"""The blocks of `docs/python.md`."""

import re

from cluster import ROOT


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs/python.md").read_text(), re.M | re.S)
