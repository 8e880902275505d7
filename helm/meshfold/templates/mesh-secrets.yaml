{{- /* Creates the Secrets that the voters write, if they are missing. A voter that could create one could choose the type
kubernetes.io/service-account-token, and then read the token of any service account. The type of a Secret is immutable. */}}
{{- $mesh := printf "%s-mesh" (include "meshfold.fullname" .) }}
{{- $secrets := list $mesh (printf "%s-links" $mesh) }}
{{- $write := dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" $secrets "verbs" (list "create" "patch") }}
{{- include "meshfold.hook" (dict "root" $ "role" "mesh-secrets" "events" "pre-install,pre-upgrade,pre-rollback" "rules" (list $write) "args" $secrets) }}
