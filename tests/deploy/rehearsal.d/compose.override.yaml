x-agent: &agent
  environment: { BERTH_CONFIG: /etc/berth/berth.toml }
  volumes:
    - /var/lib/rehearsal/agent.toml:/etc/berth/berth.toml:ro
    - /var/lib/rehearsal/data:/data:ro

services:
  agent-1: *agent
  agent-2: *agent
