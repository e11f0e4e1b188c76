"""Reads each text of a JSON list with the function that the argument names, and prints the tokens of each."""

import csv
import io
import json
import sqlite3
import sys
import tomllib
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.etree import ElementTree


def flatten(node):
    if isinstance(node, dict):
        return ["{", *flatten(list(node.items())), "}"]
    if isinstance(node, (list, tuple)):
        return ["[", *(token for item in node for token in flatten(item)), "]"]
    return [str(node)]


def read_json(text):
    return json.loads(text, object_pairs_hook=list)


def read_toml(text):
    return tomllib.loads(text)


def read_xml(text):
    elements = ElementTree.fromstring(text).iter()
    return [(it.tag, it.attrib, it.text or "", it.tail or "", len(it)) for it in elements]


def read_csv(text):
    return list(csv.reader(io.StringIO(text, newline=""), strict=True))


def read_form(text):
    return parse_qsl(text, keep_blank_values=True)


def read_url(text):
    assert all(" " < character < "\x7f" for character in text)
    url = urlsplit(text)
    assert ".." not in unquote(url.path).split("/")
    user = [unquote(part or "") for part in (url.username, url.password)]
    return [url.scheme, user, url.hostname, url.port, unquote(url.path), read_form(url.query), unquote(url.fragment)]


def read_sql(text):
    database = sqlite3.connect(":memory:")
    database.executescript("CREATE TABLE orders (customer); INSERT INTO orders VALUES ('acme'), ('globex')")
    return database.execute(text).fetchall()


def tokens(text):
    try:
        return flatten(globals()["read_" + sys.argv[1]](text))
    except Exception as error:
        return ["error", repr(error)]


json.dump([tokens(text) for text in json.load(sys.stdin.buffer)], sys.stdout)
