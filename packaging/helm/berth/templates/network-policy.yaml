{{- if .Values.networkPolicy.enabled -}}
{{- $name := include "berth.name" . -}}
{{- $servers := dict "matchLabels" (include "berth.selector" (list . "server") | fromYaml) | toJson -}}
{{- $agents := dict "matchLabels" (include "berth.selector" (list . "agent") | fromYaml) | toJson -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-server
  labels:
    {{- include "berth.labels" . | nindent 4 }}
spec:
  podSelector: {{ $servers }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 7070 }, { port: 7072 }, { port: 7080 }]
    - ports: [{ port: 7071 }]
      from: [{ podSelector: {{ $servers }} }]
---
# Tasks share the address of their agent's pod, so these rules apply to them too.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-agent
  labels:
    {{- include "berth.labels" . | nindent 4 }}
spec:
  podSelector: {{ $agents }}
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{ port: 7073 }]
    - from: [{ podSelector: {{ $agents }} }]
    {{- range .Values.networkPolicy.agentIngress }}
    - {{ toJson . }}
    {{- end }}
  egress:
    - ports: [{ port: 7070 }]
      to: [{ podSelector: {{ $servers }} }]
    - to: [{ podSelector: {{ $agents }} }]
    - ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
    - to: [{ ipBlock: { cidr: 0.0.0.0/0, except: {{ toJson .Values.networkPolicy.blockedRanges }} } }]
    {{- range .Values.networkPolicy.agentEgress }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
