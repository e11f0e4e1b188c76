"""What a data engineer would write instead of a transfer. Each script works in batches, in bounded memory."""

import datetime
import itertools
import json
import sys

import pymongo

BATCH = 10_000
name, port, count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
db = pymongo.MongoClient(port=port).shop


def batches(documents):
    while batch := list(itertools.islice(documents, BATCH)):
        yield batch


def create():
    start = datetime.datetime(2026, 1, 1)
    orders = (
        {"_id": n, "name": f"customer {n}", "price": n / 8, "paid": n % 2 == 0, "at": start + datetime.timedelta(seconds=n)}
        for n in range(count)
    )
    for batch in batches(orders):
        db.orders.insert_many(batch)


def to_ndjson():
    with open("theirs.ndjson", "w") as file:
        for document in db.orders.find():
            file.write(json.dumps(document, default=str) + "\n")


def to_parquet():
    import pyarrow.parquet

    tables = map(pyarrow.Table.from_pylist, batches(db.orders.find()))
    first = next(tables)
    with pyarrow.parquet.ParquetWriter("theirs.parquet", first.schema) as file:
        for table in itertools.chain([first], tables):
            file.write_table(table)


def from_parquet():
    import pyarrow.parquet

    db.theirs.drop()
    for batch in pyarrow.parquet.ParquetFile("theirs.parquet").iter_batches(BATCH):
        db.theirs.insert_many(batch.to_pylist())


globals()[name]()
