{{- /*
Runs `millpond apply` after each install, upgrade and rollback, which fails if that does. security.issuers gets a Job of
its own, so that definitions.file keeps its text and its line numbers.
*/ -}}
{{- $jobs := list }}
{{- with (.Values.definitions).file }}
{{- $jobs = append $jobs (dict "name" "definitions" "source" "definitions.file" "file" .) }}
{{- end }}
{{- if kindIs "map" .Values.security.issuers }}
{{- $file := dict "issuers" (include "millpond.issuers" . | fromYaml) | toYaml | printf "%s\n" }}
{{- $jobs = append $jobs (dict "name" "issuers" "source" "security.issuers" "file" $file) }}
{{- end }}
{{- range $job := $jobs }}
{{- $its := $.Values.definitions | default dict }}
{{- $name := printf "%s-%s" (include "millpond.fullname" $) $job.name }}
{{- $token := $its.tokenSecret | default $.Values.security.firstTokenSecret }}
{{- if and $.Values.security.required (not $token) }}
{{- fail (print $job.source " needs an administrator's token: set security.firstTokenSecret for a new cluster, or definitions.tokenSecret") }}
{{- end }}
{{- /* The timeout is long, since new brokers may still wait for their volumes. */}}
{{- $args := list "apply" "/run/millpond/definitions/cluster.yaml" "--timeout=240" }}
{{- range $key, $flag := dict "prune" "--prune" "delete" "--delete" "lowerRetention" "--lower-retention" "reorderKeys" "--reorder-keys" }}
{{- if get $its $key }}
{{- $args = append $args $flag }}
{{- end }}
{{- end }}
{{- $its = deepCopy $its }}
{{- with $its.envSecret }}
{{- $_ := set $its "extraEnvFrom" (prepend ($its.extraEnvFrom | default list) (dict "secretRef" (dict "name" .))) }}
{{- end }}
{{- if not (hasKey $its "resources") }}
{{- $_ := set $its "resources" (fromYaml "{requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 512Mi}}") }}
{{- end }}
{{- $pod := dict "root" $ "its" $its "component" "definitions" "name" "apply" "args" $args "token" $token }}
{{- $_ := set $pod "volumes" (list (dict "name" "definitions" "configMap" (dict "name" $name))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "definitions" "mountPath" "/run/millpond/definitions" "readOnly" true)) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: definitions
data: {{- dict "cluster.yaml" $job.file | toYaml | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: definitions
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation # its log, with the plan, stays until the next one
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 1800
  template: {{- include "millpond.jobPod" $pod | nindent 4 }}
{{- end }}
