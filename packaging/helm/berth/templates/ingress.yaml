{{- $name := include "berth.name" . -}}
{{- $signInPaths := dict "api" "/berth.internal.v1.Sso/" "ui" "/v1/session/sso" -}}
{{- range $port, $service := dict "api" $name "ui" (printf "%s-ui" $name) }}
{{- $values := get $.Values.ingress $port }}
{{- if $values.host }}
{{- /* Annotations apply to a whole Ingress, so the rate limit for signing in needs its own. */}}
{{- $limited := merge (dict) $.Values.ingress.signInAnnotations $values.annotations }}
{{- /* Two Ingresses must not both request a certificate for one Secret. */}}
{{- $limited = omit $limited "cert-manager.io/issuer" "cert-manager.io/cluster-issuer" "kubernetes.io/tls-acme" }}
{{- $main := dict "suffix" "" "path" "/" "pathType" "Prefix" "annotations" $values.annotations }}
{{- $signIn := dict "suffix" "-sign-in" "path" (get $signInPaths $port) "pathType" "ImplementationSpecific" "annotations" $limited }}
{{- range $route := list $main $signIn }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}-{{ $port }}{{ $route.suffix }}
  labels:
    {{- include "berth.labels" $ | nindent 4 }}
  annotations: {{ toJson $route.annotations }}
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
          - path: {{ $route.path }}
            pathType: {{ $route.pathType }}
            backend:
              service: { name: {{ $service }}, port: { name: {{ $port }} } }
{{- end }}
{{- end }}
{{- end }}
