{{/* The prefix of all names. It leaves room for the suffixes that a StatefulSet adds. */}}
{{- define "berth.name" -}}
{{- contains "berth" .Release.Name | ternary .Release.Name (printf "%s-berth" .Release.Name) | trunc 44 | trimSuffix "-" -}}
{{- end -}}

{{- define "berth.secretName" -}}
{{- .Values.existingSecret | default (include "berth.name" .) -}}
{{- end -}}

{{- define "berth.labels" -}}
app.kubernetes.io/name: berth
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* Takes a list of the root context and `server` or `agent`. */}}
{{- define "berth.selector" -}}
app.kubernetes.io/name: berth
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* The comma-separated addresses of all servers. Takes a list of the root context and a port. */}}
{{- define "berth.servers" -}}
{{- $root := first . -}}
{{- $port := last . -}}
{{- $name := include "berth.name" $root -}}
{{- range $index := until (int $root.Values.servers.replicas) -}}
{{- if $index }},{{ end }}{{ $name }}-server-{{ $index }}.{{ $name }}-servers.{{ $root.Release.Namespace }}.svc:{{ $port }}
{{- end -}}
{{- end -}}

{{/* The remaining templates take a dictionary of `root`, `component` and that component's `values`. */}}

{{- define "berth.podMetadata" -}}
labels:
  {{- include "berth.selector" (list .root .component) | nindent 2 }}
annotations:
  checksum/config: {{ sha256sum .values.config | quote }}
  {{- with .values.podAnnotations }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}

{{/* The part of a pod's spec that servers and agents have in common. */}}
{{- define "berth.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .root.Values.imagePullSecrets }}
nodeSelector: {{ toJson .values.nodeSelector }}
tolerations: {{ toJson .values.tolerations }}
{{- $selector := dict "matchLabels" (include "berth.selector" (list .root .component) | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
affinity:
  podAntiAffinity:
    {{- if eq .values.antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      {{- list $term | toYaml | nindent 6 }}
    {{- else if eq .values.antiAffinity "preferred" }}
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- list (dict "weight" 100 "podAffinityTerm" $term) | toYaml | nindent 6 }}
    {{- else }}
    {{- fail (printf "%ss.antiAffinity must be `preferred` or `required`" .component) }}
    {{- end }}
{{- end -}}

{{/* The part of a container's spec that servers and agents have in common. */}}
{{- define "berth.container" -}}
{{- $image := printf "%s/berth-%s:%s" .root.Values.registry .component .root.Chart.AppVersion | trimPrefix "/" -}}
name: {{ .component }}
image: {{ .values.image | default $image | quote }}
imagePullPolicy: {{ .root.Values.imagePullPolicy }}
resources: {{ toJson .values.resources }}
readinessProbe:
  httpGet: { path: /health, port: metrics }
  periodSeconds: 3
  timeoutSeconds: 3
# A restart does not help a daemon that is waiting for the others, so liveness does not depend on /health.
livenessProbe:
  httpGet: { path: /metrics, port: metrics }
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 6
{{- end -}}

{{- define "berth.volumeClaim" -}}
metadata:
  name: data
spec:
  accessModes: [ReadWriteOnce]
  {{- with .values.storage.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .values.storage.size | quote }}
{{- end -}}

{{/* The objects that accompany a StatefulSet. It also needs `metricsPort`. */}}
{{- define "berth.companions" -}}
{{- $name := printf "%s-%s" (include "berth.name" .root) .component -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "berth.labels" .root | nindent 4 }}
data:
  berth.toml: {{ toJson .values.config }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}s
  labels:
    {{- include "berth.labels" .root | nindent 4 }}
spec:
  clusterIP: None
  # Servers must find each other before they can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "berth.selector" (list .root .component) | nindent 4 }}
  ports:
    - { name: metrics, port: {{ .metricsPort }} }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "berth.labels" .root | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "berth.selector" (list .root .component) | nindent 6 }}
{{- end -}}
