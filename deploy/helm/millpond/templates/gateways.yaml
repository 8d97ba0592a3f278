{{- /*
The gateways for HTTP, MQTT and Kafka's protocol, each with the values below its `component`. Clients of Kafka connect to
every gateway by its own name, so those are a StatefulSet.
*/ -}}
{{- $tls := .Values.tls.secretName }}
{{- range $each := list (list "gateway" "http" 7075) (list "mqtt" "mqtt" (ternary 1883 8883 (empty $tls))) (list "kafka" "kafka" 9092) }}
{{- $component := index $each 0 }}
{{- $protocol := index $each 1 }}
{{- $port := index $each 2 }}
{{- $its := get $.Values $component | default dict }}
{{- $name := printf "%s-%s" (include "millpond.fullname" $) $component }}
{{- $isKafka := eq $protocol "kafka" }}
{{- if $its.enabled }}
{{- if and $isKafka $.Values.security.required (gt (int $its.replicas) 1) (not $its.tokenSecret) }}
{{- fail "kafka.tokenSecret is missing: with security.required, several Kafka gateways need a token to find each other" }}
{{- end }}
---
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "Deployment" $isKafka }}
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  replicas: {{ $its.replicas }}
  {{- if $isKafka }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels:
      {{- include "millpond.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    {{- $pod := dict "root" $ "its" $its "component" $component "token" $its.tokenSecret }}
    metadata: {{- include "millpond.podMetadata" $pod | nindent 6 }}
    spec:
      {{- include "millpond.podSpec" $pod | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "millpond.selector" $ | nindent 14 }}
              app.kubernetes.io/component: {{ $component }}
      initContainers:
        - name: wait-for-brokers
          {{- include "millpond.clientContainer" $ | nindent 10 }}
          command: [python3, -I, -c, {{ $.Files.Get "files/wait.py" | toJson }}, {{ include "millpond.bootstrap" $ | quote }}]
          resources: {{- toYaml $its.resources | nindent 12 }}
      containers:
        - name: gateway
          {{- include "millpond.clientContainer" $ | nindent 10 }}
          args:
            - gateway
            - --{{ $protocol }}
            - 0.0.0.0:{{ $port }}
            {{- if $isKafka }}
            - --kafka-advertise=$(POD_NAME).{{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:{{ $port }}
            {{- end }}
            {{- if and (eq $protocol "mqtt") $its.tokenSecret }}
            - --no-mqtt-anonymous
            {{- end }}
            {{- if $tls }}
            - --{{ $protocol }}-certificate=/run/millpond/tls/tls.crt
            - --{{ $protocol }}-key=/run/millpond/tls/tls.key
            {{- end }}
            {{- with $.Values.logLevel }}
            - --log-level={{ . }}
            {{- end }}
            {{- range $its.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- $env := include "millpond.clientEnv" $pod | fromYamlArray }}
          {{- if $isKafka }}
          {{- $env = append $env (fromYaml "{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}") }}
          {{- else if eq $protocol "http" }}
          {{- $env = concat $env (include "millpond.clientSecrets" $ | fromYamlArray) }}
          {{- end }}
          {{- include "millpond.environment" (dict "env" $env "its" $its) | nindent 10 }}
          ports:
            - {name: {{ $protocol }}, containerPort: {{ $port }}}
          {{- if not $isKafka }}
          lifecycle: {{- include "millpond.stopDelay" $ | nindent 12 }}
          {{- end }}
          livenessProbe:
            tcpSocket: {port: {{ $protocol }}}
            initialDelaySeconds: 5
          readinessProbe:
            {{- if eq $protocol "http" }}
            httpGet: {path: /readyz, port: http{{ if $tls }}, scheme: HTTPS{{ end }}}
            {{- else }}
            tcpSocket: {port: {{ $protocol }}}
            {{- end }}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{- toYaml $its.resources | nindent 12 }}
          {{- if or $tls $its.tokenSecret $its.extraVolumeMounts }}
          volumeMounts:
            {{- if $tls }}
            - {name: tls, mountPath: /run/millpond/tls, readOnly: true}
            {{- end }}
            {{- if $its.tokenSecret }}
            - {name: token, mountPath: /run/millpond/token, readOnly: true}
            {{- end }}
            {{- range $its.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
          {{- end }}
      {{- if or $tls $its.tokenSecret $its.extraVolumes }}
      volumes:
        {{- with $tls }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0400}
        {{- end }}
        {{- with $its.tokenSecret }}
        - name: token
          secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: token, path: token}]}
        {{- end }}
        {{- range $its.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  {{- with dig "service" "annotations" dict $its }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if $isKafka }}
  clusterIP: None
  publishNotReadyAddresses: true # a gateway tells its name to clients as soon as it runs
  {{- else }}
  type: {{ $its.service.type }}
  {{- end }}
  selector:
    {{- include "millpond.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  ports:
    - {name: {{ $protocol }}, port: {{ $port }}, targetPort: {{ $protocol }}}
{{- if gt (int $its.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "millpond.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
{{- end }}
{{- end }}
{{- end }}
