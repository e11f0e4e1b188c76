apiVersion: berth/v1
kind: Service
name: search
replicas: 3
distinct: node
exec: { command: [sh, "${spec.dir}/start.sh"] }
env:
  OPENSEARCH_HOME: /opt/opensearch
resources: { cpu: 500m, memory: 1Gi }
volumes: ["search-${instance.index}:/data"]
ports:
  http: { port: 9200, protocol: http }
health: { command: [sh, check.sh], timeout: 10s, start_timeout: 10m, replace_after: 10m }
stop_grace: 1m
files:
  opensearch.yml: |
    cluster.name: search
    node.name: search-${instance.index}
    network.bind_host: 0.0.0.0
    network.publish_host: search-${instance.index}
    discovery.seed_hosts: [search-0, search-1, search-2]
    cluster.initial_cluster_manager_nodes: [search-0, search-1, search-2]
    path.data: /data
    path.logs: /tmp/logs
    # These two let the example run on any host. Remove them in production.
    node.store.allow_mmap: false
    cluster.routing.allocation.disk.threshold_enabled: false
  # A small heap and a fast start.
  jvm.options: |
    -Xms256m
    -Xmx256m
    -XX:+UseG1GC
    -XX:TieredStopAtLevel=1
    18-:-Djava.security.manager=allow
  # A new process is ready once all shards have recovered, which paces a rolling restart.
  # After that it only has to respond, because the cluster is yellow whenever another member restarts.
  check.sh: |
    if [ -e /tmp/recovered ]; then exec curl -fsS http://127.0.0.1:9200/; fi
    curl -fsS 'http://127.0.0.1:9200/_cluster/health?wait_for_status=green&timeout=1s' && touch /tmp/recovered
