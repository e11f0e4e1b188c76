{{- $name := include "berth.name" . -}}
{{- $values := .Values.servers -}}
{{- $context := dict "root" . "component" "server" "values" $values "metricsPort" 7072 -}}
{{- if not (has (int $values.replicas) (list 1 3 5)) -}}
{{- fail "servers.replicas must be 1, 3 or 5" -}}
{{- end -}}
{{- $current := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-server" $name)) -}}
{{- if lt (int $values.replicas) (int $current) -}}
{{- fail "cannot lower servers.replicas: the deleted servers would still be voters; see docs/guides/kubernetes.md" -}}
{{- end -}}
{{ include "berth.companions" $context }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "berth.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "berth.selector" (list . "server") | nindent 4 }}
  ports:
    - { name: api, port: 7070 }
{{- if .Values.ingress.ui.host }}
---
# The web UI has no TLS of its own here, so it never shares a Service that may be a load balancer.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ui
  labels:
    {{- include "berth.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "berth.selector" (list . "server") | nindent 4 }}
  ports:
    - { name: ui, port: 7080 }
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-server
  labels:
    {{- include "berth.labels" . | nindent 4 }}
spec:
  replicas: {{ int $values.replicas }}
  serviceName: {{ $name }}-servers
  # No server is ready before all of them have started. Updates still replace one at a time.
  podManagementPolicy: Parallel
  # A server is ready once it knows the leader. This lets it catch up before the next one is replaced.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "berth.selector" (list . "server") | nindent 6 }}
  template:
    metadata:
      {{- include "berth.podMetadata" $context | nindent 6 }}
    spec:
      {{- include "berth.pod" $context | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7070
        runAsGroup: 7070
        fsGroup: 7070
        # Otherwise, every start would open the server's keys to its group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - {{ include "berth.container" $context | indent 10 | trim }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          ports:
            - { name: api, containerPort: 7070 }
            - { name: peers, containerPort: 7071 }
            - { name: metrics, containerPort: 7072 }
            - { name: ui, containerPort: 7080 }
          env:
            - { name: BERTH_CONFIG, value: /etc/berth/berth.toml }
            - { name: BERTH_SERVER_PEERS, value: {{ include "berth.servers" (list . 7071) | quote }} }
            - { name: BERTH_SERVER_LISTEN, value: "0.0.0.0:7070" }
            - { name: BERTH_SERVER_PEER_LISTEN, value: "0.0.0.0:7071" }
            - { name: BERTH_SERVER_METRICS_LISTEN, value: "0.0.0.0:7072" }
            - { name: BERTH_SERVER_METRICS_PUBLIC, value: "true" }
            - { name: BERTH_SERVER_SECRET_FILE, value: /run/secrets/berth/server.pem }
            {{- if $values.mayFound }}
            - { name: BERTH_SERVER_AGENT_TOKEN_FILE, value: /run/secrets/berth/agent.token }
            - { name: BERTH_SERVER_OPERATOR_TOKEN_FILE, value: /run/secrets/berth/operator.token }
            {{- end }}
            {{- with .Values.ingress.ui.host }}
            - { name: BERTH_SERVER_UI_LISTEN, value: "0.0.0.0:7080" }
            - { name: BERTH_SERVER_UI_URL, value: "https://{{ . }}" }
            - { name: BERTH_SERVER_UI_BEHIND_PROXY, value: "true" }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/berth }
            - { name: config, mountPath: /etc/berth, readOnly: true }
            - { name: secrets, mountPath: /run/secrets/berth, readOnly: true }
            - { name: tmp, mountPath: /tmp }
            {{- range $values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - { name: config, configMap: { name: {{ $name }}-server } }
        - { name: tmp, emptyDir: {} }
        - name: secrets
          secret:
            secretName: {{ include "berth.secretName" . }}
            # This is 0440, which parsers of YAML 1.1 and 1.2 would read differently.
            defaultMode: 288
            items:
              - { key: server.pem, path: server.pem }
              {{- if $values.mayFound }}
              - { key: agent.token, path: agent.token }
              - { key: operator.token, path: operator.token }
              {{- end }}
        {{- range $values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - {{ include "berth.volumeClaim" $context | indent 6 | trim }}
