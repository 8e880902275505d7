{{- $full := include "meshfold.fullname" . }}
{{- $workers := list }}
{{- range .Values.workers }}{{ $workers = append $workers .name }}{{ end }}
{{- $root := .Values.mesh.root }}
{{- $plan := dict "mesh" .Values.mesh.name "url" (include "meshfold.brokerUrl" .) "voters" .Values.voters.replicas "workers" $workers }}
{{- $plan = merge $plan (dict "root_secret" (include "meshfold.unlockSecret" .) "root_entry" $root.passphraseKey) }}
{{- $_ := set $plan "selector" (include "meshfold.selector" . | replace ": " "=" | replace "\"" "" | replace "\n" ",") }}
{{- $_ := set $plan "delete_root_secret" (empty $root.existingSecret) }}
{{- $_ := set $plan "restore" .Values.mesh.restore }}
{{- $_ := set $plan "recovery_hash" .Values.mesh.recoveryKeyHash }}
{{- $_ := set $plan "gateway_files" .Values.gatewayFiles }}
{{- $_ := set $plan "links" .Values.links }}
{{- with .Values.rules }}
{{- $_ := set $plan "rules" . }}
{{- if kindIs "map" . }}{{ include "meshfold.restoreIntegers" . }}{{ $_ := set $plan "rules" (toToml .) }}{{ end }}
{{- end }}
# The controller only reads this Secret. A hook creates those that it writes. The chart must not render them,
# because replacing or pruning the chart's objects would erase their entries.
apiVersion: v1
kind: Secret
metadata: {{- include "meshfold.metadata" (list $ "mesh-plan") | nindent 2 }}
data:
  plan: {{ toJson $plan | b64enc }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "meshfold.metadata" (list $ "voters") | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "meshfold.metadata" (list $ "voters") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: ["{{ $full }}-mesh-plan"], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: ["{{ $full }}-mesh", "{{ $full }}-mesh-links"], verbs: [get, patch]}
  {{- range .Values.links.join }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote .existingSecret }}], verbs: [get]}
  {{- end }}
  - {apiGroups: [""], resources: [secrets], resourceNames: ["{{ include "meshfold.unlockSecret" . }}"], verbs: [get{{ if not $root.existingSecret }}, delete{{ end }}]}
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "meshfold.metadata" (list $ "voters") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "{{ $full }}-voters"}
subjects: [{kind: ServiceAccount, name: "{{ $full }}-voters", namespace: {{ .Release.Namespace | quote }}}]
