{{- /* Identity providers. Each helper takes the chart's context. */ -}}

{{- /* The issuers as `millpond apply` reads them: those of security.issuers, or else those of definitions.file. */ -}}
{{- define "millpond.issuers" -}}
{{- $file := (.Values.definitions).file | default "" | fromYaml }}
{{- $issuers := dict }}
{{- if kindIs "map" .Values.security.issuers }}
{{- if hasKey $file "issuers" }}
{{- fail "definitions.file has issuers, and so has security.issuers: keep them in one place" }}
{{- end }}
{{- range $name, $issuer := .Values.security.issuers }}
{{- if $issuer }}
{{- $settings := dict }}
{{- range $key, $value := omit $issuer "clientSecretName" }}
{{- if $value }}
{{- $_ := set $settings (snakecase $key) $value }}
{{- end }}
{{- end }}
{{- $_ := set $issuers $name $settings }}
{{- end }}
{{- end }}
{{- else if kindIs "map" $file.issuers }}
{{- $issuers = $file.issuers }}
{{- end }}
{{- toYaml $issuers }}
{{- end }}

{{- /* Not empty if brokers fetch keys from Kubernetes' API, which takes their service account's token. */ -}}
{{- define "millpond.hasKubernetesIssuer" -}}
{{- range include "millpond.issuers" . | fromYaml }}
{{- if and (kindIs "map" .) .kubernetes }}true{{ end }}
{{- end }}
{{- end }}

{{- /* The variables from which the HTTP gateway reads client secrets, as a list. */ -}}
{{- define "millpond.clientSecrets" -}}
{{- range $name, $issuer := .Values.security.issuers }}
{{- with ($issuer).clientSecretName }}
- name: MILLPOND_CLIENT_SECRET_{{ upper $name | replace "-" "_" }}
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: secret}}
{{- end }}
{{- end }}
{{- end }}
