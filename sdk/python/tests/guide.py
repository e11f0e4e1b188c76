"""Extracts the code blocks of a guide."""

import re

from cluster import ROOT


def blocks(language: str, page: str = "python-client.md") -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs/guides" / page).read_text(), re.M | re.S)
