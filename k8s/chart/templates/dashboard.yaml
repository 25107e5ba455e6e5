{{- $part := dict "root" . "part" "dashboard" }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  # A master is not ready while there is no leader, which is when the dashboard is needed most.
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
    # The sidecar in Grafana's chart loads dashboards that have this label.
    grafana_dashboard: "1"
data:
  efc.json: |
    {{- .Files.Get "grafana.json" | nindent 4 }}
