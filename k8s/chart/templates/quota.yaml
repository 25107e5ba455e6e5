# GKE admits a pod with a system priority class outside kube-system only if a quota covers the class.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- $part := dict "root" . "part" "critical" }}
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
