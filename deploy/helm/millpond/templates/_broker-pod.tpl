{{- /* The pod of a broker. A change of it restarts all brokers. */ -}}
{{- define "millpond.brokerPod" -}}
metadata:
  labels: # no versions: a new chart alone restarts nothing
    {{- include "millpond.selector" . | nindent 4 }}
    app.kubernetes.io/component: broker
  {{- with .Values.broker.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  terminationGracePeriodSeconds: 60 # more than limits.stop_timeout_ms
  automountServiceAccountToken: false
  enableServiceLinks: false # variables that begin with MILLPOND_ are settings
  securityContext: {{- include "millpond.podSecurity" . | nindent 4 }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.broker.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  {{- with .Values.broker.nodeSelector }}
  nodeSelector: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.broker.tolerations }}
  tolerations: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if ne .Values.broker.antiAffinity "none" }}
  affinity:
    podAntiAffinity:
      {{- if eq .Values.broker.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "millpond.selector" . | nindent 14 }}
              app.kubernetes.io/component: broker
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                {{- include "millpond.selector" . | nindent 16 }}
                app.kubernetes.io/component: broker
      {{- end }}
  {{- end }}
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
  serviceAccountName: {{ include "millpond.fullname" $ }}
  initContainers:
    - name: rack
      image: {{ include "millpond.image" $ }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      command: [python3, -I, -c, {{ $.Files.Get "files/rack.py" | toJson }}]
      args: ["$(NODE_NAME)", {{ quote . }}, /run/millpond/api, /run/millpond/rack/broker.toml]
      securityContext: {{- include "millpond.containerSecurity" $ | nindent 8 }}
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
      args: [broker{{ if .Values.broker.rack }}, --config, /run/millpond/rack/broker.toml{{ end }}]
      securityContext: {{- include "millpond.containerSecurity" . | nindent 8 }}
      env:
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
      ports:
        - {name: clients, containerPort: 7070}
        - {name: peers, containerPort: 7071}
        - {name: http, containerPort: 7072}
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
      # Ready means that an upgrade or a drain may stop another broker. An older image ignores the query.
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
  volumes:
    {{- if .Values.broker.rack }}
    - {name: rack, emptyDir: {}}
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
{{- end }}
