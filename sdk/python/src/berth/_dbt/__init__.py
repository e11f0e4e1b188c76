"""dbt projects as tasks (ADRs 159 and 197).

`group` adds the tasks to a job, and `runner` calls dbt. `checksums` tells which edits affect a node, `inputs`
tells what a parse depends on, and a preloader imports `warm_up`.
"""
