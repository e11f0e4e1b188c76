"""dbt projects as tasks (`docs/design/python.md#dbt`).

`group` adds the tasks to a job, and `runner` calls dbt. `checksums` tells which edits affect a node, `inputs`
tells what a parse depends on, and a preloader imports `warm_up`.
"""
