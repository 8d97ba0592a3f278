{{- if .Values.broker.rack }}
{{- $name := include "millpond.fullname" . }}
# The init container of a broker reads a label of its node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ printf "%s:%s" .Release.Namespace $name | quote }}
  labels: {{- include "millpond.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ printf "%s:%s" .Release.Namespace $name | quote }}
  labels: {{- include "millpond.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ printf "%s:%s" .Release.Namespace $name | quote }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "millpond.serviceAccount" . | quote }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
