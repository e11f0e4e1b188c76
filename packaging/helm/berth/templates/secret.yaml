{{- if not .Values.existingSecret -}}
{{- $name := include "berth.secretName" . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "berth.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and the cluster on them knows only these tokens.
    helm.sh/resource-policy: keep
data:
  {{- with (lookup "v1" "Secret" .Release.Namespace $name).data }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  {{- /* This is what `berth operator init` generates. A token ends with the fingerprint of the certificate. */}}
  {{- $ca := genCA "Berth servers" 36500 }}
  {{- $fingerprint := regexReplaceAll "-----[A-Z ]+-----|\\s" $ca.Cert "" | b64dec | sha256sum | trunc 32 }}
  server.pem: {{ print $ca.Cert $ca.Key | b64enc }}
  agent.token: {{ printf "berth_node_%s.%s" (randAlphaNum 43) $fingerprint | b64enc }}
  operator.token: {{ printf "berth_operator_%s.%s" (randAlphaNum 43) $fingerprint | b64enc }}
  {{- end }}
{{- end }}
