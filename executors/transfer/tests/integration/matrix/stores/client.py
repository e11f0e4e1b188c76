"""Calls one method of `Client` for each JSON array on stdin, and prints the result or the error as JSON."""

import json
import sys

import pyarrow as pa
import pyarrow.parquet as pq
import pymongo
from bson import Int64

COLUMNS = {
    "id": pa.string(),
    "version": pa.int32(),
    "big": pa.int64(),
    "ratio": pa.float64(),
    "zip": pa.string(),
    "note": pa.string(),
}


class Client:
    def connect(self, port):
        self.db = pymongo.MongoClient(port=port, directConnection=True).shop
        # The fixture's oplog is so small that the loads would overwrite changes before they are read.
        self.db.client.admin.command("replSetResizeOplog", 1, size=1000.0)

    def create_collection(self, name):
        self.db.create_collection(name)

    def change_collection(self, name, upserts, deleted_ids):
        requests = [pymongo.DeleteMany({"_id": {"$in": deleted_ids}})]
        for row in upserts:
            key = {"_id": row.pop("id")}
            if "big" in row:
                row["big"] = Int64(row["big"])
            requests.append(pymongo.ReplaceOne(key, row, upsert=True))
        self.db[name].bulk_write(requests)

    def read_collection(self, name):
        return list(self.db[name].find())

    def write_parquet(self, path, rows):
        pq.write_table(pa.Table.from_pylist(rows, pa.schema(COLUMNS)), path)

    def read_parquet(self, path):
        return pq.ParquetFile(path).read().to_pylist()


client = Client()
for line in sys.stdin.buffer:
    method, *arguments = json.loads(line)
    try:
        result = getattr(client, method)(*arguments)
        reply = json.dumps({"Ok": result}, default=lambda decimal: float(str(decimal)))
    except Exception as error:
        reply = json.dumps({"Err": repr(error)})
    print(reply, flush=True)
