{{- /*
The certificates with which masters, workers and mounts authenticate each other. Each role has its
own Secret. A certificate's DNS name determines its role.
*/}}
{{- $root := . }}
{{- $roles := list "admin" "master" "worker" "client" "read-only" }}
{{- $part := dict "root" . "part" "pki" }}
{{- $name := include "efc.name" $part }}
{{- if eq .Values.certificates "cert-manager" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  secretName: {{ $name }}
  isCA: true
  commonName: EFC authority
  duration: 87600h
  # Rotating this key would invalidate every certificate that it has signed.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-root, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec: {ca: {secretName: {{ $name }}}}
{{- range $role := $roles }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  secretName: {{ $name }}-{{ $role }}
  commonName: {{ $role }}
  dnsNames: [{{ $role }}.efc.internal]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: {{ $name }}, kind: Issuer}
{{- end }}
{{- else if eq .Values.certificates "helm" }}
{{- /* Reuse the Secrets of an earlier installation if they exist. */}}
{{- $days := 3650 }}
{{- $authority := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- $authority = buildCustomCert (index . "ca.crt") (index . "ca.key") }}
{{- else }}
{{- $authority = genCAWithKey "EFC authority" $days (genPrivateKey "ecdsa") }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
  # Keep the Secret if the release switches to another way of issuing certificates.
  annotations: {helm.sh/resource-policy: keep}
data:
  ca.crt: {{ $authority.Cert | b64enc }}
  ca.key: {{ $authority.Key | b64enc }}
{{- range $role := $roles }}
{{- $data := (lookup "v1" "Secret" $root.Release.Namespace (printf "%s-%s" $name $role)).data }}
{{- if not $data }}
{{- $made := genSignedCertWithKey $role nil (list (printf "%s.efc.internal" $role)) $days $authority (genPrivateKey "ecdsa") }}
{{- $data = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ $role }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
