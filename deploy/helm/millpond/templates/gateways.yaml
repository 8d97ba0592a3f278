{{- if .Values.gateway.enabled }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "millpond.fullname" . }}-gateway
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels:
      {{- include "millpond.selector" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels: # no versions: a new chart alone restarts nothing
        {{- include "millpond.selector" . | nindent 8 }}
        app.kubernetes.io/component: gateway
      {{- with .Values.gateway.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # variables that begin with MILLPOND_ are settings
      securityContext: {{- include "millpond.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.gateway.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.gateway.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "millpond.selector" . | nindent 14 }}
              app.kubernetes.io/component: gateway
      containers:
        - name: gateway
          image: {{ include "millpond.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [gateway, --http, "0.0.0.0:7075"]
          securityContext: {{- include "millpond.containerSecurity" . | nindent 12 }}
          env:
            - name: MILLPOND_BOOTSTRAP
              value: {{ include "millpond.bootstrap" . }}
            {{- if .Values.tls.secretName }}
            - name: MILLPOND_CA
              value: /run/millpond/tls/ca.crt
            {{- end }}
          ports:
            - {name: http, containerPort: 7075}
          livenessProbe:
            tcpSocket: {port: http}
            initialDelaySeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{- toYaml .Values.gateway.resources | nindent 12 }}
          {{- if .Values.tls.secretName }}
          volumeMounts:
            - {name: tls, mountPath: /run/millpond/tls, readOnly: true}
          {{- end }}
      {{- with .Values.tls.secretName }}
      volumes:
        - name: tls
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "millpond.fullname" . }}-gateway
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  {{- with .Values.gateway.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "millpond.selector" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - {name: http, port: 7075, targetPort: http}
{{- if gt (int .Values.gateway.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "millpond.fullname" . }}-gateway
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "millpond.selector" . | nindent 6 }}
      app.kubernetes.io/component: gateway
{{- end }}
{{- end }}
