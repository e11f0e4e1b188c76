# See docs/guides/kubernetes.md.

# Where the images `berth-server` and `berth-agent` are, such as `registry.example.com/berth`.
registry: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret with the three files of `berth operator init`. If empty, the chart generates one, and keeps it on upgrades.
existingSecret: ""

servers:
  # 1, 3 or 5.
  replicas: 3
  # Set this to false once the cluster runs. Servers that have all lost their volumes then wait for a restore,
  # instead of founding an empty cluster.
  mayFound: true
  # Replaces the image `REGISTRY/berth-server:VERSION`.
  image: ""
  # The contents of berth.toml.
  config: ""
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  storage:
    size: 20Gi
    className: ""
  # `required` never puts two servers on one Kubernetes node.
  antiAffinity: preferred
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  env: []
  volumes: []
  volumeMounts: []

agents:
  replicas: 2
  # Replaces the image `REGISTRY/berth-agent:VERSION`. `exec` tasks can run the programs in it.
  image: ""
  config: ""
  # An agent offers its limits to tasks.
  resources:
    requests: { cpu: 500m, memory: 2Gi }
    limits: { cpu: 2, memory: 2Gi }
  storage:
    size: 20Gi
    className: ""
  antiAffinity: preferred
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  env: []
  volumes: []
  volumeMounts: []

service:
  type: ClusterIP
  annotations: {}

# Each host gets an Ingress that terminates TLS. The annotations are those of ingress-nginx.
ingress:
  className: ""
  # The servers see only the controller's address, so a second Ingress for each host limits every client's sign-ins.
  signInAnnotations:
    nginx.ingress.kubernetes.io/limit-rps: "2"
    nginx.ingress.kubernetes.io/limit-burst-multiplier: "4"
  # The web UI and the REST API. They need sticky sessions and unbuffered responses.
  ui:
    host: ""
    # The Secret with the host's certificate. If empty, the controller uses its default certificate.
    tlsSecret: ""
    annotations:
      nginx.ingress.kubernetes.io/affinity: cookie
      nginx.ingress.kubernetes.io/session-cookie-path: /
      nginx.ingress.kubernetes.io/proxy-body-size: "0"
      nginx.ingress.kubernetes.io/proxy-buffering: "off"
      nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
  # gRPC for the CLI and the SDKs. The controller must connect to the servers with TLS.
  # No annotation sets `grpc_buffer_size`, so add `grpc-buffer-size-kb: "16"` to the controller's ConfigMap.
  api:
    host: ""
    tlsSecret: ""
    annotations:
      nginx.ingress.kubernetes.io/backend-protocol: GRPCS
      nginx.ingress.kubernetes.io/proxy-body-size: "0"
      nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
      nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"

# Keeps tasks away from the Kubernetes API, the kubelets and other pods, and other pods away from the servers' peer port
# and the agents' ports, except metrics.
networkPolicy:
  enabled: false
  # Agents and tasks can reach Berth, name servers, and every IPv4 address outside these ranges.
  blockedRanges: [10.0.0.0/8, 100.64.0.0/10, 169.254.0.0/16, 172.16.0.0/12, 192.168.0.0/16]
  # Further rules, such as for a database that tasks use, or for the published ports of services.
  agentEgress: []
  agentIngress: []
