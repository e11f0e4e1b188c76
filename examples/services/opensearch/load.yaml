# Indexes 1,000 documents. The name `search` leads to a ready instance.
apiVersion: berth/v1
kind: Job
name: load-numbers
tasks:
  - name: load
    exec: { command: [sh, -e, load.sh] }
    files:
      load.sh: |
        send() { curl -fsS -H 'Content-Type: application/json' "$@"; }
        send -X DELETE 'http://search:9200/numbers?ignore_unavailable=true'
        send -X PUT 'http://search:9200/numbers?wait_for_active_shards=all' -d '{"settings": {"number_of_shards": 3}}'
        seq 1000 | sed 's/.*/{"index": {}}\n{"number": &}/' > documents
        send 'http://search:9200/numbers/_bulk?refresh=true&filter_path=errors' --data-binary @documents | grep '"errors":false'
