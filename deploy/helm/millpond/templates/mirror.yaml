{{- /* Runs `millpond mirror run` from this cluster to a standby. It belongs beside the source. */ -}}
{{- $its := .Values.mirror | default dict }}
{{- if $its.enabled }}
{{- include "millpond.needsDefaults" (list "mirror" $its "standby" "resources") }}
{{- if not $its.standby.bootstrap }}
{{- fail "the mirror needs the standby's address: set mirror.standby.bootstrap" }}
{{- end }}
{{- $token := $its.tokenSecret | default .Values.security.firstTokenSecret }}
{{- if and .Values.security.required (not $token) }}
{{- fail "the mirror needs an administrator's token: set mirror.tokenSecret" }}
{{- end }}
{{- $args := list "mirror" "run" (print "--from=" (include "millpond.bootstrap" .)) (print "--bootstrap=" $its.standby.bootstrap) }}
{{- if .Values.tls.secretName }}
{{- $args = append $args "--from-ca=/run/millpond/tls/ca.crt" }}
{{- end }}
{{- if $token }}
{{- $args = append $args "--from-token-file=/run/millpond/token/token" }}
{{- end }}
{{- $volumes := list }}
{{- $mounts := list }}
{{- range $each := list (list "ca" $its.standby.caSecret "ca.crt") (list "token-file" $its.standby.tokenSecret "token") }}
{{- $option := index $each 0 }}
{{- $key := index $each 2 }}
{{- with index $each 1 }}
{{- $name := print "standby-" $option }}
{{- $secret := dict "secretName" . "defaultMode" 0400 "items" (list (dict "key" $key "path" $key)) }}
{{- $volumes = append $volumes (dict "name" $name "secret" $secret) }}
{{- $mounts = append $mounts (dict "name" $name "mountPath" (print "/run/millpond/" $name) "readOnly" true) }}
{{- $args = append $args (printf "--%s=/run/millpond/%s/%s" $option $name $key) }}
{{- end }}
{{- end }}
{{- $args = concat $args ($its.extraArgs | default list) }}
{{- $pod := dict "root" . "its" $its "component" "mirror" "name" "mirror" "args" $args "token" $token "volumes" $volumes "mounts" $mounts }}
{{- $_ := set $pod "restartPolicy" "Always" }}
{{- /* A client's variables would give this cluster's token to the standby. */}}
{{- $_ := set $pod "env" list }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "millpond.fullname" . }}-mirror
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: mirror
spec:
  # Two mirrors would end each other in turn.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "millpond.selector" . | nindent 6 }}
      app.kubernetes.io/component: mirror
  template: {{- include "millpond.jobPod" $pod | nindent 4 }}
{{- end }}
