{{- /*
One policy shuts all pods of the release, and one for each component opens its ports. A rule with an empty `from` would
admit everyone, so a rule without peers is left out.
*/ -}}
{{- $its := .Values.networkPolicy | default dict }}
{{- if $its.enabled }}
{{- include "millpond.needsDefaults" (list "networkPolicy" $its "clients") }}
{{- include "millpond.needsDefaults" (list "broker" .Values.broker "directPorts") }}
{{- $name := include "millpond.fullname" . }}
{{- $selector := include "millpond.selector" . | fromYaml }}
{{- $release := dict "podSelector" (dict "matchLabels" $selector) }}
{{- $brokers := dict "podSelector" (dict "matchLabels" (merge (dict "app.kubernetes.io/component" "broker") $selector)) }}
{{- $clients := $its.clients | default list }}
{{- $monitoring := $its.monitoring | default list }}

{{- $clientPorts := list 7070 }}
{{- $peerPorts := list 7071 }}
{{- range $kind, $port := .Values.broker.directPorts }}
{{- if eq (int $port) 0 }}
{{- fail (printf "networkPolicy cannot open a random port: give broker.directPorts.%s a number, or -1 for none" $kind) }}
{{- else if and (gt (int $port) 0) (eq $kind "clients") }}
{{- $clientPorts = append $clientPorts (int $port) }}
{{- else if gt (int $port) 0 }}
{{- $peerPorts = append $peerPorts (int $port) }}
{{- end }}
{{- end }}

{{- $rules := dict "broker" (list
  (dict "from" (prepend $clients $release) "ports" $clientPorts)
  (dict "from" (list $brokers) "ports" $peerPorts)
  (dict "from" $monitoring "ports" (list 7072))
) }}
{{- if .Values.gateway.enabled }}
{{- $callers := concat $clients $monitoring ($its.ingressController | default list) }}
{{- $_ := set $rules "gateway" (list (dict "from" $callers "ports" (list "http"))) }}
{{- end }}
{{- range $component := list "mqtt" "kafka" }}
{{- if (get $.Values $component | default dict).enabled }}
{{- $_ := set $rules $component (list (dict "from" $clients "ports" (list $component))) }}
{{- end }}
{{- end }}

{{- if and (.Values.gateway.ingress).enabled (not $its.ingressController) }}
{{- fail "networkPolicy would shut out gateway.ingress: name its controller in networkPolicy.ingressController" }}
{{- end }}
{{- if and .Values.monitoring.serviceMonitor (not $monitoring) }}
{{- fail "networkPolicy would shut out Prometheus: name it in networkPolicy.monitoring" }}
{{- end }}
{{- if and $its.extraEgress (not $its.restrictEgress) }}
{{- fail "networkPolicy.extraEgress needs networkPolicy.restrictEgress" }}
{{- end }}
{{- $usesBucket := and (.Values.backup).enabled (.Values.backup).url }}
{{- if and $its.restrictEgress (not $its.extraEgress) (or .Values.broker.rack $usesBucket) }}
{{- fail "broker.rack must reach Kubernetes' API, and backup.url its store: allow that in networkPolicy.extraEgress" }}
{{- end }}
{{- if and $its.restrictEgress (not $its.extraEgress) (.Values.mirror).enabled }}
{{- fail "the mirror must reach its standby: allow that in networkPolicy.extraEgress" }}
{{- end }}
{{- if and $its.restrictEgress (not $its.extraEgress) (include "millpond.issuers" . | fromYaml) }}
{{- fail "brokers must reach each issuer, or Kubernetes' API, for its keys: allow that in networkPolicy.extraEgress" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "millpond.labels" . | nindent 4 }}
spec:
  podSelector: {{ toJson $release.podSelector }}
  policyTypes: [Ingress{{ if $its.restrictEgress }}, Egress{{ end }}]
  {{- if $its.restrictEgress }}
  egress:
    - to: [{{ toJson $brokers }}] # their own policy says at which ports
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- range $its.extraEgress }}
    - {{ toJson . }}
    {{- end }}
  {{- end }}
{{- range $component, $ofComponent := $rules }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-{{ $component }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  podSelector:
    matchLabels:
      {{- include "millpond.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  policyTypes: [Ingress]
  {{- $open := list }}
  {{- range $rule := $ofComponent }}
  {{- $ports := list }}
  {{- range $rule.ports }}
  {{- $ports = append $ports (dict "port" . "protocol" "TCP") }}
  {{- end }}
  {{- if $rule.from }}
  {{- $open = append $open (dict "from" $rule.from "ports" $ports) }}
  {{- end }}
  {{- end }}
  {{- with $open }}
  ingress: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
