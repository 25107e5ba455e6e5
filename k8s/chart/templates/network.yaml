{{- if .Values.networkPolicy }}
{{- /*
Mounts and workers use the host network, which a NetworkPolicy cannot select. This policy therefore
restricts only the ports, and lets any peer connect to them.
*/}}
{{- $part := dict "root" . "part" "master" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 7480}
        - {port: 7481}
{{- end }}
