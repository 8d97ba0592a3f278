{{- /* The pod of a broker. A change of it restarts all brokers. */ -}}
{{- define "millpond.brokerPod" -}}
{{- $its := deepCopy .Values.broker }}
{{- $_ := set $its "affinity" (include "millpond.brokerAffinity" . | fromYaml) }}
{{- $hasKubernetesIssuer := include "millpond.hasKubernetesIssuer" . }}
{{- $pod := dict "root" . "its" $its "component" "broker" -}}
metadata: {{- include "millpond.podMetadata" $pod | nindent 2 }}
spec:
  terminationGracePeriodSeconds: {{ include "millpond.brokerGrace" . }}
  {{- include "millpond.podSpec" $pod | nindent 2 }}
  {{- with .Values.broker.topologyKey }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: {{ . }}
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- include "millpond.selector" $ | nindent 10 }}
          app.kubernetes.io/component: broker
  {{- end }}
  {{- with .Values.broker.rack }}
  {{- if dig "broker" "rack" "" ($.Values.broker.config | default dict) }}
  {{- fail "broker.config.broker.rack would give all brokers the same rack: remove it, or broker.rack" }}
  {{- end }}
  initContainers:
    - name: rack
      {{- include "millpond.clientContainer" $ | nindent 6 }}
      command: [python3, -I, -c, {{ $.Files.Get "files/rack.py" | toJson }}]
      args: ["$(NODE_NAME)", {{ quote . }}, /run/millpond/api, /run/millpond/rack/broker.toml]
      env:
        - name: NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
      resources: {{- toYaml $.Values.broker.resources | nindent 8 }}
      volumeMounts:
        - {name: api, mountPath: /run/millpond/api, readOnly: true}
        - {name: rack, mountPath: /run/millpond/rack}
  {{- end }}
  containers:
    - name: broker
      image: {{ include "millpond.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [broker{{ if .Values.broker.rack }}, --config, /run/millpond/rack/broker.toml{{ end }}{{ with .Values.logLevel }}, --log-level={{ . }}{{ end }}]
      securityContext: {{- include "millpond.containerSecurity" . | nindent 8 }}
      {{- $env := include "millpond.brokerEnv" . | fromYamlArray }}
      {{- include "millpond.environment" (dict "env" $env "its" $its) | nindent 6 }}
      ports:
        - {name: clients, containerPort: 7070}
        - {name: peers, containerPort: 7071}
        - {name: http, containerPort: 7072}
        {{- range $name, $port := include "millpond.directPorts" . | fromYaml }}
        - {name: {{ $name }}, containerPort: {{ $port }}}
        {{- end }}
      lifecycle: {{- include "millpond.stopDelay" . | nindent 8 }}
      # Opening a large log after a crash takes time; until then /healthz answers, and /readyz does not.
      startupProbe:
        httpGet: {path: /healthz, port: http}
        periodSeconds: 2
        failureThreshold: 300
      livenessProbe:
        httpGet: {path: /healthz, port: http}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # Ready means that an upgrade or a drain may stop another broker.
      readinessProbe:
        httpGet: {path: "/readyz?in_sync", port: http}
        periodSeconds: 2
        timeoutSeconds: 3
        initialDelaySeconds: {{ .Values.broker.settleSeconds }}
        failureThreshold: 2
      resources: {{- toYaml .Values.broker.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/millpond}
        - {name: cluster, mountPath: /run/millpond/cluster, readOnly: true}
        {{- if .Values.security.firstTokenSecret }}
        - {name: first-token, mountPath: /run/millpond/first-token, readOnly: true}
        {{- end }}
        {{- if .Values.tls.secretName }}
        - {name: tls, mountPath: /run/millpond/tls, readOnly: true}
        {{- end }}
        {{- if .Values.broker.rack }}
        - {name: rack, mountPath: /run/millpond/rack, readOnly: true}
        {{- end }}
        {{- if $hasKubernetesIssuer }}
        - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        {{- end }}
        {{- range $its.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    {{- if .Values.broker.rack }}
    - {name: rack, emptyDir: {}}
    {{- end }}
    {{- if or .Values.broker.rack $hasKubernetesIssuer }}
    - name: api
      projected:
        sources:
          - serviceAccountToken: {path: token}
          - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
    {{- end }}
    - name: cluster
      secret:
        secretName: {{ required "clusterSecret is missing: see values.yaml" .Values.clusterSecret | quote }}
        defaultMode: 0400
        items: [{key: secret, path: secret}]
    {{- with .Values.security.firstTokenSecret }}
    - name: first-token
      secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: token, path: token}]}
    {{- end }}
    {{- with .Values.tls.secretName }}
    - name: tls
      secret: {secretName: {{ quote . }}, defaultMode: 0400}
    {{- end }}
    {{- range $its.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{- /* The chart's own variables of a broker, as a list. */ -}}
{{- define "millpond.brokerEnv" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: MILLPOND_BROKER__ID
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
- name: MILLPOND_BROKER__ADVERTISE
  value: $(POD_NAME).{{ include "millpond.domain" . }}:7070
- name: MILLPOND_CLUSTER__PEER_ADVERTISE
  value: $(POD_NAME).{{ include "millpond.domain" . }}:7071
- name: MILLPOND_CLUSTER__VOTERS
  value: {{ include "millpond.voters" . }}
- name: MILLPOND_CLUSTER__SECRET_FILE
  value: /run/millpond/cluster/secret
{{- with (.Values.broker.directPorts).clients }}
- {name: MILLPOND_BROKER__DIRECT_PORT, value: {{ int . | quote }}}
{{- end }}
{{- with (.Values.broker.directPorts).peers }}
- {name: MILLPOND_CLUSTER__DIRECT_PORT, value: {{ int . | quote }}}
{{- end }}
# For commands that are run here with kubectl exec.
- name: MILLPOND_BOOTSTRAP
  value: {{ include "millpond.bootstrap" . }}
{{- if .Values.tls.secretName }}
- name: MILLPOND_CA
  value: /run/millpond/tls/ca.crt
- name: MILLPOND_TLS__CERTIFICATE
  value: /run/millpond/tls/tls.crt
- name: MILLPOND_TLS__KEY
  value: /run/millpond/tls/tls.key
- name: MILLPOND_TLS__PEER_CA
  value: /run/millpond/tls/ca.crt
{{- end }}
{{- if not (kindIs "bool" .Values.security.required) }}
{{- fail "security.required is not set: set it to true to require tokens, or to false to let every pod read and delete everything" }}
{{- end }}
{{- if .Values.security.required }}
- name: MILLPOND_SECURITY__REQUIRED
  value: "true"
- name: MILLPOND_SECURITY__ADMINISTRATORS
  value: {{ join "," .Values.security.administrators | quote }}
{{- end }}
{{- if .Values.security.firstTokenSecret }}
{{- if not .Values.security.required }}
{{- fail "security.firstTokenSecret needs security.required" }}
{{- end }}
- name: MILLPOND_SECURITY__FIRST_TOKEN_FILE
  value: /run/millpond/first-token/token
{{- end }}
{{- range $section, $settings := .Values.broker.config }}
{{- range $key, $value := $settings }}
- name: {{ printf "MILLPOND_%s__%s" $section $key | upper }}
  value: {{ include "millpond.setting" $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The user's affinity, with the rule that keeps brokers apart. */ -}}
{{- define "millpond.brokerAffinity" -}}
{{- $its := .Values.broker }}
{{- with $its.affinity }}
{{- if and .podAntiAffinity (ne $its.antiAffinity "none") }}
{{- fail "broker.affinity.podAntiAffinity takes the place of the chart's own: set broker.antiAffinity=none" }}
{{- end }}
{{- toYaml . }}
{{- end }}
{{- $labels := merge (dict "app.kubernetes.io/component" "broker") (include "millpond.selector" . | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
{{- if eq $its.antiAffinity "required" }}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
{{- else if eq $its.antiAffinity "preferred" }}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
{{- end }}
{{- end }}

{{- /*
A stopping broker waits for up to limits.stop_timeout_ms twice: to hand over its partitions, and for running requests.
The delay before its stop and the closing of its logs get 30 seconds together.
*/ -}}
{{- define "millpond.brokerGrace" -}}
{{- range .Values.broker.extraEnv }}
{{- if eq (upper .name) "MILLPOND_LIMITS__STOP_TIMEOUT_MS" }}
{{- fail "set the stop timeout in broker.config.limits.stop_timeout_ms, so that the pod's grace follows it" }}
{{- end }}
{{- end }}
{{- $waitMs := dig "limits" "stop_timeout_ms" 30000 (.Values.broker.config | default dict) | int64 }}
{{- add 30 (div (add (mul 2 $waitMs) 999) 1000) }}
{{- end }}

{{- /* The direct ports that have a fixed number, by the name that pod and Service give them. */ -}}
{{- define "millpond.directPorts" -}}
{{- $taken := list 7070 7071 7072 }}
{{- range $kind, $port := .Values.broker.directPorts }}
{{- if has (int $port) $taken }}
{{- fail (printf "broker.directPorts.%s: a broker uses the port %d already" $kind (int $port)) }}
{{- else if gt (int $port) 0 }}
{{- $taken = append $taken (int $port) }}
{{ $kind }}-direct: {{ int $port }}
{{- end }}
{{- end }}
{{- end }}
