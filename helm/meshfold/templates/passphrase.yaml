{{- /* Generates the passphrase of the root key. No other service account may read its Secret. */}}
{{- if not (or .Values.mesh.root.existingSecret .Values.mesh.restore) }}
{{- $mesh := printf "%s-mesh" (include "meshfold.fullname" .) }}
{{- $root := include "meshfold.rootSecret" . }}
{{- $copy := include "meshfold.unlockSecret" . }}
{{- $secrets := dict "apiGroups" (list "") "resources" (list "secrets") }}
{{- $read := merge (dict "resourceNames" (list $mesh) "verbs" (list "get")) $secrets }}
{{- $write := merge (dict "resourceNames" (list $root $copy) "verbs" (list "get" "create" "patch")) $secrets }}
{{- $args := list $mesh $root $copy .Values.mesh.root.passphraseKey }}
{{- include "meshfold.hook" (dict "root" $ "role" "passphrase" "events" "pre-install" "rules" (list $read $write) "args" $args) }}
{{- end }}
