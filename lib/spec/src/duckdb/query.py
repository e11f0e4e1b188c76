"""Runs the query of a `duckdb` task. Arguments: directory, memory in bytes, input names, query, parameters."""

import sys

import duckdb

directory, memory, inputs, query, *parameters = sys.argv[1:]


def quote(name):
    return '"' + name.replace('"', '""') + '"'


def exact(name, kind):
    # A sum of integers is a HUGEINT, which DuckDB would write to Parquet as a floating-point number.
    if kind in ("HUGEINT", "UHUGEINT"):
        return f"{quote(name)}::DECIMAL(38, 0) AS {quote(name)}"
    if "HUGEINT" in kind:
        sys.exit(f"column {name} would lose precision as {kind}; cast its integers to BIGINT")
    return quote(name)


# The other half of the memory is for Python and for allocations that DuckDB does not count.
limit = int(memory) // 2
database = duckdb.connect("query.duckdb", config={"memory_limit": f"{limit}B"})
(cores,) = database.execute("SELECT current_setting('threads')").fetchone()
database.execute(f"SET threads = {max(1, min(cores, limit >> 28))}; SET TimeZone = 'UTC'")
try:
    for table in inputs.split():
        database.read_parquet(f"{directory}/inputs/{table}.parquet").create_view(table)
    statements = database.extract_statements(query)
    if [statement.type for statement in statements] != [duckdb.StatementType.SELECT]:
        sys.exit("`query` must be one SELECT statement; use WITH for intermediate results")
    if len(statements[0].named_parameters) != len(parameters):
        sys.exit("a variable is inside quotes or a comment; variables are bound as values and need no quotes")
    columns = [column[:2] for column in database.execute(f"DESCRIBE {query}", parameters).fetchall()]
    if len({name.lower() for name, _ in columns}) != len(columns):
        sys.exit("the result has several columns with the same name; rename them with AS")
    selection = ", ".join(exact(name, kind) for name, kind in columns)
    (rows,) = database.execute(f"CREATE TABLE _result AS {query}", parameters).fetchone()
    database.sql(f"SELECT {selection} FROM _result").write_parquet(f"{directory}/result.parquet")
except duckdb.Error as error:
    sys.exit(str(error))
print(f"{rows} rows")
