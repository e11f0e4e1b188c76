# Three servers and two agents on one host, with TLS. See docs/guides/compose.md.
name: berth

x-server: &server
  image: berth-server:0.1.0
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/tmp:mode=1777"]
  stop_grace_period: 30s
  environment:
    BERTH_SERVER_PEERS: server-1:7071,server-2:7071,server-3:7071
    BERTH_SERVER_LISTEN: 0.0.0.0:7070
    BERTH_SERVER_PEER_LISTEN: 0.0.0.0:7071
    BERTH_SERVER_SECRET_FILE: /run/secrets/berth/server.pem
    BERTH_SERVER_AGENT_TOKEN_FILE: /run/secrets/berth/agent.token
    BERTH_SERVER_OPERATOR_TOKEN_FILE: /run/secrets/berth/operator.token
    # The web UI has no TLS, so its port is published only on the loopback interface. Other containers of this project,
    # and their tasks, can still connect to it.
    BERTH_SERVER_UI_LISTEN: 0.0.0.0:7080
    BERTH_SERVER_UI_URL: http://localhost:7080
    BERTH_SERVER_UI_BEHIND_PROXY: "true"
  healthcheck:
    test: [CMD, wget, -q, -Y, "off", -O, /dev/null, "http://127.0.0.1:7072/health"]
    interval: 5s
    start_period: 5m
  depends_on:
    init: { condition: service_completed_successfully }

x-agent: &agent
  image: berth-agent:0.1.0
  restart: unless-stopped
  # An agent creates the namespaces, cgroups and firewall rules that confine its tasks.
  privileged: true
  # The agent offers this memory to tasks. Add `cpus` to limit its share of the host's cores too.
  mem_limit: 2g
  # Tasks get up to 95 seconds to stop.
  stop_grace_period: 2m
  environment:
    BERTH_AGENT_SERVERS: server-1:7070,server-2:7070,server-3:7070
    BERTH_AGENT_JOIN_FILE: /run/secrets/berth/agent.token
  healthcheck:
    test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:7073/health"]
    interval: 5s
    start_period: 5m
  # This makes the agents stop first, while there are servers to which they can hand their tasks back.
  depends_on: [server-1, server-2, server-3]

services:
  # Generates the secrets at the first start. The agents get only their own.
  init:
    image: berth-server:0.1.0
    user: root
    network_mode: none
    entrypoint: [sh, -ec]
    command:
      - |
        [ -e /secrets/berth/server.pem ] || berth operator init /secrets/berth
        chown -R berth:berth /secrets/berth
        if [ ! -e /agent-secrets/agent.token ] && [ -e /secrets/berth/agent.token ]; then
            cp /secrets/berth/agent.token /agent-secrets/
        fi
    volumes: ["secrets:/secrets", "agent-secrets:/agent-secrets"]

  server-1:
    <<: *server
    hostname: server-1
    ports: ["127.0.0.1:7070:7070", "127.0.0.1:7080:7080"]
    volumes: ["server-1:/var/lib/berth", "secrets:/run/secrets:ro"]
  server-2:
    <<: *server
    hostname: server-2
    volumes: ["server-2:/var/lib/berth", "secrets:/run/secrets:ro"]
  server-3:
    <<: *server
    hostname: server-3
    volumes: ["server-3:/var/lib/berth", "secrets:/run/secrets:ro"]

  agent-1:
    <<: *agent
    hostname: agent-1
    volumes: ["agent-1:/var/lib/berth", "agent-secrets:/run/secrets/berth:ro"]
  agent-2:
    <<: *agent
    hostname: agent-2
    volumes: ["agent-2:/var/lib/berth", "agent-secrets:/run/secrets/berth:ro"]

volumes:
  secrets:
  agent-secrets:
  server-1:
  server-2:
  server-3:
  agent-1:
  agent-2:
