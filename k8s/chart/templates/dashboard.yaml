{{- $part := dict "root" . "part" "dashboard" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  # A master without a leader is not ready, and its pages are needed most then.
  publishNotReadyAddresses: true
  selector:
    {{- include "efc.selector" (dict "root" . "part" "master") | nindent 4 }}
  ports:
    - {name: https, port: 7481, appProtocol: https}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
    # The sidecar of Grafana's chart loads the boards that have this label.
    grafana_dashboard: "1"
data:
  efc.json: |
    {{- .Files.Get "grafana.json" | nindent 4 }}
