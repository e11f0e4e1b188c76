# Offers an image to container tasks, since there is no registry.
x-agent: &agent
  environment: { BERTH_POLICY_IMAGE_DIR: /srv/images }
  volumes: ["/var/lib/images:/srv/images:ro"]

services:
  agent-1: *agent
  agent-2: *agent
