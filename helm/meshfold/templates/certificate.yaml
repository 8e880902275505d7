{{- /* Creates the CA of the NATS servers once, and issues their certificate. No other service account may read the key of the CA. */}}
{{- if and (include "meshfold.natsTlsSecret" .) (not .Values.nats.tls.existingSecret) }}
{{- $nats := printf "%s-nats" (include "meshfold.fullname" .) }}
{{- $secrets := list (printf "%s-ca" $nats) (include "meshfold.natsTlsSecret" .) }}
{{- $hosts := list $nats (printf "%s.%s" $nats .Release.Namespace) (printf "%s.%s.svc" $nats .Release.Namespace) (printf "*.%s-peers" $nats) }}
{{- range splitList "," .Values.broker.externalUrl | compact }}
{{- $hosts = append $hosts (urlParse .).hostname }}
{{- end }}
{{- $write := dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" $secrets "verbs" (list "get" "create" "patch") }}
{{- $args := concat (list (ternary "require-ca" "create-ca" .Values.mesh.restore)) $secrets $hosts }}
{{- include "meshfold.hook" (dict "root" $ "role" "certificate" "events" "pre-install,pre-upgrade,pre-rollback" "rules" (list $write) "args" $args) }}
{{- end }}
