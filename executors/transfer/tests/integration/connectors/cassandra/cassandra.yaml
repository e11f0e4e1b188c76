partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
num_tokens: 4
commitlog_sync: periodic
commitlog_sync_period: 10s
auto_snapshot: false
listen_address: 127.0.0.1
rpc_address: 127.0.0.1
storage_port: $STORAGE_PORT
native_transport_port: $PORT
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters: [{ seeds: "127.0.0.1:$STORAGE_PORT" }]
# The tests may share the machine with a build.
read_request_timeout: 60s
range_request_timeout: 60s
write_request_timeout: 60s
native_transport_timeout: 60s
authenticator: PasswordAuthenticator
client_encryption_options:
  enabled: true
  require_client_auth: true
  ssl_context_factory: { class_name: org.apache.cassandra.security.PEMBasedSslContextFactory }
  keystore: node.pem
  truststore: ca.pem
