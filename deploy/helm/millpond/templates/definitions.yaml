{{- /* Runs `millpond apply` after each install, upgrade and rollback, which fails if that does. */ -}}
{{- $its := .Values.definitions | default dict }}
{{- if $its.file }}
{{- $name := printf "%s-definitions" (include "millpond.fullname" .) }}
{{- $tls := .Values.tls.secretName }}
{{- $token := $its.tokenSecret | default .Values.security.firstTokenSecret }}
{{- if and .Values.security.required (not $token) }}
{{- fail "definitions.file needs an administrator's token: set security.firstTokenSecret for a new cluster, or definitions.tokenSecret" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: definitions
data: {{- dict "cluster.yaml" $its.file | toYaml | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: definitions
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation # its log, with the plan, stays until the next one
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 1800
  template:
    metadata:
      labels:
        {{- include "millpond.selector" . | nindent 8 }}
        app.kubernetes.io/component: definitions
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false # variables that begin with MILLPOND_ are settings
      securityContext: {{- include "millpond.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.broker.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.broker.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: apply
          image: {{ include "millpond.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - apply
            - /run/millpond/definitions/cluster.yaml
            - --timeout=240 # new brokers may still wait for their volumes
            {{- if $its.prune }}
            - --prune
            {{- end }}
            {{- if $its.delete }}
            - --delete
            {{- end }}
            {{- if $its.lowerRetention }}
            - --lower-retention
            {{- end }}
          securityContext: {{- include "millpond.containerSecurity" . | nindent 12 }}
          {{- with $its.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - name: MILLPOND_BOOTSTRAP
              value: {{ include "millpond.bootstrap" . }}
            {{- if $tls }}
            - name: MILLPOND_CA
              value: /run/millpond/tls/ca.crt
            {{- end }}
            {{- if $token }}
            - name: MILLPOND_TOKEN_FILE
              value: /run/millpond/token/token
            {{- end }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: definitions, mountPath: /run/millpond/definitions, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /run/millpond/tls, readOnly: true}
            {{- end }}
            {{- if $token }}
            - {name: token, mountPath: /run/millpond/token, readOnly: true}
            {{- end }}
      volumes:
        - name: definitions
          configMap: {name: {{ $name }}}
        {{- with $tls }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with $token }}
        - name: token
          secret: {secretName: {{ quote . }}, defaultMode: 0400, items: [{key: token, path: token}]}
        {{- end }}
{{- end }}
