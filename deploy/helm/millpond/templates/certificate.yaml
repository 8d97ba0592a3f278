{{- with .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "millpond.fullname" $ }}
  labels: {{- include "millpond.labels" $ | nindent 4 }}
spec:
  secretName: {{ required "tls.issuerRef needs tls.secretName, for the Secret that cert-manager is to make" $.Values.tls.secretName | quote }}
  issuerRef: {{- toYaml . | nindent 4 }}
  privateKey: {algorithm: ECDSA, size: 256} # gRPC takes no Ed25519
  usages: [digital signature, server auth, client auth] # brokers are each other's clients
  dnsNames: {{- include "millpond.certificateNames" $ | splitList "," | toYaml | nindent 4 }}
{{- end }}
