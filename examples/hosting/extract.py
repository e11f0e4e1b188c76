"""The task: prints the visible text of each HTML file in a directory tree."""

import sys
import textwrap
from html.parser import HTMLParser
from pathlib import Path

SUFFIXES = (".htm", ".html")
LINE_LENGTH = 4000


class TextParser(HTMLParser):
    def __init__(self):
        super().__init__()
        self.words = []
        self.is_hidden = False

    def handle_starttag(self, tag, attrs):
        self.is_hidden = tag in ("script", "style")

    def handle_endtag(self, tag):
        self.is_hidden = False

    def handle_data(self, data):
        if not self.is_hidden:
            self.words.extend(data.split())


root = Path(sys.argv[1])
files = sorted(path for path in root.rglob("*") if path.is_file())
if not any(path.suffix.lower() in SUFFIXES for path in files):
    sys.exit("error: the directory has no HTML files")

for path in files:
    name = path.relative_to(root)
    if path.suffix.lower() not in SUFFIXES:
        print(f"warning: skipped {name}, which is not an HTML file", file=sys.stderr)
        continue

    try:
        html = path.read_text("utf-8-sig")
    except UnicodeDecodeError:
        print(f"warning: {name} is not UTF-8; reading it as Windows-1252", file=sys.stderr)
        html = path.read_text("cp1252", errors="replace")

    parser = TextParser()
    parser.feed(html)
    parser.close()

    # The text is returned through the log, which would split a very long line inside a word.
    for line in textwrap.wrap(" ".join(parser.words), LINE_LENGTH, break_on_hyphens=False) or [""]:
        print(f"{name}: {line}")
