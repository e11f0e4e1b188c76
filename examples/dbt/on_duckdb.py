import berth


@berth.job
def library_duckdb(file: str):
    """Builds the library's tables in a DuckDB file."""
    berth.dbt(env={"LIBRARY_FILE": file})
