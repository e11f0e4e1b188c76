{{- $name := include "berth.name" . -}}
{{- range $port, $service := dict "api" $name "ui" (printf "%s-ui" $name) }}
{{- $values := get $.Values.ingress $port }}
{{- if $values.host }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}-{{ $port }}
  labels:
    {{- include "berth.labels" $ | nindent 4 }}
  annotations: {{ toJson $values.annotations }}
spec:
  {{- with $.Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $values.host }}]
      {{- with $values.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $values.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ $service }}, port: { name: {{ $port }} } }
{{- end }}
{{- end }}
