apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "millpond.fullname" . }}
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
spec:
  serviceName: {{ include "millpond.fullname" . }}-brokers
  replicas: {{ .Values.broker.replicas }}
  ordinals: {start: 1} # the number of a pod is the id of its broker
  # A broker gets ready once more than half of the voters run, so none waits for another one to be started.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.broker.settleSeconds }}
  selector:
    matchLabels:
      {{- include "millpond.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
  template:
    metadata:
      labels: # no versions: a new chart alone restarts nothing
        {{- include "millpond.selector" . | nindent 8 }}
        app.kubernetes.io/component: broker
      {{- with .Values.broker.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: 60 # more than limits.stop_timeout_ms
      automountServiceAccountToken: false
      enableServiceLinks: false # variables that begin with MILLPOND_ are settings
      securityContext: {{- include "millpond.podSecurity" . | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.broker.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.broker.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.broker.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if ne .Values.broker.antiAffinity "none" }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.broker.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "millpond.selector" . | nindent 18 }}
                  app.kubernetes.io/component: broker
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "millpond.selector" . | nindent 20 }}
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
              {{- include "millpond.selector" $ | nindent 14 }}
              app.kubernetes.io/component: broker
      {{- end }}
      containers:
        - name: broker
          image: {{ include "millpond.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [broker]
          securityContext: {{- include "millpond.containerSecurity" . | nindent 12 }}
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
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{- toYaml .Values.broker.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/millpond}
            - {name: cluster, mountPath: /run/millpond/cluster, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /run/millpond/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: cluster
          secret:
            secretName: {{ required "clusterSecret is missing: see values.yaml" .Values.clusterSecret | quote }}
            defaultMode: 0400
            items: [{key: secret, path: secret}]
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0400}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.broker.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.broker.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "millpond.fullname" . }}
  labels:
    {{- include "millpond.labels" . | nindent 4 }}
    app.kubernetes.io/component: broker
spec:
  maxUnavailable: 1 # with three replicas of each partition, all of them go on without one broker
  selector:
    matchLabels:
      {{- include "millpond.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
