library:
  target: duckdb
  outputs:
    duckdb:
      type: duckdb
      path: "{{ env_var('LIBRARY_FILE', 'library.duckdb') }}"
    postgres:
      type: postgres
      host: "{{ env_var('WAREHOUSE_HOST') }}"
      port: "{{ (env_var('WAREHOUSE_PORT') or 5432) | int }}"
      dbname: "{{ env_var('WAREHOUSE_DATABASE') }}"
      user: "{{ env_var('WAREHOUSE_USER') }}"
      password: "{{ env_var('WAREHOUSE_PASSWORD') }}"
      sslmode: "{{ env_var('WAREHOUSE_SSLMODE') }}"
      schema: library
