{{- $name := include "berth.name" . -}}
{{- $values := .Values.agents -}}
{{- $context := dict "root" . "component" "agent" "values" $values "metricsPort" 7073 -}}
{{ include "berth.companions" $context }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "berth.labels" . | nindent 4 }}
spec:
  replicas: {{ int $values.replicas }}
  serviceName: {{ $name }}-agents
  podManagementPolicy: Parallel
  # A volume holds its node's certificate. Removing the node revokes it, so a new agent with the same name needs an empty volume.
  persistentVolumeClaimRetentionPolicy: { whenScaled: Delete, whenDeleted: Retain }
  selector:
    matchLabels:
      {{- include "berth.selector" (list . "agent") | nindent 6 }}
  template:
    metadata:
      {{- include "berth.podMetadata" $context | nindent 6 }}
    # There is no `fsGroup`, because it would change the owners and modes of the files in cached images.
    spec:
      {{- include "berth.pod" $context | nindent 6 }}
      # Tasks get up to 95 seconds to stop.
      terminationGracePeriodSeconds: 120
      containers:
        - {{ include "berth.container" $context | indent 10 | trim }}
          # An agent creates the namespaces, cgroups and firewall rules that confine its tasks.
          securityContext: { privileged: true, runAsUser: 0 }
          ports:
            - { name: metrics, containerPort: 7073 }
            - { name: proxy, containerPort: 7074 }
          env:
            - { name: BERTH_CONFIG, value: /etc/berth/berth.toml }
            - { name: BERTH_AGENT_SERVERS, value: {{ include "berth.servers" (list . 7070) | quote }} }
            - { name: BERTH_AGENT_JOIN_FILE, value: /run/secrets/berth/agent.token }
            - { name: BERTH_AGENT_METRICS_LISTEN, value: "0.0.0.0:7073" }
            - { name: BERTH_AGENT_METRICS_PUBLIC, value: "true" }
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/berth }
            - { name: config, mountPath: /etc/berth, readOnly: true }
            - { name: secrets, mountPath: /run/secrets/berth, readOnly: true }
            {{- range $values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - { name: config, configMap: { name: {{ $name }}-agent } }
        - name: secrets
          secret:
            secretName: {{ include "berth.secretName" . }}
            # This is 0400.
            defaultMode: 256
            items:
              - { key: agent.token, path: agent.token }
        {{- range $values.volumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - {{ include "berth.volumeClaim" $context | indent 6 | trim }}
