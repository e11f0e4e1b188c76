import berth


@berth.job
def library_postgres(full_refresh: bool = False):
    """Builds the library's tables in the database of the connection `warehouse`."""
    berth.dbt(target="postgres", connections=["warehouse"], full_refresh=full_refresh)
