#!/usr/bin/env python3
"""A connector whose table or stream NAME is the file `logs/NAME`, with one record per line.

As `berth-connect kafka`, it reports positions in the form that the bundled Kafka connector has.
"""

import json
import struct
import sys
from pathlib import Path
from typing import Any

COLUMNS = [
    {"name": "id", "type": "int32", "required": True, "key": 0},
    {"name": "mail", "type": "text"},
    {"name": "amount", "type": "decimal", "precision": 10, "scale": 3},
    {"name": "note", "type": "text"},
]


def send(tag: bytes, body: object) -> None:
    data = json.dumps(body).encode()
    sys.stdout.buffer.write(tag + struct.pack(">I", len(data)) + data)
    sys.stdout.buffer.flush()


def count_before(position: str | None) -> int:
    parsed = json.loads(position or "0")
    return int(sum(parsed["offsets"]) if isinstance(parsed, dict) else parsed)


def main() -> None:
    table = ""
    rows: list[list[str]] = []
    selected: list[list[str]] = []

    while header := sys.stdin.buffer.read(5):
        request = json.loads(sys.stdin.buffer.read(struct.unpack(">xI", header)[0]))
        reply: dict[str, Any]
        match request["request"]:
            case "hello":
                table = request["table"]
                rows = selected = [line.split(",") for line in Path("logs", table).read_text().splitlines()]
                reply = {"reply": "hello", "version": 1, "capabilities": ["read", "stream", "splits"]}
            case "position" if sys.argv[1:] == ["kafka"]:
                offsets = [len(rows[0::2]), len(rows[1::2])]
                reply = {"reply": "position", "position": json.dumps({"topic_id": "t1", "offsets": offsets})}
            case "position":
                reply = {"reply": "position", "position": str(len(rows)), "stream_id": f"log {table}"}
            case "batch":
                selected = rows[count_before(request["from"]) : count_before(request["to"])]
                reply = {"reply": "batch", "end": request["to"], "last": True, "columns": COLUMNS}
                reply |= {"rows": len(selected), "deleted": [], "rejected": []}
            case "describe":
                reply = {"reply": "columns", "columns": COLUMNS}
            case "omissions":
                reply = {"reply": "omissions", "omissions": []}
            case "plan":
                count = request["count"]
                reply = {"reply": "splits", "splits": [f"{index}/{count}" for index in range(count)]}
            case "count":
                reply = {"reply": "count", "rows": len(selected)}
            case _:
                first, step = map(int, (request.get("split") or "0/1").split("/"))
                if part := selected[first::step]:
                    send(b"R", part)
                reply = {"reply": "count", "rows": len(part)}
        send(b"C", reply)


if __name__ == "__main__":
    main()
