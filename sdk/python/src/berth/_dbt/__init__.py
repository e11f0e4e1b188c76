"""dbt projects as tasks (ADR 159). `group` adds the tasks to a job, and `runner` calls dbt."""
