"""The task: prints the visible text of each HTML file in a directory."""

import sys
from html.parser import HTMLParser
from pathlib import Path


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


for page in sorted(Path(sys.argv[1]).glob("*.html")):
    parser = TextParser()
    parser.feed(page.read_text("utf-8"))
    parser.close()
    print(f"{page.name}:", *parser.words)
