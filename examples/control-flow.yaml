# Loads each country on its own, tolerates one failed country, and branches on a parameter.
#
#   list --> fetch[de] --> load[de] --> report --> rebuild or append --> done
#            fetch[xx] fails
#            fetch[fr] --> load[fr]
#
# Try `berth job run examples/control-flow.yaml --wait`, then add `-p full=true`.
apiVersion: berth/v1
kind: Job
name: control-flow
params:
  full: { type: bool, default: "false" }
tasks:
  - name: list
    exec: { command: [sh, -c, 'printf "country=%s\n" de xx fr > $BERTH_OUTPUT'] }

  - name: countries
    after: [list]
    for_each: "${tasks.list.outputs.country}"
    allow_failure: 1
    tasks:
      - name: fetch
        env: { COUNTRY: "${task.value}" }
        exec: { command: [sh, -c, 'test $COUNTRY != xx && echo file=$COUNTRY.csv > $BERTH_OUTPUT'] }
      - name: load
        after: [fetch]
        env: { FILE: "${tasks.fetch.outputs.file}" }
        exec: { command: [sh, -c, 'echo loaded=$FILE > $BERTH_OUTPUT'] }

  - name: report
    after: [countries]
    exec: { command: [echo, "loaded ${tasks.countries.load.outputs.loaded}."] }

  - name: rebuild
    after: [report]
    if: params.full
    exec: { command: [echo, rebuilding] }

  - name: append
    after: [report]
    if: "!params.full"
    exec: { command: [echo, appending] }

  - name: done
    after: [rebuild, append]
    trigger_rule: none_failed_min_one_success
    exec: { command: [echo, done] }
